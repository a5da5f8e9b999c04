//! A state from its stored parts: from a snapshot of Berth, or from a database of etcd.

use crate::history::Change;
use crate::keyspace::{FIRST_REVISION, Keyspace};
use crate::lease::MAX_LEASE_SECONDS;
use crate::version::{Version, VersionFields};
use berth_etcd3::kv::KeyValue;

/// No store gets so far; a larger revision is damage, and sums with it could overflow.
const MAX_REVISION: i64 = i64::MAX >> 1;

/// A part that no state can contain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKeyspace {
    /// The revision is below the first or below the compacted one, or it is absurd.
    #[error("the revisions of the v3 keys contradict each other")]
    Revisions,
    /// A lease has the id 0, an impossible time to live, or the id of another.
    #[error("the lease {0:x} is not valid")]
    Lease(i64),
    /// A version has impossible numbers, or stands before one that it follows.
    #[error("a key of revision {0} is not valid, or is out of order")]
    Version(i64),
}

/// Takes the parts of a state and checks them.
#[derive(Debug)]
pub struct Builder {
    keyspace: Keyspace,
    /// The revision and order of the last version that went into the history.
    last: Option<(i64, u32)>,
}

impl Builder {
    /// For a state at `revision` whose history begins at `compacted` (0: at the beginning), after so many grants of leases.
    pub fn new(revision: i64, compacted: i64, grants: u64) -> Result<Builder, InvalidKeyspace> {
        let is_valid =
            (FIRST_REVISION..=MAX_REVISION).contains(&revision) && (0..=revision).contains(&compacted);
        if !is_valid || grants > MAX_REVISION.cast_unsigned() {
            return Err(InvalidKeyspace::Revisions);
        }
        let mut keyspace = Keyspace::default();
        (keyspace.revision, keyspace.compacted) = (revision, compacted);
        keyspace.leases.grants = grants;
        Ok(Builder { keyspace, last: None })
    }

    /// Adds a lease. Without a serial it gets the next one.
    pub fn lease(&mut self, id: i64, ttl: i64, serial: Option<u64>) -> Result<(), InvalidKeyspace> {
        let leases = &mut self.keyspace.leases;
        let is_valid = id != 0 && (1..=MAX_LEASE_SECONDS).contains(&ttl) && serial <= Some(leases.grants);
        let is_added = is_valid && leases.add(id, ttl, serial.unwrap_or(leases.grants + 1));
        is_added.then_some(()).ok_or(InvalidKeyspace::Lease(id))
    }

    /// Adds a version, which is a tombstone if its `version` is 0; `order` is its place within its revision. Those from before
    /// the compaction come first, the others follow in the order of their revisions.
    pub fn version(&mut self, stored: &KeyValue, order: u32) -> Result<(), InvalidKeyspace> {
        let keyspace = &mut self.keyspace;
        let modified = stored.mod_revision;
        let is_old = modified < keyspace.compacted;
        let is_in_order = self.last.is_none_or(|last| !is_old && last < (modified, order));
        let is_in_range = (1..=keyspace.revision).contains(&modified)
            && (0..=modified).contains(&stored.create_revision)
            && (0..=MAX_REVISION).contains(&stored.version);
        if !is_in_order || !is_in_range {
            return Err(InvalidKeyspace::Version(modified));
        }
        let existing = keyspace.get(&stored.key);
        let key = existing.map_or_else(|| stored.key[..].into(), Version::shared_key);
        let version = match stored.version {
            0 => Version::tombstone(key, modified, order),
            number => {
                let fields = VersionFields {
                    key,
                    created: stored.create_revision,
                    modified,
                    number,
                    lease: stored.lease,
                    sub_revision: order,
                };
                match existing.filter(|existing| existing.value() == stored.value) {
                    Some(existing) => existing.with_same_value(fields),
                    None => Version::new(fields, &stored.value),
                }
            }
        };
        if let Some((last, _)) = self.last.filter(|(last, _)| *last < modified) {
            keyspace.history.finish_revision(last, &keyspace.live);
        }
        let previous = keyspace.set_live(&version);
        if !is_old {
            self.last = Some((modified, order));
            keyspace.history.push(Change { version, previous });
        }
        Ok(())
    }

    /// The state. A key whose lease is missing lives on, as it does in etcd: it gets one that never ends.
    pub fn finish(self) -> Keyspace {
        let mut keyspace = self.keyspace;
        keyspace.history.compact(keyspace.compacted);
        for version in keyspace.live.values().filter(|version| version.lease() != 0) {
            let serial = keyspace.leases.grants + 1;
            keyspace.leases.add(version.lease(), MAX_LEASE_SECONDS, serial);
            keyspace.leases.reattach_key(version, 0);
        }
        keyspace
    }
}
