//! Errors from reading an etcd snapshot.

/// Why an etcd snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// An I/O error while reading the file.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file is not a bbolt database, or was not written by etcd.
    #[error("the file is not an etcd snapshot")]
    NotEtcdSnapshot,
    /// The file has an unsupported bbolt format version.
    #[error("unsupported bbolt file version {0}, expected 2")]
    Version(u32),
    /// The file is truncated.
    #[error("the file is truncated: it has {bytes} of {expected} bytes")]
    Truncated {
        /// The actual size of the database, in bytes.
        bytes: u64,
        /// The minimum expected size of the database, in bytes.
        expected: u64,
    },
    /// The database has no trailing SHA-256.
    #[error("the file has no checksum at its end; a copy of etcd's member/snap/db needs --skip-hash-check")]
    NoChecksum,
    /// The trailing SHA-256 does not match the database.
    #[error("the file is damaged: the checksum at its end does not match")]
    Checksum,
    /// A bbolt page is corrupt.
    #[error("page {page} is damaged: {reason}")]
    Page {
        /// The id of the corrupt bbolt page.
        page: u64,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// A required bucket is missing. etcd creates all its buckets on first start.
    #[error("the file is damaged: the bucket {0} is missing")]
    MissingBucket(&'static str),
    /// Revisions are missing. A valid database has every revision after the compacted one.
    #[error("the file is damaged: changes before revision {0} are missing")]
    RevisionGap(i64),
    /// The pages are valid, but a record is not in etcd's format.
    #[error("the record \"{}\" of the bucket {bucket} is damaged", key.escape_ascii())]
    Record {
        /// The bbolt bucket that holds the corrupt record.
        bucket: &'static str,
        /// The first bytes of the corrupt record's key.
        key: Vec<u8>,
    },
}
