//! What an engine must be told before it starts.

use std::path::PathBuf;
use std::sync::Arc;

use berth_dns::ServiceNames;
use berth_plan::IdMap;
use berth_registry::RegistryOptions;

use crate::model::address_pool::AddressPool;
use crate::model::error::EngineError;
use crate::model::services::Services;
use crate::model::start_gate::StartGate;
use crate::model::subnet::Subnet;

/// Settings of an engine. Names of bridge, table and cgroup parent keep two engines on one host apart.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// Where images, containers and records live; made when missing.
    pub data_dir: PathBuf,
    /// Where the keeper's socket lives; made when missing.
    pub run_dir: PathBuf,
    /// The executable that the keeper is made from: it must run `berth_exec::keeper::run` as `EXECUTABLE __keeper`.
    pub executable: PathBuf,
    /// The name of the network bridge.
    pub bridge: String,
    /// The addresses of the bridge, such as `172.29.0.0/16`; a free /20 is chosen and kept unless given.
    pub subnet: Option<String>,
    /// Where subnets of networks are taken from when nobody chooses one; Docker's pools without.
    pub address_pools: Vec<AddressPool>,
    /// The longest packet of networks without one of their own, in bytes; that of the host's way out unless given.
    pub mtu: Option<u32>,
    /// The name of the nftables table (family inet).
    pub table: String,
    /// The name of the cgroup above those of the containers.
    pub cgroup_parent: String,
    /// Which users of the host those of containers are; without, they are the host's own. Images, containers and volumes of
    /// each such range are apart, in a directory `USER.GROUP` of the data directory, where all that containers write
    /// belongs to ids of the range.
    pub users: Option<IdMap>,
    /// How registries of images are reached.
    pub registries: RegistryOptions,
    /// Where services run that are no containers here; links lead there, too.
    pub services: Option<Arc<dyn Services>>,
    /// Who answers containers for further names. Without, those of the engine's own network ask the host's name servers
    /// themselves.
    pub names: Option<Arc<dyn ServiceNames>>,
    /// What containers wait for that start with the engine.
    pub gate: Option<Arc<dyn StartGate>>,
}

impl EngineConfig {
    /// Looks whether it makes sense, before anything is done.
    ///
    /// # Errors
    /// What does not.
    pub fn check(&self) -> Result<(), EngineError> {
        if let Some(subnet) = &self.subnet {
            subnet.parse::<Subnet>()?;
        }
        self.registries.validate()?;
        Ok(())
    }
}
