//! Claims directories, names and a subnet at startup, checking for conflicts with other engines.

use std::path::PathBuf;

use berth_exec::RunningKeeper;

use crate::host::claims::{self, EngineDirectoryLocks, create_directory};
use crate::host::locks::{DirectoryLock, StartupLock};
use crate::host::users;
use crate::model::config::EngineConfig;
use crate::model::error::EngineError;
use crate::model::host_resources::HostResources;
use crate::model::subnet::Subnet;
use crate::service::bridge_subnet::bridge_subnet;

/// The resources that an engine claims before it changes the host.
pub(crate) struct ReservedHostResources {
    pub(crate) claims: EngineDirectoryLocks,
    pub(crate) subnet: Subnet,
    pub(crate) resources: HostResources,
    /// This engine's keeper, if it is still running but its socket file was deleted.
    pub(crate) lost_keeper: Option<RunningKeeper>,
    pub(crate) keeper_dir: PathBuf,
    /// Serializes engine startups on this host. Held until other engines can see which resources this one uses.
    pub(crate) startup_lock: StartupLock,
}

impl ReservedHostResources {
    /// Locks the directories and selects a subnet. A conflict with another engine is an error that names the resource.
    pub(crate) fn acquire(config: &EngineConfig) -> Result<Self, EngineError> {
        create_directory(&config.data_dir, 0o710)?;
        create_directory(&containers_dir(config), 0o710)?;
        let data = DirectoryLock::take(users::data_dir_to_lock(config))?;

        let startup_lock = StartupLock::acquire()?;
        let keepers = berth_exec::running_keepers();
        let requested = config.run_dir.join("keeper");
        let keeper_dir = claims::keeper_dir(requested, &config.data_dir, &keepers);
        let claims = EngineDirectoryLocks::take(data, &config.run_dir, &keeper_dir)?;

        let mut resources = HostResources {
            process: std::process::id(),
            data_dir: config.data_dir.to_string_lossy().into_owned(),
            bridge: config.bridge.clone(),
            table: config.table.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
            subnet: String::new(),
        };
        // Check for conflicts with other engines first. Otherwise the subnet of another engine's bridge could
        // be selected and saved.
        claims::check_resource_conflicts(&resources, &keeper_dir, &keepers)?;
        let subnet = bridge_subnet(config)?;
        resources.subnet = subnet.to_string();
        // Check again, now that the subnet is known.
        claims::check_resource_conflicts(&resources, &keeper_dir, &keepers)?;

        let lost_keeper = keepers
            .into_iter()
            .find(|keeper| keeper.has_deleted_socket_in(&keeper_dir));
        Ok(Self {
            claims,
            subnet,
            resources,
            lost_keeper,
            keeper_dir,
            startup_lock,
        })
    }
}

/// The parent of all container directories.
pub(crate) fn containers_dir(config: &EngineConfig) -> PathBuf {
    config.data_dir.join("containers")
}
