//! What hosts that belong together tell each other, in the store below [`DIRECTORY`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::docker::ContainerSummary;

/// Everything of the cluster. Only its hosts may touch it.
pub const DIRECTORY: &str = "/_berth/cluster";

/// The fact of a host that reads encrypted backups and can replace the cluster's authority.
pub const SECRETS_FACT: &str = "secrets";

/// The name of the cluster's socket, which lies beside that of the engine.
pub const SOCKET: &str = "cluster.sock";

/// The header by which a host shows the store that it is one.
pub const HOSTS_KEY: &str = "berth-hosts-key";

/// The beginning of the reason in a [`PlacementRow`] that names the anonymous volumes which a move has left behind.
pub const LEFT_DATA: &str = "the data of its anonymous volume";

/// The version of these documents.
pub const FORMAT: u32 = 1;

/// `hosts/ID`: what a host is. It writes this itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostDocument {
    /// The version of this document.
    pub format: u32,
    /// A random number in hexadecimal digits.
    pub id: String,
    /// A label for people: that of the machine, unless another host had it first.
    pub name: String,
    /// Where the other hosts reach it.
    pub address: String,
    /// Its port for other hosts.
    pub port: u16,
    /// Berth's version.
    pub version: String,
    /// Processors.
    pub cpus: u32,
    /// Bytes of memory.
    pub memory: u64,
    /// Its store is a member of the cluster's, and not a gateway to it.
    pub is_member: bool,
    /// When it joined, in seconds since 1970.
    pub since: i64,
    /// The labels that it was started with.
    pub labels: BTreeMap<String, String>,
    /// What constraints can ask for without a label: `architecture`, `kernelversion`, `operatingsystem` and the like.
    pub facts: BTreeMap<String, String>,
    /// It creates the containers that the scheduler places on it. A host of an older version does not.
    pub takes_containers: bool,
}

/// Whether a host gets containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// It gets new containers.
    #[default]
    Active,
    /// It keeps its containers and gets no new ones.
    Pause,
    /// Its containers move to other hosts.
    Drain,
}

/// `settings/ID`: what an operator has said about a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostSettings {
    /// Whether it gets containers.
    pub availability: Availability,
    /// Labels, which count before those that it was started with.
    pub labels: BTreeMap<String, String>,
}

/// A change of [`HostSettings`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChange {
    /// None leaves it as it is.
    pub availability: Option<Availability>,
    /// Labels to set; one without a value is removed.
    pub labels: BTreeMap<String, Option<String>>,
}

/// `strategy`: which of several hosts that fit gets a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    /// The host with the fewest copies of it, and then the emptiest.
    #[default]
    Spread,
    /// The fullest host.
    Binpack,
}

impl Strategy {
    /// Its name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spread => "spread",
            Self::Binpack => "binpack",
        }
    }
}

/// What containers have taken of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reserved {
    /// Bytes of memory.
    pub memory: u64,
    /// Billionths of a processor.
    pub nano_cpus: u64,
    /// Ports of the host, as `80/tcp`.
    pub ports: BTreeSet<String>,
}

/// What a host has beside containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The names of each image, by its id.
    pub images: BTreeMap<String, Vec<String>>,
    /// Named volumes.
    pub volumes: BTreeSet<String>,
    /// The name of each network that somebody has made, by its id.
    pub networks: BTreeMap<String, String>,
    /// What the running containers of the host's own socket have taken.
    pub reserved: Reserved,
}

/// Where the cluster has put a container, and why; or why it has refused one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacementRow {
    /// The container's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The name of its host; empty while it has none.
    pub host: String,
    /// Its host has made it, and it is not on its way to another one.
    pub is_settled: bool,
    /// Why it is on that host and not on others.
    pub reasons: Vec<String>,
    /// What happens to it when its host is lost.
    pub fail_over: String,
    /// What it waits for; empty if for nothing.
    pub waits: String,
    /// Why it stays on a host that it was asked to leave; empty if nobody asked.
    pub stays: String,
    /// Why the cluster has refused it; empty if it has not.
    pub refusal: String,
}

