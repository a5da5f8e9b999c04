//! The log of all changes since the last compaction, used to reconstruct the keys at any revision in that range.

use crate::span::{LiveKeys, Span};
use crate::version::Version;
use berth_etcd3::watch::{Event, EventType};
use imbl::Vector;

/// Minimum number of changes between checkpoints (in-memory snapshots of the keys). The interval grows to the
/// number of keys, so rolling back from a checkpoint costs no more than a full scan.
const MIN_CHECKPOINT_INTERVAL: usize = if cfg!(debug_assertions) { 64 } else { 4_096 };

/// The number of history entries freed at a time when the history is dropped incrementally.
const CHANGES_PER_CHUNK: usize = 1_024;

/// A change to one key in one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key's new version; a tombstone if it was deleted.
    pub version: Version,
    /// The key's previous version; `None` if it did not exist or was compacted.
    pub previous: Option<Version>,
}

impl Change {
    /// Converts the change to a watch event.
    pub fn event(&self, with_previous: bool) -> Event {
        let kind = if self.version.is_tombstone() {
            EventType::Delete
        } else {
            EventType::Put
        };
        Event {
            kind: kind as i32,
            kv: Some(self.version.to_key_value()),
            prev_kv: self
                .previous
                .as_ref()
                .filter(|_| with_previous)
                .map(Version::to_key_value),
        }
    }

    /// The bytes that the key's new and previous versions together count towards the storage quota.
    pub(crate) fn bytes(&self) -> u64 {
        self.version.bytes() + self.previous.as_ref().map_or(0, Version::bytes)
    }

    /// The bytes that compacting this change would free: the key's previous version, and the tombstone if it
    /// is a delete.
    fn retained_bytes(&self) -> u64 {
        let tombstone = Some(&self.version).filter(|version| version.is_tombstone());
        self.previous.iter().chain(tombstone).map(Version::bytes).sum()
    }
}

#[derive(Clone, Debug)]
struct HistoryEntry {
    change: Change,
    /// The sum of `retained_bytes` over all changes up to and including this one, so that compaction can
    /// compute the bytes it frees without a scan.
    total_retained: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    slots: Vector<HistoryEntry>,
    /// Snapshots of the live keys at selected revisions, oldest first.
    checkpoints: Vector<(i64, LiveKeys)>,
    since_checkpoint: usize,
    total_retained: u64,
    /// Total history bytes that compactions have freed, on the same scale as each entry's `total_retained`.
    freed: u64,
}

impl History {
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Bytes that a compaction at the newest revision would free.
    pub(crate) fn bytes(&self) -> u64 {
        self.total_retained - self.freed
    }

    fn retained_bytes_through(&self, revision: i64) -> u64 {
        let last = self.first_index_at_revision(revision.saturating_add(1)).checked_sub(1);
        last.map_or(self.freed, |last| self.slots[last].total_retained.max(self.freed))
    }

    pub(crate) fn push(&mut self, change: Change) {
        self.total_retained += change.retained_bytes();
        self.since_checkpoint += 1;
        self.slots.push_back(HistoryEntry {
            change,
            total_retained: self.total_retained,
        });
    }

    /// Ends a revision. If enough changes have accumulated, saves a snapshot of the current keys as a
    /// checkpoint for historical reads.
    pub(crate) fn finish_revision(&mut self, revision: i64, live: &LiveKeys) {
        if self.since_checkpoint >= live.len().max(MIN_CHECKPOINT_INTERVAL) {
            self.since_checkpoint = 0;
            self.checkpoints.push_back((revision, live.clone()));
        }
    }

    /// The position of the first change at or after a revision.
    pub(crate) fn first_index_at_revision(&self, revision: i64) -> usize {
        partition_point(&self.slots, |slot| slot.change.version.mod_revision() < revision)
    }

    /// The revision of the change at index `position` in the history.
    pub(crate) fn revision_at(&self, position: usize) -> Option<i64> {
        self.slots.get(position).map(|slot| slot.change.version.mod_revision())
    }

    /// The changes at or after a revision.
    pub(crate) fn changes_since(&self, revision: i64) -> impl Iterator<Item = &Change> {
        (self.first_index_at_revision(revision)..self.slots.len()).map(|position| &self.slots[position].change)
    }

    /// An owned iterator over all changes, which does not borrow the history.
    pub(crate) fn all_changes(&self) -> impl Iterator<Item = Change> + use<> {
        self.slots.clone().into_iter().map(|slot| slot.change)
    }

    /// Finds where to start reconstructing the keys at `revision`: the nearest checkpoint at or after it (or
    /// else the current keys), and the range of history entries to undo from there.
    fn rewind_start<'a>(&'a self, revision: i64, live: &'a LiveKeys) -> (&'a LiveKeys, std::ops::Range<usize>) {
        let first = self.first_index_at_revision(revision.saturating_add(1));
        match self
            .checkpoints
            .get(partition_point(&self.checkpoints, |(at, _)| *at < revision))
        {
            Some((at, checkpoint)) => (checkpoint, first..self.first_index_at_revision(at + 1)),
            None => (live, first..self.slots.len()),
        }
    }

    /// The number of changes that a historical read must examine.
    pub(crate) fn rewind_distance(&self, revision: i64, live: &LiveKeys) -> usize {
        self.rewind_start(revision, live).1.len()
    }

    /// Reconstructs the keys at an uncompacted revision. The result is accurate only within `span`.
    pub(crate) fn rewind(&self, revision: i64, live: &LiveKeys, span: Span<'_>) -> LiveKeys {
        let (later, between) = self.rewind_start(revision, live);
        let mut keys = later.clone();
        let mut slots = self.slots.focus();
        for position in between.rev() {
            let Change { version, previous } = &slots.index(position).change;
            if span.contains(version.key()) {
                match previous {
                    Some(previous) => keys.insert(previous.clone()),
                    None => keys.remove(version.key()),
                };
            }
        }
        keys
    }

    /// Splits the history, which owns all superseded key versions, into chunks that the caller can drop one
    /// at a time. Its checkpoints are dropped immediately.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = impl Sized> {
        let mut slots = self.slots;
        std::iter::from_fn(move || {
            (!slots.is_empty()).then(|| slots.split_off(slots.len().saturating_sub(CHANGES_PER_CHUNK)))
        })
    }

    /// Discards the history before `revision`. Changes at `revision` are kept for watches that start there,
    /// but lose their previous values (`prev_kv`).
    pub(crate) fn compact(&mut self, revision: i64) {
        self.freed = self.retained_bytes_through(revision);
        self.slots = self.slots.skip(self.first_index_at_revision(revision));
        for position in 0..self.first_index_at_revision(revision + 1) {
            self.slots[position].change.previous = None;
        }
        self.checkpoints = self
            .checkpoints
            .skip(partition_point(&self.checkpoints, |(at, _)| *at < revision));
    }
}

/// The index of the first item for which `is_before` is false.
fn partition_point<T: Clone>(items: &Vector<T>, is_before: impl Fn(&T) -> bool) -> usize {
    let (mut low, mut high) = (0, items.len());
    while low < high {
        let middle = low.midpoint(high);
        if is_before(&items[middle]) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}
