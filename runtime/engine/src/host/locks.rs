//! Locks between engines: on directories, and on the moment of their start.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::model::error::EngineError;

/// Where the directory that is locked is locked. The file has the number of the engine's process.
const LOCK: &str = "lock";

/// What stands for the host's network: engines that start there lock it one after the other.
const NETWORK: &str = "/proc/self/ns/net";

/// Longest wait for another engine that starts. After that both go on: each sees what the other has made.
const TURN: Duration = Duration::from_secs(20);

/// How often it is looked at whether the other one is done.
const TURN_LOOK: Duration = Duration::from_millis(10);

/// A directory that no other engine has.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    directory: PathBuf,
    file: Mutex<File>,
}

impl DirectoryLock {
    /// # Errors
    /// When another engine has it.
    pub(crate) fn take(directory: &Path) -> Result<Self, EngineError> {
        Ok(Self {
            directory: directory.to_owned(),
            file: Mutex::new(lock(directory)?),
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Locks the directory again if somebody has deleted its lock. Says whether it was so.
    pub(crate) fn renew(&self) -> Result<bool, EngineError> {
        let mut file = held(&self.file);
        let path = self.directory.join(LOCK);
        let number = |found: fs::Metadata| (found.dev(), found.ino());
        let is_there = matches!(
            (fs::metadata(path).map(number), file.metadata().map(number)),
            (Ok(found), Ok(own)) if found == own
        );
        if !is_there {
            *file = lock(&self.directory)?;
        }
        Ok(!is_there)
    }
}

pub(crate) fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What is in there is replaced as a whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn lock(directory: &Path) -> Result<File, EngineError> {
    let path = directory.join(LOCK);
    let failed = |source| EngineError::Path {
        path: path.clone(),
        action: "locking",
        source,
    };
    let mut file = File::options()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path)
        .map_err(failed)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => {
            let mut process = String::new();
            // One of an earlier build says nothing.
            drop(file.read_to_string(&mut process));
            return Err(EngineError::DirectoryInUse {
                directory: directory.to_owned(),
                process: process.trim().parse().ok(),
            });
        }
        Err(error) => return Err(failed(error.into())),
    }
    // On a full disk the lock counts all the same.
    drop(
        file.set_len(0)
            .and_then(|()| writeln!(file, "{}", std::process::id())),
    );
    Ok(file)
}

/// The turn of an engine that starts: as long as it is held, no other one looks what is free in this network.
#[derive(Debug)]
pub(crate) struct Turn(File);

impl Turn {
    pub(crate) fn wait() -> Result<Self, EngineError> {
        let failed = |source| EngineError::Path {
            path: NETWORK.into(),
            action: "locking",
            source,
        };
        let file = File::open(NETWORK).map_err(failed)?;
        let end = Instant::now() + TURN;
        while let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if error != Errno::WOULDBLOCK {
                return Err(failed(error.into()));
            }
            if Instant::now() > end {
                tracing::warn!("another engine of this host has been starting for long: going on beside it");
                break;
            }
            thread::sleep(TURN_LOOK);
        }
        Ok(Self(file))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // A process that is being made has the file open for a moment, too.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Whether an engine lives that has this directory. Nobody takes it in the same moment: that is the turn of the caller.
pub(crate) fn is_locked(directory: &Path) -> bool {
    let file = File::open(directory.join(LOCK));
    file.is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_one_engines() {
        let place = tempfile::tempdir().unwrap();
        let first = DirectoryLock::take(place.path()).unwrap();
        assert!(is_locked(place.path()));
        match DirectoryLock::take(place.path()) {
            Err(EngineError::DirectoryInUse { directory, process }) => {
                assert_eq!(directory, place.path());
                assert_eq!(process, Some(std::process::id()));
            }
            other => panic!("{other:?}"),
        }
        drop(first);
        assert!(!is_locked(place.path()));
        DirectoryLock::take(place.path()).unwrap();
    }

    #[test]
    fn a_lock_that_is_deleted_is_made_again() {
        let place = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::take(place.path()).unwrap();
        assert!(!lock.renew().unwrap());
        fs::remove_file(place.path().join(LOCK)).unwrap();
        assert!(lock.renew().unwrap());
        assert!(is_locked(place.path()) && !lock.renew().unwrap());
        // Somebody else was quicker.
        fs::remove_file(place.path().join(LOCK)).unwrap();
        let other = DirectoryLock::take(place.path()).unwrap();
        assert!(matches!(lock.renew(), Err(EngineError::DirectoryInUse { .. })));
        drop(other);
    }
}