/// A move that would make the hosts more even.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveRow {
    /// The id of one of the containers.
    pub id: String,
    /// The names of all that move together.
    pub names: Vec<String>,
    /// The name of the host that has them.
    pub from: String,
    /// The name of the host that would get them.
    pub to: String,
}

/// `status/ID`: what runs on a host, and how busy it is. It is read when the host itself is silent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostStatus {
    /// All containers, as the engine lists them.
    pub containers: Vec<ContainerSummary>,
    /// Processes that wanted to run, on average over a minute.
    pub load: f64,
    /// Bytes of memory that programs could still have.
    pub memory_free: u64,
    /// When this was written, in seconds since 1970.
    pub time: i64,
    /// Its images, volumes and networks.
    pub inventory: Inventory,
}

/// A host as `berth hosts` shows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRow {
    /// What it is.
    pub host: HostDocument,
    /// It is the one that was asked.
    pub is_own: bool,
    /// For how many seconds nothing was heard of it; `None` for one that is there.
    pub silent: Option<u64>,
    /// Containers that run, and all.
    pub running: u64,
    /// All containers.
    pub containers: u64,
    /// See [`HostStatus::load`].
    pub load: f64,
    /// See [`HostStatus::memory_free`].
    pub memory_free: u64,
    /// Its store takes part in majorities; `None` where that is not known.
    pub has_vote: Option<bool>,
    /// What an operator has said about it.
    pub settings: HostSettings,
}

/// What a host that joins may want beside an address and a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    /// Where this host listens for the others, `ADDRESS:PORT` or either.
    pub listen_addr: String,
    /// Where the others reach it, `ADDRESS`, `ADDRESS:PORT` or the name of an interface.
    pub advertise_addr: String,
    /// Ports of hosts of the cluster; those in the token unless given.
    pub remote_addrs: Vec<String>,
    /// What `berth up` printed.
    pub join_token: String,
    /// The keys of this host's own store are written to the cluster's, where they are free.
    pub keep_keys: bool,
    /// The keys of this host's own store are left behind.
    pub drop_keys: bool,
}

/// `machines/NAME`: a host that `berth machine` has set up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// The id that it has as a host.
    pub host: String,
    /// Where docker's clients reach it.
    pub address: String,
    /// The port of its engine.
    pub engine_port: u16,
    /// Names and addresses in its engine's certificate.
    pub names: Vec<String>,
    /// The folder with its settings and certificates.
    pub settings: String,
    /// How it is reached.
    pub driver: MachineDriver,
}

/// How a machine is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum MachineDriver {
    /// By ssh.
    Generic {
        /// What ssh is told.
        ssh: SshAccess,
    },
    /// It is in namespaces of another host.
    Local {
        /// The id of that host.
        owner: String,
        /// The folder there with all its files.
        folder: String,
    },
    /// It is a virtual machine on another host, and reached by ssh from there.
    Qemu {
        /// The id of that host.
        owner: String,
        /// The folder there with its disk and its keys.
        folder: String,
        /// What ssh is told.
        ssh: SshAccess,
        /// Its memory, in MiB.
        memory: u32,
        /// Its processors.
        cpus: u16,
        /// They are emulated, also where there is KVM.
        is_emulated: bool,
    },
}

impl MachineDriver {
    /// The id of the host that the machine runs on, and its folder there; none for one that stands by itself.
    #[must_use]
    pub fn home(&self) -> Option<(&str, &str)> {
        match self {
            Self::Generic { .. } => None,
            Self::Local { owner, folder } | Self::Qemu { owner, folder, .. } => Some((owner, folder)),
        }
    }

    /// What `--driver` calls it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Generic { .. } => "generic",
            Self::Local { .. } => "local",
            Self::Qemu { .. } => "qemu",
        }
    }
}

/// What ssh is told; it chooses what is empty by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SshAccess {
    /// An address, or a name.
    pub destination: String,
    /// The user.
    pub user: String,
    /// The port.
    pub port: Option<u16>,
    /// The path of a private key, on the host that has made the machine.
    pub key: String,
    /// The same of a file with settings.
    pub config: String,
}
