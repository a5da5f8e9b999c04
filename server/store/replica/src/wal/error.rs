//! WAL errors.

use std::path::{Path, PathBuf};

/// Invalid data found while reading the WAL, or rejected before writing it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The file has an unsupported format version: another version of Berth wrote it.
    #[error("{} has format version {found}, this program supports {supported}", path.display())]
    Version {
        /// Path of the file with the unsupported version.
        path: PathBuf,
        /// The file's format version.
        found: u64,
        /// The only file format version that this build can read.
        supported: u64,
    },
    /// An intact record with a type or flags that this version does not support.
    #[error("{} holds at byte {offset} a record of the unknown kind {kind}, written by a newer version", path.display())]
    Record {
        /// Path of the WAL segment file that contains the unsupported record.
        path: PathBuf,
        /// The record's byte offset.
        offset: u64,
        /// The numeric type of the unsupported record.
        kind: u32,
    },
    /// The data is corrupt.
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Corrupt {
        /// Path of the corrupt WAL file or directory.
        path: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// An entry too large to be read back.
    #[error("log entry {index} has {bytes} bytes, more than {limit}")]
    TooLarge {
        /// The log index of the oversized entry.
        index: u64,
        /// The encoded size in bytes of the oversized log entry.
        bytes: usize,
        /// The maximum entry size, in bytes.
        limit: usize,
    },
    /// The entries to append are not contiguous with the log.
    #[error("log entry {found} does not follow entry {after}")]
    Gap {
        /// The index of the last entry already in the log.
        after: u64,
        /// The index of the first entry that the caller tried to append.
        found: u64,
    },
}

/// Creates a corruption error.
pub(super) fn corruption_error(path: &Path, offset: usize, reason: &'static str) -> WalError {
    WalError::Corrupt {
        path: path.to_path_buf(),
        offset: offset as u64,
        reason,
    }
}
