//! The v3 keyspace state, and the two primitives behind all writes: starting a revision and recording a key version.

use crate::builder::MAX_REVISION;
use crate::history::{Change, History};
use crate::lease::Leases;
use crate::span::{LiveKeys, Span};
use crate::twin::Twin;
use crate::version::{Version, mix_into_hash};
use berth_etcd3::Error;
use std::fmt;

/// The revision of a new store, before any write.
pub(crate) const FIRST_REVISION: i64 = 1;

/// Estimated bytes that a key version needs in memory beyond its size in a snapshot.
const MEMORY_OVERHEAD_BYTES: u64 = 175;

/// Keys, their history and leases at one Raft log position. Cloning is cheap.
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) live: Twin<LiveKeys>,
    pub(crate) history: History,
    pub(crate) leases: Leases,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) counts: WriteCounts,
    live_bytes: u64,
    /// An order-independent checksum of the current keys: the sum of the hashes of their newest versions.
    live_digest: u64,
}

/// Write counters since this member last loaded a snapshot. Used only for metrics; they may differ between members.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCounts {
    /// Number of keys written.
    pub puts: u64,
    /// Number of delete operations.
    pub deletes: u64,
    /// Number of transactions, including standalone puts and deletes.
    pub txns: u64,
    /// Number of leases that expired.
    pub expired_leases: u64,
}

/// An iterator over the key versions of a keyspace; see [`Keyspace::stored_versions`].
pub struct KeyVersionIter(Box<dyn Iterator<Item = Version> + Send + Sync>);

impl Iterator for KeyVersionIter {
    type Item = Version;

    fn next(&mut self) -> Option<Version> {
        self.0.next()
    }
}

impl fmt::Debug for KeyVersionIter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Versions")
    }
}

impl Default for Keyspace {
    fn default() -> Keyspace {
        Keyspace {
            live: Twin::default(),
            history: History::default(),
            leases: Leases::default(),
            revision: FIRST_REVISION,
            compacted: 0,
            counts: WriteCounts::default(),
            live_bytes: 0,
            live_digest: 0,
        }
    }
}

impl Keyspace {
    /// The limit of [`Keyspace::bumped`]. It leaves half of the revisions that a snapshot may have for later writes.
    pub const MAX_BUMPED_REVISION: i64 = MAX_REVISION / 2;

    /// Splits the history into small chunks, so that the caller can free it incrementally.
    pub fn into_chunks(self) -> impl Iterator<Item = impl Sized> {
        self.history.into_chunks()
    }

    /// The number of changes in the history.
    pub fn history_len(&self) -> usize {
        self.history.len()
    }

    /// The revision of the last change.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The oldest revision that can be read and watched; 0 before the first compaction.
    pub fn compacted_revision(&self) -> i64 {
        self.compacted
    }

    /// Whether the keyspace is still in its initial state.
    pub fn is_in_initial_state(&self) -> bool {
        self.revision == FIRST_REVISION && self.compacted == 0 && self.grant_count() == 0
    }

    /// The number of keys at the current revision.
    pub fn key_count(&self) -> usize {
        self.live.len()
    }

