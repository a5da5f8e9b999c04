//! Ensures that only one engine at a time uses its directories and host resources.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use berth_exec::{AdoptedContainer, RunningKeeper};

use crate::host::locks::{DirectoryLock, is_locked, lock_unpoisoned};
use crate::model::error::EngineError;
use crate::model::host_resources::{HostResources, OtherEngine};

/// File with the path of the data directory that owns the running containers.
const OWNER_DATA_DIR_FILE: &str = "owner";

/// File that lists this engine's host resources, for other engines to check.
const RESOURCES_FILE: &str = "engine.json";

/// How long a keeper with no containers may take to exit after its engine has stopped.
const KEEPER_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

const KEEPER_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The runtime directory of the keeper that serves this data directory. It differs from
/// `requested` if the previous engine used another run directory.
pub(crate) fn keeper_dir(requested: PathBuf, data_dir: &Path, keepers: &[RunningKeeper]) -> PathBuf {
    if keepers.iter().any(|keeper| keeper.directory() == requested) {
        return requested;
    }
    let file_id = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    let data_dir_id = file_id(data_dir);
    let is_ours = |keeper: &&RunningKeeper| {
        let owner = fs::read(keeper.path_in_root(&keeper.directory().join(OWNER_DATA_DIR_FILE))).ok();
        let owner = owner.map(|path| keeper.path_in_root(Path::new(&OsString::from_vec(path))));
        data_dir_id.is_some() && owner.and_then(|owner| file_id(&owner)) == data_dir_id
    };

    match keepers.iter().find(is_ours) {
        Some(keeper) => {
            let directory = keeper.directory().to_owned();
            tracing::warn!(asked = %requested.display(), found = %directory.display(), "running containers belong to another run directory; using it until they have all exited");
            directory
        }
        None => requested,
    }
}

/// Checks for conflicts with the host resources of other engines.
///
/// # Errors
/// Fails with the first conflicting host resource and the engine that holds it.
pub(crate) fn check_resource_conflicts(
    wanted: &HostResources,
    keeper_dir: &Path,
    keepers: &[RunningKeeper],
) -> Result<(), EngineError> {
    for keeper in keepers {
        let directory = keeper.path_in_root(keeper.directory());
        let is_own_keeper = is_same_file(&directory, keeper_dir) || keeper.has_deleted_socket_in(keeper_dir);
        if is_own_keeper {
            continue;
        }

        let resources = read_engine_resources(keeper, &directory);
        let Some(shared) = wanted.conflict_with(&resources, keeper.shares_network()) else {
            continue;
        };

        // A keeper without an engine holds the resources only as long as it has containers.
        let has_exited = !is_locked(&directory);
        if has_exited && wait_for_keeper_exit(keeper) {
            continue;
        }

        return Err(EngineError::ResourceInUse {
            resource: shared.resource,
            advice: shared.advice,
            by: OtherEngine {
                data_dir: resources.data_dir,
                process: Some(resources.process).filter(|process| *process > 0),
                has_exited,
            },
        });
    }
    Ok(())
}

/// Waits briefly for a keeper to exit, which it does if its engine has stopped and it has no
/// containers. Returns whether it exited.
fn wait_for_keeper_exit(keeper: &RunningKeeper) -> bool {
    let deadline = Instant::now() + KEEPER_EXIT_TIMEOUT;
    while keeper.is_alive() {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(KEEPER_EXIT_POLL_INTERVAL);
    }
    true
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let file_id = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    matches!((file_id(one), file_id(other)), (Ok(one), Ok(other)) if one == other)
}

/// Reads which host resources another engine on this host uses. Without its file, only the cgroup
/// parent and data directory are known.
fn read_engine_resources(keeper: &RunningKeeper, directory: &Path) -> HostResources {
    let written = fs::read(directory.join(RESOURCES_FILE)).ok();
    if let Some(resources) = written.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        return resources;
    }
    let owner = fs::read(directory.join(OWNER_DATA_DIR_FILE)).unwrap_or_default();
    HostResources {
        data_dir: String::from_utf8_lossy(&owner).into_owned(),
        cgroup_parent: keeper.cgroup_parent().unwrap_or_default(),
        ..HostResources::default()
    }
}

