//! Users of containers that are not the host's: where their files are, and what runs with which.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::Users;
use berth_plan::Facts;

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
pub(crate) fn look_at_host(config: &EngineConfig) -> Result<(Arc<Facts>, Option<Users>), EngineError> {
    let mut facts = berth_exec::facts().map_err(EngineError::Host)?;
    facts.users = config.users;
    // Without the links that lead to it: that is where mounts are.
    facts.data_dir = std::fs::canonicalize(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let open = |map| Users::open(map, &config.data_dir);
    let users = config.users.map(open).transpose().map_err(EngineError::Host)?;
    Ok((Arc::new(facts), users))
}
