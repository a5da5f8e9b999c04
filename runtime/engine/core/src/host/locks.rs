//! Locks between engines on one host: directory locks and the startup lock.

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

/// Name of a directory's lock file, which contains the engine's PID.
const LOCK_FILE: &str = "lock";

/// Engines lock their network namespace file to serialize startup.
const NETNS_PATH: &str = "/proc/self/ns/net";

/// How long to wait for another engine to finish starting. After that this engine starts anyway, and sees
/// only the host resources that the other has created so far.
const STARTUP_LOCK_TIMEOUT: Duration = Duration::from_secs(20);

const STARTUP_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An exclusive lock on a directory.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    directory: PathBuf,
    file: Mutex<File>,
}

impl DirectoryLock {
    /// # Errors
    /// Fails if another engine holds the lock.
    pub(crate) fn take(directory: &Path) -> Result<Self, EngineError> {
        Ok(Self {
            directory: directory.to_owned(),
            file: Mutex::new(lock(directory)?),
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Retakes the lock if the lock file was deleted, and returns whether it was.
    pub(crate) fn relock_if_deleted(&self) -> Result<bool, EngineError> {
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
    // Poisoning is harmless: the value is only replaced whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes a directory's lock without waiting, and writes this process's PID into the lock file.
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
            let mut holder = String::new();
            // Read the lock holder's PID for the error message. It may not have written that yet.
            drop(file.read_to_string(&mut holder));
            return Err(EngineError::DirectoryInUse {
                directory: directory.to_owned(),
                process: holder.trim().parse().ok(),
            });
        }
        Err(error) => return Err(failed(error.into())),
    }

    // Ignore errors writing the PID, such as a full disk: the lock works without it.
    drop(file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())));
    Ok(file)
}

/// Serializes engine startup within a network namespace, so that two engines do not claim the same free resources.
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
                tracing::warn!("timed out waiting for another engine on this host to start; continuing");
                break;
            }
            thread::sleep(STARTUP_LOCK_POLL_INTERVAL);
        }
        Ok(Self(file))
    }
}

impl Drop for StartupLock {
    fn drop(&mut self) {
        // Unlock explicitly: a forked child may briefly share the descriptor.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Whether a live engine holds this directory. The caller holds the startup lock, so no engine can take it
/// concurrently.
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
        assert!(!lock.relock_if_deleted().unwrap());
        fs::remove_file(temp_dir.path().join(LOCK_FILE)).unwrap();
        assert!(lock.relock_if_deleted().unwrap());
        assert!(is_locked(temp_dir.path()) && !lock.relock_if_deleted().unwrap());
        // Relocking must fail if another engine took the lock after the file was deleted.
        fs::remove_file(temp_dir.path().join(LOCK_FILE)).unwrap();
        let other = DirectoryLock::take(temp_dir.path()).unwrap();
        assert!(matches!(
            lock.relock_if_deleted(),
            Err(EngineError::DirectoryInUse { .. })
        ));
        drop(other);
    }
}
