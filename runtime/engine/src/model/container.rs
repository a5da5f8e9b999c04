//! What is known about one container: the record that survives the daemon.

mod discovery;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use berth_plan::{Endpoint, LinkedHost, MountSource, Plan, ServicePort, Spec};
use berth_wire::docker::{ContainerConfig, HostConfig, PathSet};
use serde::{Deserialize, Serialize};

use crate::model::attachments::{Attachment, BRIDGE_NETWORK_ID, TargetAlias, own_bridge};
use crate::model::health::Health;

/// The exit code of a run whose end nobody saw; Docker's.
pub(crate) const UNKNOWN_EXIT_CODE: i64 = 255;

/// A container. Times are nanoseconds since 1970, 0 for never.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Container {
    /// Its id, 64 hexadecimal digits.
    pub id: String,
    /// Without the leading slash.
    pub name: String,
    /// When it was made.
    pub created: i64,
    /// The image as the client named it.
    pub image: String,
    /// The image as it was then.
    pub image_id: String,
    /// The request, completed from the image.
    pub config: ContainerConfig,
    /// How it is to run.
    pub host_config: HostConfig,
    /// What that comes to.
    pub spec: Spec,
    /// Its present or last run.
    pub run: Run,
    /// The networks that it is in, unless its network is none, the host's or another's.
    #[serde(default = "own_bridge")]
    pub attachments: Vec<Attachment>,
    /// Links of the engine's own network.
    #[serde(default)]
    pub links: Vec<TargetAlias>,
}

/// The present or the last run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Run {
    /// Where it is in its life.
    pub status: Status,
    /// Its first process, as the host numbers it; 0 while there is none.
    pub pid: i64,
    /// That of the last run.
    pub exit_code: i64,
    /// Why the last start failed.
    pub error: String,
    /// The kernel has ended a process of it for want of memory.
    pub oom_killed: bool,
    /// When the run began.
    pub started_at: i64,
    /// When it ended.
    pub finished_at: i64,
    /// Its place in the network while it runs (and until what it held is cleaned up).
    pub place: Option<NetworkState>,
    /// What was done to the host for it, so that it can be undone.
    pub(crate) plan: Option<Plan>,
    /// How often it has been started again by its policy.
    #[serde(default)]
    pub restart_count: u64,
    /// Somebody has stopped it.
    #[serde(default)]
    pub(crate) held: bool,
    /// What its health check says, if it has one.
    #[serde(default)]
    pub health: Option<Health>,
    /// Its processes stand still.
    #[serde(default)]
    pub paused: bool,
    /// It was to be started. That it runs is recorded a moment later, when it may have been told already.
    #[serde(default)]
    pub(crate) launching: bool,
    /// It is being removed with its volumes that have no name.
    #[serde(default)]
    pub(crate) drops_volumes: bool,
    /// When it began to be found, or not to be; 0 for the beginning of the run.
    #[serde(default)]
    pub(crate) state_since: i64,
    /// It is to be stopped when its connections have had their time. The next engine knows of no such wish.
    #[serde(skip)]
    pub(crate) draining: bool,
    /// Why it is not found although it is healthy.
    #[serde(skip)]
    pub(crate) damped: Option<Damped>,
}

/// It has come and gone too often.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Damped {
    pub(crate) reason: String,
    pub(crate) since: i64,
}

impl Run {
    /// It begins, with a health to be found out or without.
    pub(crate) fn begin(&mut self, has_health_check: bool, pid: i64, started_at: i64) {
        self.status = Status::Running;
        self.launching = false;
        self.held = false;
        self.pid = pid;
        self.exit_code = 0;
        self.error.clear();
        self.oom_killed = false;
        self.paused = false;
        self.started_at = started_at;
        self.state_since = 0;
        self.draining = false;
        self.health = has_health_check.then(Health::default);
    }
}

/// The states that a client sees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// Never ran.
    #[default]
    Created,
    /// Runs.
    Running,
    /// Ran, and waits for its next start.
    Restarting,
    /// Ran.
    Exited,
    /// Is being removed.
    Removing,
    /// Could not be removed.
    Dead,
}

impl Status {
    /// What clients call running: also while it waits for its next start.
    #[must_use]
    pub fn counts_as_running(self) -> bool {
        matches!(self, Self::Running | Self::Restarting)
    }

    /// As documents spell it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
            Self::Removing => "removing",
            Self::Dead => "dead",
        }
    }
}

/// Address and ports of a running container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkState {
    /// Its first place: published ports lead there. None without a network.
    pub(crate) endpoint: Option<Address>,
    pub(crate) ports: Vec<PortMapping>,
    /// Its places in other networks.
    #[serde(default)]
    pub(crate) more: Vec<Address>,
    /// The containers that it is linked to.
    #[serde(default)]
    pub(crate) links: Vec<LinkedHost>,
    /// Ports of the services elsewhere that it is linked to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) services: Vec<ServicePort>,
    /// The variables that tell of them.
    #[serde(default)]
    pub(crate) link_env: Vec<String>,
}

