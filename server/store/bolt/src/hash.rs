//! The hashes of etcd's Maintenance API: CRC-32C over bucket names and records.

use std::collections::HashSet;

use crc32c::crc32c_append;

use crate::records::{History, KEY_BUCKET, Record, SnapshotTables, Version};

fn hash_record(hash: u32, (key, value): Record) -> u32 {
    crc32c_append(crc32c_append(hash, &key), &value)
}

/// The result of etcd's HashKV for `revision`, which must not be below `compacted`.
///
/// etcd hashes all versions after the compaction, plus older ones that are still current at `revision`. If no
/// key exists at `revision`, it hashes all older puts that survived the compaction.
pub fn hash_kv(history: &impl History, compacted: Option<i64>, revision: i64) -> u32 {
    let is_old = |version: &Version| compacted.is_some_and(|compacted| version.main <= compacted);
    let versions = || history.versions().take_while(|version| version.main <= revision);
    let mut replaced = HashSet::new();
    let mut keys = 0_i64;
    for version in versions() {
        if is_old(&version) {
            keys += i64::from(!version.is_tombstone);
        } else if compacted.is_some() {
            keys += i64::from(version.kv.version == 1) - i64::from(version.is_tombstone);
            replaced.insert(version.kv.key);
        }
    }
    let is_current = |version: &Version| keys == 0 || !replaced.contains(&version.kv.key);
    let counted = versions().filter(|version| !is_old(version) || !version.is_tombstone && is_current(version));
    counted
        .map(Version::into_record)
        .fold(crc32c::crc32c(KEY_BUCKET.as_bytes()), hash_record)
}

/// Hashes all buckets. The result is equal on Berth members that have applied the same Raft entries. It is
/// not comparable with etcd's hash, which also covers cluster membership and version data.
pub fn hash_all_buckets(tables: &SnapshotTables, history: &impl History) -> u32 {
    let keys = history.versions().map(Version::into_record);
    let hash = keys.fold(crc32c::crc32c(KEY_BUCKET.as_bytes()), hash_record);
    tables.buckets().into_iter().fold(hash, |hash, (name, records)| {
        records
            .into_iter()
            .fold(crc32c_append(hash, name.as_bytes()), hash_record)
    })
}
