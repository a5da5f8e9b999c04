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
const LOCK_FILE: &str = "lock";

/// What stands for the host's network: engines that start there lock it one after the other.
const NETNS_PATH: &str = "/proc/self/ns/net";

/// Longest wait for another engine that starts. After that both go on: each sees what the other has made.
const STARTUP_LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// How often it is looked at whether the other one is done.
const STARTUP_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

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
        let mut file = lock_unpoisoned(&self.file);
        let path = self.directory.join(LOCK_FILE);
        let file_id = |found: fs::Metadata| (found.dev(), found.ino());
        let is_intact = matches!(
            (fs::metadata(path).map(file_id), file.metadata().map(file_id)),
            (Ok(found), Ok(own)) if found == own
        );
        if !is_intact {
            *file = lock(&self.directory)?;
        }
        Ok(!is_intact)
    }
}

pub(crate) fn lock_unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What is in there is replaced as a whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn lock(directory: &Path) -> Result<File, EngineError> {
    let path = directory.join(LOCK_FILE);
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
pub(crate) struct StartupLock(File);

impl StartupLock {
    pub(crate) fn acquire() -> Result<Self, EngineError> {
        let failed = |source| EngineError::Path {
            path: NETNS_PATH.into(),
            action: "locking",
            source,
        };
        let file = File::open(NETNS_PATH).map_err(failed)?;
        let deadline = Instant::now() + STARTUP_LOCK_TIMEOUT;
        while let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if error != Errno::WOULDBLOCK {
                return Err(failed(error.into()));
            }
            if Instant::now() > deadline {
                tracing::warn!("another engine of this host has been starting for long: going on beside it");
                break;
            }
            thread::sleep(STARTUP_LOCK_POLL_INTERVAL);
        }
        Ok(Self(file))
    }
}

impl Drop for StartupLock {
    fn drop(&mut self) {
        // A process that is being made has the file open for a moment, too.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Whether an engine lives that has this directory. Nobody takes it in the same moment: that is the turn of the caller.
pub(crate) fn is_locked(directory: &Path) -> bool {
    let file = File::open(directory.join(LOCK_FILE));
    file.is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_lock_is_exclusive() {
        let temp_dir = tempfile::tempdir().unwrap();
        let first = DirectoryLock::take(temp_dir.path()).unwrap();
        assert!(is_locked(temp_dir.path()));
        match DirectoryLock::take(temp_dir.path()) {
            Err(EngineError::DirectoryInUse { directory, process }) => {
                assert_eq!(directory, temp_dir.path());
                assert_eq!(process, Some(std::process::id()));
            }
            other => panic!("{other:?}"),
        }
        drop(first);
        assert!(!is_locked(temp_dir.path()));
        DirectoryLock::take(temp_dir.path()).unwrap();
    }

    #[test]
    fn deleted_lock_file_is_recreated() {
        let temp_dir = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::take(temp_dir.path()).unwrap();
        assert!(!lock.renew().unwrap());
        fs::remove_file(temp_dir.path().join(LOCK_FILE)).unwrap();
        assert!(lock.renew().unwrap());
        assert!(is_locked(temp_dir.path()) && !lock.renew().unwrap());
        // Somebody else was quicker.
        fs::remove_file(temp_dir.path().join(LOCK_FILE)).unwrap();
        let other = DirectoryLock::take(temp_dir.path()).unwrap();
        assert!(matches!(lock.renew(), Err(EngineError::DirectoryInUse { .. })));
        drop(other);
    }
}
