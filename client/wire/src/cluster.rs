//! What hosts that belong together tell each other, in the store below [`DIRECTORY`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::docker::ContainerSummary;

/// Everything of the cluster. Only its hosts may touch it.
pub const DIRECTORY: &str = "/_berth/cluster";

/// The header by which a host shows the store that it is one.
pub const HOSTS_KEY: &str = "berth-hosts-key";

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
    /// Labels that people gave it.
    pub labels: BTreeMap<String, String>,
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