    /// The newest version of a key.
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        self.live.get(key)
    }

    /// The newest versions of the keys in a span, in key order.
    pub fn versions_in_span<'a>(&'a self, span: Span<'a>) -> impl Iterator<Item = &'a Version> {
        span.versions_in(&self.live)
    }

    /// The uncompacted changes at or after a revision.
    pub fn changes_since(&self, revision: i64) -> impl Iterator<Item = &Change> {
        self.history.changes_since(revision)
    }

    /// The bytes counted towards the quota: approximately the memory used by keys, history and leases.
    pub fn bytes(&self) -> u64 {
        self.live_bytes + self.history.bytes() + self.leases.bytes()
    }

    /// The approximate size of the keyspace in a snapshot, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        let versions = self.live.len().max(self.history.len()) as u64;
        self.bytes().saturating_sub(versions * MEMORY_OVERHEAD_BYTES)
    }

    /// The part of [`Keyspace::bytes`] that a compaction at the newest revision would free.
    pub fn history_bytes(&self) -> u64 {
        self.history.bytes()
    }

    /// Counters of writes.
    pub fn write_counts(&self) -> WriteCounts {
        self.counts
    }

    /// A state hash: equal for equal states, and almost certainly different if keys, leases or history length differ.
    pub fn digest(&self) -> u64 {
        let revisions = [self.revision, self.compacted].map(i64::cast_unsigned);
        let sizes = [self.history.len() as u64, self.bytes(), self.leases.digest()];
        revisions.into_iter().chain(sizes).fold(self.live_digest, mix_into_hash)
    }

    /// Iterates over the key versions from which a [`crate::Builder`] can rebuild this keyspace: first those
    /// older than the compacted revision, in key order, then the change history. Costs about as much as a
    /// full scan.
    pub fn stored_versions(&self) -> KeyVersionIter {
        let compacted = self.compacted;
        let base = match compacted {
            0 => LiveKeys::default(),
            _ => self.history.rewind(compacted, &self.live, Span::new(b"", b"\0")),
        };
        let base = base.cloned_entries();
        let history = self.history.all_changes().map(|change| change.version);
        KeyVersionIter(Box::new(
            base.filter(move |version| version.mod_revision() < compacted)
                .chain(history),
        ))
    }

    /// All stored versions in revision order, as etcd stores them.
    pub fn versions(&self) -> impl Iterator<Item = Version> + use<> {
        let mut stored = self.stored_versions().peekable();
        let is_old = |version: &Version| version.mod_revision() < self.compacted;
        let mut old: Vec<Version> = std::iter::from_fn(|| stored.next_if(is_old)).collect();
        old.sort_unstable_by_key(|version| (version.mod_revision(), version.sub_revision()));
        old.into_iter().chain(stored)
    }

    /// Discards the history before a revision.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        self.compacted = revision;
        self.history.compact(revision);
        self.live.catch_up(drop);
        Ok(())
    }

    /// A copy that is `amount` revisions ahead and compacted there; `None` above [`Self::MAX_BUMPED_REVISION`].
    pub fn bumped(&self, amount: u64) -> Option<Keyspace> {
        let revision = self.revision.checked_add_unsigned(amount)?;
        (revision <= Self::MAX_BUMPED_REVISION).then(|| {
            let mut bumped = self.clone();
            (bumped.revision, bumped.compacted) = (revision, revision);
            bumped.history.compact(revision);
            bumped
        })
    }

    /// Makes a version the current one for its key, and returns the previous one. Does not update the history.
    pub(crate) fn set_current_version(&mut self, version: &Version) -> Option<Version> {
        if !version.is_tombstone() {
            self.live_bytes += version.bytes();
            self.live_digest = self.live_digest.wrapping_add(version.digest());
        }
        let previous = self.live.edit(version.clone());
        if let Some(previous) = &previous {
            self.live_bytes -= previous.bytes();
            self.live_digest = self.live_digest.wrapping_sub(previous.digest());
        }
        previous
    }

    /// Records a new key version in the current keys, the leases and the history. Returns the key's previous version.
    pub(crate) fn record_version(&mut self, version: Version) -> Option<Version> {
        let previous = self.set_current_version(&version);
        self.leases
            .reattach_key(&version, previous.as_ref().map_or(0, Version::lease));
        self.revision = version.mod_revision();
        self.history.push(Change {
            version,
            previous: previous.clone(),
        });
        previous
    }

    /// Runs writes that share one revision; there is no new revision if they change nothing.
    pub(crate) fn write_txn<T>(&mut self, write: impl FnOnce(&mut Keyspace, &mut PendingRevision) -> T) -> T {
        let mut step = PendingRevision {
            revision: self.revision + 1,
            changes: 0,
        };
        let written = write(self, &mut step);
        self.history.finish_revision(self.revision, &self.live);
        written
    }
}

/// The revision that is being written.
pub(crate) struct PendingRevision {
    pub(crate) revision: i64,
    changes: u32,
}

impl PendingRevision {
    /// Allocates the sub revision of the next change.
    pub(crate) fn next_sub_revision(&mut self) -> u32 {
        self.changes += 1;
        self.changes - 1
    }
}

impl fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyspace")
            .field("revision", &self.revision)
            .field("compacted", &self.compacted)
            .field("keys", &self.live.len())
            .finish_non_exhaustive()
    }
}
