//! Durable storage errors.

use berth_replica::wal::WalError;
use std::io;
use std::path::{Path, PathBuf};

/// Failure to open, read or write durable storage. After a write error the process must exit: the kernel may
/// have dropped the dirty pages, so a retry could report lost data as durable.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// Another process has locked the data directory.
    #[error("data directory {} is in use by {holder}", path.display())]
    InUse {
        /// The process holding the lock, if known.
        holder: String,
        /// The data directory.
        path: PathBuf,
    },
    /// A file has an unsupported format version: another Berth version wrote it.
    #[error("{} has format version {found}, this program supports {known}", path.display())]
    Version {
        /// The file with the unsupported format version.
        path: PathBuf,
        /// The file's format version.
        found: u64,
        /// The only supported version.
        known: u64,
    },
    /// An intact record whose kind or flags this version does not support.
    #[error("{} holds at byte {offset} a record of the unknown kind {kind}, written by a newer version", path.display())]
    Record {
        /// The log segment.
        path: PathBuf,
        /// The record's byte offset.
        offset: u64,
        /// The record kind.
        kind: u32,
    },
    /// The data is corrupt.
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Corrupt {
        /// The corrupt file or directory.
        path: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// A system call failed.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The file or directory that the failed system call operated on.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// A snapshot's sled database failed.
    #[error("database {} failed", path.display())]
    Engine {
        /// The database directory.
        path: PathBuf,
        /// The sled error.
        source: sled::Error,
    },
    /// A snapshot's chunks cannot be decoded.
    #[error("snapshot {} cannot be read", path.display())]
    Snapshot {
        /// The snapshot directory.
        path: PathBuf,
        /// The decoding error.
        source: berth_store::SnapshotError,
    },
    /// The disk is full.
    #[error("not enough disk space for {}", path.display())]
    NoSpace {
        /// The path being written.
        path: PathBuf,
    },
    /// A log entry too large to be read back.
    #[error("log entry {index} has {bytes} bytes, more than {limit}")]
    TooLarge {
        /// The entry's index.
        index: u64,
        /// The entry's encoded size.
        bytes: usize,
        /// The maximum entry size.
        limit: usize,
    },
    /// The new entries are not contiguous with the log.
    #[error("log entry {found} does not follow entry {after}")]
    Gap {
        /// The log's last index.
        after: u64,
        /// The index of the first new entry.
        found: u64,
    },
    /// An earlier write failed; nothing more is written.
    #[error("the WAL is stopped after an earlier error")]
    Stopped,
}

impl From<WalError> for DiskError {
    fn from(error: WalError) -> DiskError {
        match error {
            WalError::Version {
                path,
                found,
                supported: known,
            } => DiskError::Version { path, found, known },
            WalError::Record { path, offset, kind } => DiskError::Record { path, offset, kind },
            WalError::Corrupt { path, offset, reason } => DiskError::Corrupt { path, offset, reason },
            WalError::TooLarge { index, bytes, limit } => DiskError::TooLarge { index, bytes, limit },
            WalError::Gap { after, found } => DiskError::Gap { after, found },
        }
    }
}

/// Converts an I/O error. A full disk gets its own variant because it may be temporary.
pub(super) fn io_error(path: &Path, action: &'static str) -> impl Fn(io::Error) -> DiskError {
    move |source| {
        let path = path.to_path_buf();
        if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            DiskError::NoSpace { path }
        } else {
            DiskError::Io { path, action, source }
        }
    }
}

/// Creates a corruption error.
pub(super) fn corruption_error(path: &Path, offset: usize, reason: &'static str) -> DiskError {
    DiskError::Corrupt {
        path: path.to_path_buf(),
        offset: offset as u64,
        reason,
    }
}
