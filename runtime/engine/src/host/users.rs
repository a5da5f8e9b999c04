//! Users of containers that are not the host's: where their files are, and what runs with which.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::UserRemap;
use berth_plan::HostFeatures;

use crate::model::config::EngineConfig;
use crate::model::error::EngineError;

/// The directory of everything that the engine keeps, from the one that is configured: what containers of other users have written must not be mixed with
/// it. Docker has the same.
pub(crate) fn data_dir(config: &EngineConfig) -> PathBuf {
    match config.users {
        Some(map) => {
            let (user, group) = map.root();
            config.data_dir.join(format!("{user}.{group}"))
        }
        None => config.data_dir.clone(),
    }
}

/// What is locked: engines with different users have the bridge and the keeper in common, so there is one at a time.
pub(crate) fn lock_dir(config: &EngineConfig) -> &Path {
    let own = config.data_dir.as_path();
    own.parent().filter(|_| config.users.is_some()).unwrap_or(own)
}

/// What is known of the host, and what shows layers with the ids of the containers' users.
///
/// # Errors
/// When the host cannot do what is needed.
pub(crate) fn probe_host(
    config: &EngineConfig,
) -> Result<(Arc<HostFeatures>, Option<UserRemap>), EngineError> {
    let mut host_info = berth_exec::detect_host_info().map_err(EngineError::Host)?;
    host_info.users = config.users;
    // Without the links that lead to it: that is where mounts are.
    host_info.data_dir = std::fs::canonicalize(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let open = |map| UserRemap::open(map, &config.data_dir);
    let users = config.users.map(open).transpose().map_err(EngineError::Host)?;
    Ok((Arc::new(host_info), users))
}
