//! What is one engine's at a time: its directories, and what it has on the host.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use berth_exec::{Adopted, LivingKeeper};

use crate::host::locks::{DirectoryLock, held, is_locked};
use crate::model::error::EngineError;
use crate::model::holdings::{Holdings, OtherEngine};

/// The data directory that the running containers belong to, by its path.
const OWNER: &str = "owner";

/// What the engine has on the host, for others to read.
const HOLDINGS: &str = "engine.json";

/// How long a keeper without containers may take to follow its engine.
const PARTING: Duration = Duration::from_millis(500);

/// How often it is looked at whether it has gone.
const PARTING_LOOK: Duration = Duration::from_millis(10);

/// The directory of the keeper that holds the containers of these data, which is not the one that is asked for when the last
/// engine had another run directory.
pub(crate) fn keeper_dir(asked: PathBuf, data_dir: &Path, keepers: &[LivingKeeper]) -> PathBuf {
    if keepers.iter().any(|keeper| keeper.directory() == asked) {
        return asked;
    }
    let number = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino())).ok();
    let own = number(data_dir);
    let is_ours = |keeper: &&LivingKeeper| {
        let owner = fs::read(keeper.seen(&keeper.directory().join(OWNER))).ok();
        let owner = owner.map(|path| keeper.seen(Path::new(&OsString::from_vec(path))));
        own.is_some() && owner.and_then(|owner| number(&owner)) == own
    };
    match keepers.iter().find(is_ours) {
        Some(keeper) => {
            let directory = keeper.directory().to_owned();
            tracing::warn!(asked = %asked.display(), found = %directory.display(), "the containers that run are held from another run directory: going on with that until the last of them has ended");
            directory
        }
        None => asked,
    }
}

/// Refuses what another engine has.
///
/// # Errors
/// The first such thing, with the other engine.
pub(crate) fn check(own: &Holdings, keeper_dir: &Path, keepers: &[LivingKeeper]) -> Result<(), EngineError> {
    for keeper in keepers {
        let directory = keeper.seen(keeper.directory());
        if same(&directory, keeper_dir) || keeper.has_lost(keeper_dir) {
            continue;
        }
        let holdings = holdings_of(keeper, &directory);
        let Some(shared) = own.shared_with(&holdings, keeper.shares_network()) else {
            continue;
        };
        let has_ended = !is_locked(&directory);
        if has_ended && follows(keeper) {
            continue;
        }
        return Err(EngineError::Held {
            thing: shared.thing,
            advice: shared.advice,
            by: OtherEngine {
                data_dir: holdings.data_dir,
                process: Some(holdings.process).filter(|process| *process > 0),
                has_ended,
            },
        });
    }
    Ok(())
}

/// Whether a keeper goes, as those do that hold nothing when their engine has ended.
fn follows(keeper: &LivingKeeper) -> bool {
    let end = Instant::now() + PARTING;
    while keeper.lives() {
        if Instant::now() > end {
            return false;
        }
        thread::sleep(PARTING_LOOK);
    }
    true
}

fn same(one: &Path, other: &Path) -> bool {
    let number = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    matches!((number(one), number(other)), (Ok(one), Ok(other)) if one == other)
}

/// What an engine has; of one of an earlier build only its group and its directory are known.
fn holdings_of(keeper: &LivingKeeper, directory: &Path) -> Holdings {
    let written = fs::read(directory.join(HOLDINGS)).ok();
    if let Some(holdings) = written.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        return holdings;
    }
    let owner = fs::read(directory.join(OWNER)).unwrap_or_default();
    Holdings {
        data_dir: String::from_utf8_lossy(&owner).into_owned(),
        cgroup_parent: keeper.cgroup_parent().unwrap_or_default(),
        ..Holdings::default()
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
        make_run_directories(run_dir, keeper_dir)?;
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
    /// As [`own`], and when the disk refuses.
    pub(crate) fn write(
        &self,
        data_dir: &Path,
        holdings: &Holdings,
        adopted: &[Adopted],
    ) -> Result<(), EngineError> {
        own(data_dir, self.keeper.directory(), adopted)?;
        let holdings = serde_json::to_vec(holdings).unwrap_or_default();
        *held(&self.written) = vec![
            (OWNER, data_dir.as_os_str().as_bytes().to_vec()),
            (HOLDINGS, holdings),
        ];
        self.write_files()
    }

    fn write_files(&self) -> Result<(), EngineError> {
        for (name, content) in &*held(&self.written) {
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
        make_run_directories(&self.run_dir, self.keeper.directory())?;
        let is_new = self.keeper.renew()?;
        if is_new {
            self.write_files()?;
        }
        Ok(self.data.renew()? || is_new)
    }
}

/// The socket of the API may be in the run directory, too, and its group has to reach it; what the keeper has is for root alone.
fn make_run_directories(run_dir: &Path, keeper_dir: &Path) -> Result<(), EngineError> {
    make_directory(run_dir, 0o755)?;
    if let Some(parent) = keeper_dir.parent() {
        make_directory(parent, 0o755)?;
    }
    make_directory(keeper_dir, 0o700)
}

/// Makes a directory with all above it, unless it is there.
pub(crate) fn make_directory(path: &Path, mode: u32) -> Result<(), EngineError> {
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
fn own(data_dir: &Path, keeper_dir: &Path, adopted: &[Adopted]) -> Result<(), EngineError> {
    let before = fs::read(keeper_dir.join(OWNER)).ok();
    let before = before.map(|path| PathBuf::from(OsString::from_vec(path)));
    let before = before.filter(|before| before != data_dir);
    let running = |adopted: &&Adopted| adopted.exit.is_none() && adopted.inside.is_none();
    for container in adopted.iter().filter(running) {
        let is_in = |data: &Path| data.join("containers").join(&container.id).exists();
        if let Some(path) = before.as_ref().filter(|before| !is_in(data_dir) && is_in(before)) {
            return Err(EngineError::OthersContainer {
                id: container.id.clone(),
                path: path.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