/// Directory locks held for the engine's lifetime.
#[derive(Debug)]
pub(crate) struct EngineDirectoryLocks {
    data: DirectoryLock,
    run_dir: PathBuf,
    keeper: DirectoryLock,
    /// Names and contents of the files written to the runtime directory of the keeper, kept
    /// so that they can be recreated.
    written: Mutex<Vec<(&'static str, Vec<u8>)>>,
}

impl EngineDirectoryLocks {
    /// Locks the runtime directory of the keeper, creating it if needed.
    ///
    /// # Errors
    /// Fails if another engine holds the lock.
    pub(crate) fn take(data: DirectoryLock, run_dir: &Path, keeper_dir: &Path) -> Result<Self, EngineError> {
        create_run_directories(run_dir, keeper_dir)?;
        Ok(Self {
            data,
            run_dir: run_dir.to_owned(),
            keeper: DirectoryLock::take(keeper_dir)?,
            written: Mutex::default(),
        })
    }

    /// Records this engine's host resources and takes ownership of the running containers.
    ///
    /// # Errors
    /// Fails if a running container belongs to another data directory (see [`check_ownership`]), or on I/O errors.
    pub(crate) fn record_ownership(
        &self,
        data_dir: &Path,
        resources: &HostResources,
        adopted: &[AdoptedContainer],
    ) -> Result<(), EngineError> {
        check_ownership(data_dir, self.keeper.directory(), adopted)?;
        let resources = serde_json::to_vec(resources).unwrap_or_default();
        *lock_unpoisoned(&self.written) = vec![
            (OWNER_DATA_DIR_FILE, data_dir.as_os_str().as_bytes().to_vec()),
            (RESOURCES_FILE, resources),
        ];
        self.write_files()
    }

    fn write_files(&self) -> Result<(), EngineError> {
        for (name, content) in &*lock_unpoisoned(&self.written) {
            let path = self.keeper.directory().join(name);
            fs::write(&path, content).map_err(|source| EngineError::Path {
                path,
                action: "writing",
                source,
            })?;
        }
        Ok(())
    }

    /// Recreates the engine's run directories and lock files if they were deleted. Returns whether any were missing.
    ///
    /// # Errors
    /// Fails if another engine took the lock first, or on I/O errors.
    pub(crate) fn recreate_if_deleted(&self) -> Result<bool, EngineError> {
        create_run_directories(&self.run_dir, self.keeper.directory())?;
        let is_new = self.keeper.relock_if_deleted()?;
        if is_new {
            self.write_files()?;
        }
        Ok(self.data.relock_if_deleted()? || is_new)
    }
}

/// Creates the run directory, world-accessible because it may contain the API socket, and the root-only
/// directory of the keeper.
fn create_run_directories(run_dir: &Path, keeper_dir: &Path) -> Result<(), EngineError> {
    create_directory(run_dir, 0o755)?;
    if let Some(parent) = keeper_dir.parent() {
        create_directory(parent, 0o755)?;
    }
    create_directory(keeper_dir, 0o700)
}

/// Like `mkdir -p`, with a mode.
pub(crate) fn create_directory(path: &Path, mode: u32) -> Result<(), EngineError> {
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
        .map_err(|source| EngineError::Path {
            path: path.to_owned(),
            action: "creating the directory",
            source,
        })
}

/// Checks that the running containers belong to this data directory. Otherwise an engine started with another
/// data directory or user mapping would kill them as unknown.
///
/// # Errors
/// Fails with the first running container that belongs to another data directory.
fn check_ownership(data_dir: &Path, keeper_dir: &Path, adopted: &[AdoptedContainer]) -> Result<(), EngineError> {
    let previous = fs::read(keeper_dir.join(OWNER_DATA_DIR_FILE)).ok();
    let previous = previous.map(|path| PathBuf::from(OsString::from_vec(path)));
    let previous = previous.filter(|previous| previous != data_dir);
    let running = |adopted: &&AdoptedContainer| adopted.exit.is_none() && adopted.parent_container.is_none();
    for container in adopted.iter().filter(running) {
        let is_in = |data: &Path| data.join("containers").join(&container.id).exists();
        if let Some(path) = previous.as_ref().filter(|previous| !is_in(data_dir) && is_in(previous)) {
            return Err(EngineError::ForeignContainer {
                id: container.id.clone(),
                path: path.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
