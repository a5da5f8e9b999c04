//! Daemon-level types: errors, version, info, events and progress messages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::message::{Message, Remedies};

document! {
    /// The response to `/version`.
    pub struct VersionInfo {
        pub platform: VersionPlatform,
        pub components: Vec<VersionComponent>,
        pub version: String,
        pub api_version: String,
        #[serde(rename = "MinAPIVersion")]
        pub min_api_version: String,
        pub git_commit: String,
        pub go_version: String,
        pub os: String,
        pub arch: String,
        pub kernel_version: String,
        pub build_time: String,
    }

    /// `Platform` in the `/version` response, which holds the product name.
    pub struct VersionPlatform {
        pub name: String,
    }

    /// The version of one engine component.
    pub struct VersionComponent {
        pub name: String,
        pub version: String,
        pub details: BTreeMap<String, String>,
    }

    /// The response to `/info`.
    pub struct SystemInfo {
        #[serde(rename = "ID")]
        pub id: String,
        pub containers: i64,
        pub containers_running: i64,
        pub containers_paused: i64,
        pub containers_stopped: i64,
        pub images: i64,
        pub driver: String,
        pub driver_status: Vec<(String, String)>,
        pub plugins: Plugins,
        pub memory_limit: bool,
        pub swap_limit: bool,
        pub cpu_cfs_period: bool,
        pub cpu_cfs_quota: bool,
        #[serde(rename = "CPUShares")]
        pub cpu_shares: bool,
        #[serde(rename = "CPUSet")]
        pub cpu_set: bool,
        pub pids_limit: bool,
        pub oom_kill_disable: bool,
        #[serde(rename = "IPv4Forwarding")]
        pub ipv4_forwarding: bool,
        pub bridge_nf_iptables: bool,
        pub bridge_nf_ip6tables: bool,
        pub debug: bool,
        pub n_fd: i64,
        pub n_goroutines: i64,
        pub system_time: String,
        pub logging_driver: String,
        pub cgroup_driver: String,
        pub cgroup_version: String,
        pub n_events_listener: i64,
        pub kernel_version: String,
        pub operating_system: String,
        #[serde(rename = "OSVersion")]
        pub os_version: String,
        #[serde(rename = "OSType")]
        pub os_type: String,
        pub architecture: String,
        pub index_server_address: String,
        pub registry_config: RegistryConfig,
        #[serde(rename = "NCPU")]
        pub ncpu: i64,
        pub mem_total: i64,
        pub docker_root_dir: String,
        pub http_proxy: String,
        pub https_proxy: String,
        pub no_proxy: String,
        pub name: String,
        pub labels: Vec<String>,
        pub experimental_build: bool,
        pub server_version: String,
        pub runtimes: BTreeMap<String, Runtime>,
        pub default_runtime: String,
        pub swarm: SwarmInfo,
        pub live_restore_enabled: bool,
        pub isolation: String,
        pub init_binary: String,
        pub security_options: Vec<String>,
        pub warnings: Option<Vec<String>>,
        /// Berth's addition: the commands that the warnings advise.
        #[serde(rename = "remedies", skip_serializing_if = "Remedies::is_empty")]
        pub remedies: Remedies,
    }

    /// Available drivers, by type.
    pub struct Plugins {
        pub volume: Vec<String>,
        pub network: Vec<String>,
        pub authorization: Option<Vec<String>>,
        pub log: Vec<String>,
    }

    /// The daemon's registry configuration.
    pub struct RegistryConfig {
        #[serde(rename = "InsecureRegistryCIDRs")]
        pub insecure_registry_cidrs: Vec<String>,
        pub index_configs: BTreeMap<String, serde_json::Value>,
        pub mirrors: Vec<String>,
    }

    /// The path of a container runtime.
    pub struct Runtime {
        #[serde(rename = "path")]
        pub path: String,
    }

    /// The state of swarm mode.
    pub struct SwarmInfo {
        #[serde(rename = "NodeID")]
        pub node_id: String,
        pub local_node_state: String,
        pub control_available: bool,
    }

    /// The response to a request that creates an object.
    pub struct IdResponse {
        pub id: String,
    }
}

/// The body of an error response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The human-readable error message.
    #[serde(default)]
    pub message: String,
}

/// One line of `/events`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventMessage {
    /// The same value as the event's `Action`; set only on container and image events.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    /// The same ID as in the event's `Actor`; set only on container and image events.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The container's image; set only on container events.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub from: String,
    /// The object type, such as `container`, `image` or `network`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The event name, such as `start`.
    #[serde(rename = "Action")]
    pub action: String,
    /// The object that the event is about.
    #[serde(rename = "Actor")]
    pub actor: EventActor,
    /// The event's scope; always `local`.
    pub scope: String,
    /// When the event happened, in Unix seconds.
    pub time: i64,
    /// When the event happened, in Unix nanoseconds.
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
}

/// The object that an event is about.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventActor {
    /// The ID of the container, image or other object that the event is about.
    #[serde(rename = "ID")]
    pub id: String,
    /// The object's attributes, including its labels.
    #[serde(rename = "Attributes")]
    pub attributes: BTreeMap<String, String>,
}

/// One line of a progress stream (import, pull, push, load).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProgressMessage {
    /// A status line to display, or the ID of the resulting image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// Output text that the client prints as is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// The error message, if the operation failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Docker's `errorDetail`: the operation's error message together with an error code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_detail: Option<ProgressError>,
    /// The image layer or tag that this progress message is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// How many bytes have been transferred, out of the total.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_detail: Option<ProgressDetail>,
    /// Docker's `aux` field: a machine-readable result, such as the ID of a built image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aux: Option<serde_json::Value>,
    /// The commands that the error advises. Docker has no such field.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

impl ProgressMessage {
    /// The error with its remedies, if the operation failed.
    #[must_use]
    pub fn failure(&self) -> Option<Message> {
        Some(self.remedies.message(self.error.as_ref()?))
    }
}

/// Transfer progress. Both fields are omitted if unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressDetail {
    /// Bytes transferred so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<u64>,
    /// Total number of bytes to transfer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
}

/// The error that terminated a progress stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressError {
    /// The exit code that the client should use, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<i64>,
    /// The human-readable error message.
    pub message: String,
}

/// The response to a registry login.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LoginResponse {
    /// A token to use instead of the password, if the registry issued one.
    pub identity_token: String,
    /// The human-readable status message.
    pub status: String,
}
