//! What is one engine's at a time: its directories, and what it has on the host.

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

/// The data directory that the running containers belong to, by its path.
const OWNER_FILE: &str = "owner";

/// What the engine has on the host, for others to read.
const RESOURCES_FILE: &str = "engine.json";

/// How long a keeper without containers may take to follow its engine.
const KEEPER_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// How often it is looked at whether it has gone.
const KEEPER_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The directory of the keeper that holds the containers of these data, which is not the one that is asked for when the last
/// engine had another run directory.
pub(crate) fn keeper_dir(requested: PathBuf, data_dir: &Path, keepers: &[RunningKeeper]) -> PathBuf {
    if keepers.iter().any(|keeper| keeper.directory() == requested) {
        return requested;
    }
    let file_id = |path: &Path| {
        fs::metadata(path)
            .map(|metadata| (metadata.dev(), metadata.ino()))
            .ok()
    };
    let own = file_id(data_dir);
    let is_ours = |keeper: &&RunningKeeper| {
        let owner = fs::read(keeper.path_in_root(&keeper.directory().join(OWNER_FILE))).ok();
        let owner = owner.map(|path| keeper.path_in_root(Path::new(&OsString::from_vec(path))));
        own.is_some() && owner.and_then(|owner| file_id(&owner)) == own
    };
    match keepers.iter().find(is_ours) {
        Some(keeper) => {
            let directory = keeper.directory().to_owned();
            tracing::warn!(asked = %requested.display(), found = %directory.display(), "the containers that run are held from another run directory: going on with that until the last of them has ended");
            directory
        }
        None => requested,
    }
}

/// Refuses what another engine has.
///
/// # Errors
/// The first such thing, with the other engine.
pub(crate) fn check(
    own: &HostResources,
    keeper_dir: &Path,
    keepers: &[RunningKeeper],
) -> Result<(), EngineError> {
    for keeper in keepers {
        let directory = keeper.path_in_root(keeper.directory());
        if is_same_file(&directory, keeper_dir) || keeper.has_deleted_socket_in(keeper_dir) {
            continue;
        }
        let resources = resources_of(keeper, &directory);
        let Some(shared) = own.conflict_with(&resources, keeper.shares_network()) else {
            continue;
        };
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

/// Whether a keeper goes, as those do that hold nothing when their engine has ended.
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

/// What an engine has; of one of an earlier build only its group and its directory are known.
fn resources_of(keeper: &RunningKeeper, directory: &Path) -> HostResources {
    let written = fs::read(directory.join(RESOURCES_FILE)).ok();
    if let Some(resources) = written.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        return resources;
    }
    let owner = fs::read(directory.join(OWNER_FILE)).unwrap_or_default();
    HostResources {
        data_dir: String::from_utf8_lossy(&owner).into_owned(),
        cgroup_parent: keeper.cgroup_parent().unwrap_or_default(),
        ..HostResources::default()
    }
}

/// Held as long as the engine lives.
#[derive(Debug)]
pub(crate) struct Claims {
    data: DirectoryLock,
    run_dir: PathBuf,
    keeper: DirectoryLock,
    /// What stands in the keeper's directory, by the names of its files.
    written: Mutex<Vec<(&'static str, Vec<u8>)>>,
}

impl Claims {
    /// Takes the keeper's directory, too, which is made if it is not there.
    ///
    /// # Errors
    /// When another engine has it.
    pub(crate) fn take(data: DirectoryLock, run_dir: &Path, keeper_dir: &Path) -> Result<Self, EngineError> {
        create_run_directories(run_dir, keeper_dir)?;
        Ok(Self {
            data,
            run_dir: run_dir.to_owned(),
            keeper: DirectoryLock::take(keeper_dir)?,
            written: Mutex::default(),
        })
    }

    /// Writes down what this engine has. The containers that run are its own from now on.
    ///
    /// # Errors
    /// As [`check_ownership`], and when the disk refuses.
    pub(crate) fn write(
        &self,
        data_dir: &Path,
        resources: &HostResources,
        adopted: &[AdoptedContainer],
    ) -> Result<(), EngineError> {
        check_ownership(data_dir, self.keeper.directory(), adopted)?;
        let resources = serde_json::to_vec(resources).unwrap_or_default();
        *lock_unpoisoned(&self.written) = vec![
            (OWNER_FILE, data_dir.as_os_str().as_bytes().to_vec()),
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

    /// Makes what somebody has deleted of the directories anew. Says whether something was missing.
    ///
    /// # Errors
    /// When another engine was quicker, or the disk refuses.
    pub(crate) fn renew(&self) -> Result<bool, EngineError> {
        create_run_directories(&self.run_dir, self.keeper.directory())?;
        let is_new = self.keeper.renew()?;
        if is_new {
            self.write_files()?;
        }
        Ok(self.data.renew()? || is_new)
    }
}

/// The socket of the API may be in the run directory, too, and its group has to reach it; what the keeper has is for root alone.
fn create_run_directories(run_dir: &Path, keeper_dir: &Path) -> Result<(), EngineError> {
    create_directory(run_dir, 0o755)?;
    if let Some(parent) = keeper_dir.parent() {
        create_directory(parent, 0o755)?;
    }
    create_directory(keeper_dir, 0o700)
}

/// Makes a directory with all above it, unless it is there.
pub(crate) fn create_directory(path: &Path, mode: u32) -> Result<(), EngineError> {
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
        .map_err(|source| EngineError::Path {
            path: path.to_owned(),
            action: "making the directory",
            source,
        })
}

/// Whoever starts an engine with other data, or with other users, does not want the containers that run to be killed as nobody's.
///
/// # Errors
/// The first container that runs and belongs to another data directory.
fn check_ownership(
    data_dir: &Path,
    keeper_dir: &Path,
    adopted: &[AdoptedContainer],
) -> Result<(), EngineError> {
    let previous = fs::read(keeper_dir.join(OWNER_FILE)).ok();
    let previous = previous.map(|path| PathBuf::from(OsString::from_vec(path)));
    let previous = previous.filter(|previous| previous != data_dir);
    let running = |adopted: &&AdoptedContainer| adopted.exit.is_none() && adopted.parent_container.is_none();
    for container in adopted.iter().filter(running) {
        let is_in = |data: &Path| data.join("containers").join(&container.id).exists();
        if let Some(path) = previous
            .as_ref()
            .filter(|previous| !is_in(data_dir) && is_in(previous))
        {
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
