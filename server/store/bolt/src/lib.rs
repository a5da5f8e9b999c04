//! Reads and writes etcd snapshots: a bbolt file with etcd's buckets, followed by its SHA-256. Also computes
//! etcd's hashes of those buckets.
//!
//! All I/O is blocking and streaming; no file is held in memory.
#![forbid(unsafe_code)]

mod error;
mod export;
mod file;
mod hash;
mod import;
mod records;
#[cfg(test)]
mod tests;

pub use error::ReadError;
pub use export::SnapshotExport;
pub use file::{MAGIC_PREFIX_BYTES, is_database};
pub use hash::{hash_all_buckets, hash_kv};
pub use import::SnapshotImport;
pub use records::{History, Lease, Role, SnapshotTables, User, UserOptions, Version};
