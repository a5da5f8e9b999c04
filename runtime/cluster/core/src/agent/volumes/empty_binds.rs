//! The bind sources that a move's target lacks, and that hold nothing on its source either. The target creates them.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;
use std::time::Duration;

use berth_wire::binds::PathStates;
use berth_wire::docker::{CreateRequest, Mount};
use berth_wire::host_paths::{holds_files, shows_engine_data};
use berth_wire::ids::HostId;
use http::Method;
use serde_json::json;

use super::run_blocking;
use crate::agent::AgentState;

/// Longer than an engine takes to read a path. After it, the move fails and another host is tried.
const PROBE_TIMEOUT: Duration = Duration::from_secs(12);
/// The bits of a mode that are not the file's type.
const PERMISSION_BITS: u32 = 0o7777;

/// A directory to create.
#[derive(Debug)]
pub(super) struct EmptyBind {
    path: PathBuf,
    /// The UID, GID and mode that it has on the source.
    permissions: (u32, u32, u32),
}

impl EmptyBind {
    /// Creates it durably. Blocks.
    pub(super) fn create(&self) -> io::Result<()> {
        let (path, (user, group, mode)) = (&self.path, self.permissions);
        let create = || -> io::Result<()> {
            fs::create_dir_all(path)?;
            chown(path, Some(user), Some(group))?;
            fs::set_permissions(path, Permissions::from_mode(mode & PERMISSION_BITS))?;
            path.ancestors().take(2).try_for_each(|one| File::open(one)?.sync_all())
        };
        create().map_err(|error| io::Error::other(format!("cannot create the bind source {path:?}: {error}")))
    }
}

/// Takes those binds out of a task's `request`. `on_source` is the task's request on the host `source`.
pub(super) async fn take(
    agent: &AgentState,
    source: &HostId,
    request: &mut CreateRequest,
    on_source: CreateRequest,
) -> io::Result<Vec<EmptyBind>> {
    let (mut kept, mut empty) = (Vec::new(), Vec::new());
    let mounts = request.host_config.mounts.take().unwrap_or_default();
    for (mount, there) in mounts.into_iter().zip(on_source.host_config.mounts.unwrap_or_default()) {
        if is_missing(&mount).await?
            && let Some(permissions) = permissions_if_empty(agent, source, &there.source).await?
        {
            let path = PathBuf::from(&mount.source);
            empty.push(EmptyBind { path, permissions });
        } else {
            kept.push(mount);
        }
    }
    request.host_config.mounts = Some(kept);
    Ok(empty)
}

async fn is_missing(mount: &Mount) -> io::Result<bool> {
    let path = PathBuf::from(&mount.source);
    if mount.kind != "bind" || !holds_files(&mount.source) || shows_engine_data(&path, mount.read_only) {
        return Ok(false);
    }
    // A dangling link is the operator's to repair.
    run_blocking(move || Ok(fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)))
        .await
}

/// `None` also for a network share or a missing disk, which no local directory replaces.
async fn permissions_if_empty(agent: &AgentState, host: &HostId, path: &str) -> io::Result<Option<(u32, u32, u32)>> {
    let query = json!({ path: null });
    let call = agent
        .engines
        .send(host, Method::POST, "/berth/paths", Some(&query), PROBE_TIMEOUT);
    let response = call.await.map_err(io::Error::other)?;
    let mut states: PathStates = response.json().unwrap_or_default();
    let state = states.remove(path);
    let state = state.filter(|state| !state.is_remote && state.unmounted.is_none());
    Ok(state.and_then(|state| state.permissions))
}
