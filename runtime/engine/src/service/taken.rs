//! What an engine takes of its host when it starts: directories, names and addresses that no other engine has.

use std::path::PathBuf;

use berth_exec::LivingKeeper;

use crate::host::claims::{self, Claims, make_directory};
use crate::host::locks::{DirectoryLock, Turn};
use crate::host::users;
use crate::model::config::EngineConfig;
use crate::model::error::EngineError;
use crate::model::holdings::Holdings;
use crate::model::subnet::Subnet;
use crate::service::own_subnet::own_subnet;

/// What an engine has taken before it makes anything.
pub(crate) struct Taken {
    pub(crate) claims: Claims,
    pub(crate) subnet: Subnet,
    pub(crate) holdings: Holdings,
    /// The keeper of its containers, if somebody has deleted its socket.
    pub(crate) lost: Option<LivingKeeper>,
    pub(crate) keeper_dir: PathBuf,
    /// Held until everybody can see what this engine has.
    pub(crate) turn: Turn,
}

impl Taken {
    /// Takes the directories, and a subnet. What another engine has is refused by name.
    pub(crate) fn take(config: &EngineConfig) -> Result<Self, EngineError> {
        make_directory(&config.data_dir, 0o710)?;
        make_directory(&containers_dir(config), 0o710)?;
        let data = DirectoryLock::take(users::lock_dir(config))?;
        let turn = Turn::wait()?;
        let keepers = berth_exec::living_keepers();
        let asked = config.run_dir.join("keeper");
        let keeper_dir = claims::keeper_dir(asked, &config.data_dir, &keepers);
        let claims = Claims::take(data, &config.run_dir, &keeper_dir)?;
        let mut holdings = Holdings {
            process: std::process::id(),
            data_dir: config.data_dir.to_string_lossy().into_owned(),
            bridge: config.bridge.clone(),
            table: config.table.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
            subnet: String::new(),
        };
        // Before a subnet is chosen and kept, which may be that of the bridge.
        claims::check(&holdings, &keeper_dir, &keepers)?;
        let subnet = own_subnet(config)?;
        holdings.subnet = subnet.to_string();
        claims::check(&holdings, &keeper_dir, &keepers)?;
        let lost = keepers.into_iter().find(|keeper| keeper.has_lost(&keeper_dir));
        Ok(Self {
            claims,
            subnet,
            holdings,
            lost,
            keeper_dir,
            turn,
        })
    }
}

/// Where the files of containers are.
pub(crate) fn containers_dir(config: &EngineConfig) -> PathBuf {
    config.data_dir.join("containers")
}
