//! User namespace remapping: its data directory and host setup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::UserRemap;
use berth_plan::HostFeatures;

use crate::model::config::EngineConfig;
use crate::model::error::EngineError;

/// The effective data directory. As in Docker, remapped users get a `UID.GID` subdirectory, so that files of
/// different mappings never mix.
pub(crate) fn data_dir(config: &EngineConfig) -> PathBuf {
    match config.users {
        Some(map) => {
            let (user, group) = map.root_host_ids();
            config.data_dir.join(format!("{user}.{group}"))
        }
        None => config.data_dir.clone(),
    }
}

/// The directory to lock, which is the same for all user mappings. Engines with different mappings would
/// share the bridge and the keeper, so only one may run.
pub(crate) fn data_dir_to_lock(config: &EngineConfig) -> &Path {
    let own = config.data_dir.as_path();
    own.parent().filter(|_| config.users.is_some()).unwrap_or(own)
}

/// Probes the host's capabilities and opens the user namespace for ID-mapped layers.
///
/// # Errors
/// Fails if the host lacks a required feature.
pub(crate) fn probe_host(config: &EngineConfig) -> Result<(Arc<HostFeatures>, Option<UserRemap>), EngineError> {
    let mut host_info = berth_exec::detect_host_info().map_err(EngineError::Host)?;
    host_info.users = config.users;
    // Resolve symlinks, since mounts appear under the real path.
    host_info.data_dir = std::fs::canonicalize(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let open = |map| UserRemap::open(map, &config.data_dir);
    let users = config.users.map(open).transpose().map_err(EngineError::Host)?;
    Ok((Arc::new(host_info), users))
}
