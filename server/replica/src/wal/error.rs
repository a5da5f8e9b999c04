//! WAL errors.

use std::path::{Path, PathBuf};

/// Invalid data found while reading the WAL, or rejected before writing it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// Written by another version of this program.
    #[error("{} has format version {found}, this program supports {supported}", path.display())]
    Version {
        /// Path of the file with the unsupported version.
        path: PathBuf,
        /// The file's format version.
        found: u64,
        /// The only supported version.
        supported: u64,
    },
    /// An intact record with a type or flags that this version does not support.
    #[error("{} holds at byte {offset} a record of the unknown kind {kind}, written by a newer version", path.display())]
    Record {
        /// The log segment.
        path: PathBuf,
        /// The record's byte offset.
        offset: u64,
        /// The record type.
        kind: u32,
    },
    /// The data is corrupt.
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Corrupt {
        /// The file or directory.
        path: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// An entry too large to be read back.
    #[error("log entry {index} has {bytes} bytes, more than {limit}")]
    TooLarge {
        /// The entry's index.
        index: u64,
        /// The entry's encoded size.
        bytes: usize,
        /// The maximum entry size, in bytes.
        limit: usize,
    },
    /// The entries to append are not contiguous with the log.
    #[error("log entry {found} does not follow entry {after}")]
    Gap {
        /// The last entry of the log.
        after: u64,
        /// The index of the first entry to append.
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