/// An address in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// The address itself.
    pub address: Ipv4Addr,
    /// The length of its subnet's prefix.
    pub prefix_len: u8,
    /// By which it gets out.
    pub gateway: Ipv4Addr,
    /// Its hardware address.
    pub mac: String,
    /// The network, by id.
    #[serde(default = "own_network")]
    pub network: String,
    /// Names this place.
    #[serde(default)]
    pub endpoint_id: String,
    /// What of it is on the host.
    #[serde(default)]
    pub endpoint: Option<Endpoint>,
    /// Ports without an address of their own are published at this one of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host_ip: Option<Ipv4Addr>,
}

fn own_network() -> String {
    BRIDGE_NETWORK_ID.to_owned()
}

impl NetworkState {
    /// All places, the first one first.
    pub fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.endpoint.iter().chain(&self.more)
    }
}

impl Address {
    /// It is in the engine's own network.
    pub(crate) fn is_default_bridge(&self) -> bool {
        self.network == BRIDGE_NETWORK_ID
    }

    /// The IPv6 address, if it has one.
    pub(crate) fn ipv6(&self) -> Option<Ipv6Addr> {
        Some(self.endpoint.as_ref()?.ipv6.as_ref()?.address)
    }

    /// The addresses of either kind.
    pub(crate) fn all(&self) -> impl Iterator<Item = IpAddr> {
        let ipv6 = self.ipv6().map(IpAddr::V6);
        std::iter::once(IpAddr::V4(self.address)).chain(ipv6)
    }
}

/// A published port with the host port that it got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    /// The port inside.
    pub container_port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Where it is on the host.
    pub host_ip: IpAddr,
    /// The port there.
    pub host_port: u16,
    /// So many further ports are published in the same way, each at the next port of the host.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) more: u16,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde calls it so")]
fn is_zero(number: &u16) -> bool {
    *number == 0
}

impl PortMapping {
    /// Each port inside, with its place on the host.
    pub(crate) fn each(&self) -> impl Iterator<Item = (u16, SocketAddr)> {
        (0..=self.more).map(move |offset| {
            let host_address = SocketAddr::new(self.host_ip, self.host_port.saturating_add(offset));
            (self.container_port.saturating_add(offset), host_address)
        })
    }

    /// One port of a row by itself, if it is in it.
    fn for_port(&self, port: u16, protocol: &str) -> Option<Self> {
        let offset = port.checked_sub(self.container_port)?;
        (offset <= self.more && self.protocol == protocol).then(|| Self {
            container_port: port,
            host_port: self.host_port.saturating_add(offset),
            more: 0,
            ..self.clone()
        })
    }
}

/// What waiting clients watch: the run as it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RunState {
    pub(crate) running: bool,
    /// How many runs have ended since the daemon began to watch.
    pub(crate) exits: u64,
    pub(crate) exit_code: i64,
    pub(crate) removed: bool,
}

/// A port and its protocol, `80/tcp`.
pub(crate) fn parse_port(text: &str) -> Option<(u16, &str)> {
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    Some((port.parse().ok()?, protocol))
}

impl Container {
    /// Its state in the words of documents and filters.
    #[must_use]
    pub fn state_name(&self) -> &'static str {
        if self.run.paused {
            "paused"
        } else {
            self.run.status.as_str()
        }
    }

    /// A run begins: nothing of the last one counts any more.
    pub(crate) fn begin_run(&mut self, pid: i64, started_at: i64) {
        let has_health_check = self.health_check().is_some();
        self.run.begin(has_health_check, pid, started_at);
    }

    /// What events say about it: image, name and all labels.
    #[must_use]
    pub fn attributes(&self) -> BTreeMap<String, String> {
        let mut attributes = self.config.labels.clone();
        attributes.insert("image".to_owned(), self.image.clone());
        attributes.insert("name".to_owned(), self.name.clone());
        attributes
    }

    /// The names of its volumes, and whether they are anonymous.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = (&str, bool)> {
        self.spec.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume(volume) => Some((volume.name.as_str(), volume.anonymous)),
            MountSource::Host { .. } | MountSource::Tmpfs { .. } => None,
        })
    }

    /// The names of those that nobody has named.
    pub(crate) fn anonymous_volumes(&self) -> Vec<String> {
        let anonymous = self.volumes().filter(|(_, anonymous)| *anonymous);
        anonymous.map(|(name, _)| name.to_owned()).collect()
    }

    /// All ports, exposed and published, as `(port, protocol)`.
    #[must_use]
    pub fn ports(&self) -> Vec<(u16, String)> {
        let exposed: &PathSet = &self.config.exposed_ports;
        let keys = exposed.keys().chain(self.host_config.port_bindings.keys());
        let mut ports: Vec<(u16, String)> = keys
            .filter_map(|key| parse_port(key))
            .map(|(port, protocol)| (port, protocol.to_owned()))
            .collect();
        ports.sort();
        ports.dedup();
        ports
    }

    /// Where the port is published.
    #[must_use]
    pub fn published(&self, port: u16, protocol: &str) -> Vec<PortMapping> {
        let mappings = self.run.place.iter().flat_map(|item| &item.ports);
        mappings
            .filter_map(|item| item.for_port(port, protocol))
            .collect()
    }

    /// The first address, if it runs and has one.
    pub(crate) fn address(&self) -> Option<&Address> {
        self.run
            .place
            .as_ref()
            .filter(|_| self.run.status == Status::Running)?
            .endpoint
            .as_ref()
    }
}
