//! What is wrong with a snapshot.

/// Why a snapshot of etcd cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The system cannot read the file.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// It is no file of bbolt, or one of another program.
    #[error("it is no snapshot of etcd")]
    NotEtcdSnapshot,
    /// A later bbolt made it.
    #[error("it is a bbolt file of version {0}, this program knows 2")]
    Version(u32),
    /// It ends too early.
    #[error("it is cut off: it has {bytes} of {expected} bytes")]
    Truncated {
        /// The length of the database.
        bytes: u64,
        /// The least that it should have.
        expected: u64,
    },
    /// No SHA-256 follows the database.
    #[error("it has no checksum at its end; a copy of etcd's member/snap/db needs --skip-hash-check")]
    NoChecksum,
    /// The SHA-256 is that of other bytes.
    #[error("it is damaged: the checksum at its end does not match")]
    Checksum,
    /// A page is not what bbolt writes.
    #[error("page {page} is damaged: {reason}")]
    Page {
        /// Its number.
        page: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// etcd creates all its buckets at its first start.
    #[error("it is damaged: the bucket {0} is missing")]
    MissingBucket(&'static str),
    /// Behind the compaction a database has every change.
    #[error("it is damaged: changes before revision {0} are missing")]
    RevisionGap(i64),
    /// The pages are sound, but a record in them is not what etcd writes.
    #[error("the record \"{}\" of the bucket {bucket} is damaged", key.escape_ascii())]
    Record {
        /// The name of the bucket.
        bucket: &'static str,
        /// The beginning of the record's key.
        key: Vec<u8>,
    },
}
