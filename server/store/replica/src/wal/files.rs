//! The file system operations used by the WAL, fine-grained so that a simulated disk can fail between any two.

use crate::wal::error::WalError;
use std::fmt::Debug;
use std::path::{Path, PathBuf};

/// File operations used by the WAL. Contents are durable only after [`Files::sync_data`] or
/// [`Files::sync_all`], directory entries only after [`Files::sync_dir`]. After an error the on-disk state is
/// unknown and the WAL must not be used again.
pub trait Files {
    /// An open file.
    type File: Debug;
    /// The error of a failed operation.
    type Error: From<WalError> + std::error::Error + 'static;

    /// Lists a directory, sorted by name.
    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>, Self::Error>;
    /// Reads a file; fails if it is larger than `limit` bytes.
    fn read(&self, path: &Path, limit: u64) -> Result<Vec<u8>, Self::Error>;
    /// Opens an existing file.
    fn open(&self, path: &Path) -> Result<Self::File, Self::Error>;
    /// Creates a file, truncating it if it exists.
    fn create(&self, path: &Path) -> Result<Self::File, Self::Error>;
    /// Writes at an offset.
    fn write(&self, file: &Self::File, path: &Path, bytes: &[u8], offset: u64) -> Result<(), Self::Error>;
    /// Writes a batch of records; same as [`Files::write`] except for the metrics it updates.
    fn append(&self, file: &Self::File, path: &Path, bytes: &[u8], offset: u64) -> Result<(), Self::Error>;
    /// Fills a range with zeros, extending the file if needed.
    fn write_zeros(&self, file: &Self::File, path: &Path, from: u64, to: u64) -> Result<(), Self::Error>;
    /// Syncs the contents (`fdatasync`); used for every batch.
    fn sync_data(&self, file: &Self::File, path: &Path) -> Result<(), Self::Error>;
    /// Syncs the contents and the size (`fsync`).
    fn sync_all(&self, file: &Self::File, path: &Path) -> Result<(), Self::Error>;
    /// Renames a file, replacing any existing target.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), Self::Error>;
    /// Removes a file if it exists.
    fn remove(&self, path: &Path) -> Result<(), Self::Error>;
    /// Syncs a directory's entries.
    fn sync_dir(&self, dir: &Path) -> Result<(), Self::Error>;
    /// Returns a nonzero, unpredictable salt that no earlier segment has used.
    fn generate_salt(&self) -> Result<u64, Self::Error>;
}
