//! What the servers are started with, besides the configurations of their own crates. It holds no flags.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_dns::Zone;
use berth_engine::EngineConfig;
use berth_node::NodeConfig;
use berth_services::layout::RegistryLayout;

/// A configuration that is built each time its server starts, because it resolves host names or reads the host's files.
pub(crate) struct Deferred<T>(Box<dyn Fn() -> anyhow::Result<T> + Send + Sync>);

impl<T> Deferred<T> {
    pub(crate) fn new(build: impl Fn() -> anyhow::Result<T> + Send + Sync + 'static) -> Self {
        Self(Box::new(build))
    }

    pub(crate) fn build(&self) -> anyhow::Result<T> {
        (self.0)()
    }
}

impl<T> fmt::Debug for Deferred<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Deferred")
    }
}

/// The store of `berth serve`.
#[derive(Debug)]
pub(crate) struct StoreSettings {
    pub(crate) data_dir: PathBuf,
    /// The member's configuration on a standalone host, from which those of the other roles are derived.
    pub(crate) node: Deferred<NodeConfig>,
    /// Whether the user names the other members, which keeps the host from joining a cluster.
    pub(crate) has_given_members: bool,
}

/// What a host needs to be part of a cluster.
#[derive(Debug)]
pub(crate) struct HostSettings {
    /// The parent of the store's and the engine's directories.
    pub(crate) data_dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) bridge: String,
    pub(crate) cgroup_parent: String,
    /// The key under which containers are registered.
    pub(crate) prefix: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) replace_member_after: Duration,
    pub(crate) metrics_address: Option<SocketAddr>,
}

/// An engine, without its API.
#[derive(Debug)]
pub(crate) struct EngineSettings {
    pub(crate) data_dir: PathBuf,
    pub(crate) config: Deferred<EngineConfig>,
    pub(crate) registration: RegistrationSettings,
    /// Whether every shutdown stops the containers, and not only that of the host.
    pub(crate) stops_containers: bool,
    /// Where the host's programs read Consul's API.
    pub(crate) consul_address: Option<SocketAddr>,
}

/// How an engine registers its containers.
#[derive(Debug, Clone)]
pub(crate) struct RegistrationSettings {
    pub(crate) prefix: String,
    /// In seconds.
    pub(crate) ttl: u64,
    /// Overrides the address that the cluster advertises for this host.
    pub(crate) advertised_host: Option<String>,
    pub(crate) layouts: Vec<RegistryLayout>,
}

/// The DNS server for services.
#[derive(Debug)]
pub(crate) struct DnsSettings {
    /// `None` disables service names.
    pub(crate) zone: Option<Zone>,
    pub(crate) addresses: BTreeSet<SocketAddr>,
    /// Whether to listen on the default address, if that is free.
    pub(crate) uses_default_address: bool,
}
