//! Engine configuration.

use std::path::PathBuf;
use std::sync::Arc;

use berth_access::KeysSocketServer;
use berth_dns_protocol::ServiceNameResolver;
use berth_plan::IdMap;
use berth_registry::RegistryOptions;
use berth_wire::address_pool::AddressPool;
use berth_wire::docker::LogConfig;
use berth_wire::network::ClusterNetwork;

use crate::model::error::EngineError;
use crate::model::services::RemoteServices;
use crate::model::start_gate::ClusterHooks;
use crate::model::subnet::Subnet;

/// Engine settings. Two engines on one host need different bridge, table and cgroup parent names.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// Directory for images, containers and records; created if missing.
    pub data_dir: PathBuf,
    /// Directory for the Unix socket of the keeper; created if missing.
    pub run_dir: PathBuf,
    /// The executable of the keeper. `EXECUTABLE __keeper` must call `berth_exec::keeper::run`.
    pub executable: PathBuf,
    /// The name of the network bridge.
    pub bridge: String,
    /// The bridge's subnet, such as `172.29.0.0/16`. By default a free /20 is chosen and saved.
    pub subnet: Option<String>,
    /// Pools for networks created without a subnet; Docker's defaults if empty.
    pub address_pools: Vec<AddressPool>,
    /// Default MTU of networks; if unset, that of the host's default route.
    pub mtu: Option<u32>,
    /// The name of the nftables table (family inet).
    pub table: String,
    /// The parent cgroup of all containers.
    pub cgroup_parent: String,
    /// User namespace remapping; `None` uses the host's IDs. Each range keeps its images, containers and
    /// volumes in a separate `USER.GROUP` subdirectory of the data directory, where files written by
    /// containers have the remapped IDs.
    pub users: Option<IdMap>,
    /// The default log driver, which is `json-file` if empty, and its options.
    pub log: LogConfig,
    /// Registry connection options.
    pub registries: RegistryOptions,
    /// Looks up services on other hosts, so that `--link` can name a service as well as a local container.
    pub services: Option<Arc<dyn RemoteServices>>,
    /// Resolver for service names. Without it, containers on the default bridge query the host's DNS servers directly.
    pub names: Option<Arc<dyn ServiceNameResolver>>,
    /// Decides when containers may start after an engine restart.
    pub gate: Option<Arc<dyn ClusterHooks>>,
    /// Manages overlays and their addresses. Without it, the cluster network is off.
    pub cluster_network: Option<Arc<dyn ClusterNetwork>>,
    /// Serves the keys API in containers. Without it, they get neither the socket nor its name.
    pub keys: Option<Arc<dyn KeysSocketServer>>,
}

impl EngineConfig {
    /// Validates the configuration, without side effects.
    ///
    /// # Errors
    /// Fails if the subnet, a registry option or a log option is invalid.
    pub fn check(&self) -> Result<(), EngineError> {
        if let Some(subnet) = &self.subnet {
            subnet.parse::<Subnet>()?;
        }
        self.registries.validate()?;
        berth_plan::checks::check_log_config(&self.log).map_err(EngineError::Log)?;
        Ok(())
    }
}
