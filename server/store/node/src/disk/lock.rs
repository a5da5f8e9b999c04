//! Keeps two members from using one data directory.

use super::error::{DiskError, io_error};
use super::files;
use crate::holder;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::path::Path;

/// The lock on a data directory, which is free as soon as this is dropped.
#[derive(Debug)]
pub(super) struct DataDirLock(File);

impl DataDirLock {
    pub(super) fn acquire(data_dir: &Path) -> Result<Self, DiskError> {
        let path = data_dir.join("lock");
        let file = files::create(&path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(DiskError::InUse {
                holder: holder::process_with_file_open(&path).unwrap_or_else(|| "another process".to_owned()),
                path: data_dir.to_path_buf(),
            }),
            Err(error) => Err(io_error(&path, "lock")(error.into())),
        }
    }
}

impl Drop for DataDirLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process shares the descriptor until it calls exec.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::DataDirLock;

    #[test]
    fn directory_is_free_while_a_child_shares_the_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DataDirLock::acquire(dir.path()).unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        assert!(DataDirLock::acquire(dir.path()).is_err());
        drop(lock);
        DataDirLock::acquire(dir.path()).unwrap();
    }
}
