//! etcd's snapshots, written and read: a bbolt file with etcd's buckets, and its SHA-256 behind it. Also the hashes that etcd
//! takes of those buckets.
//!
//! Nothing here holds a file in memory, and all of it blocks.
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
pub use export::Export;
pub use file::{MAGIC_PREFIX_BYTES, is_database};
pub use hash::{hash, hash_kv};
pub use import::Import;
pub use records::{History, Lease, Role, Tables, User, UserOptions, Version};
