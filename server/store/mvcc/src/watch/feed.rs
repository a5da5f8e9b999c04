//! A feed is the queue of changes shared by all watches of one key range, so that each change is queued only once.

use super::WatchCursor;
use super::idle::IdleWatches;
use crate::history::Change;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Maximum changes queued per watched key range. Beyond that, the slowest watches fall back to scanning the history.
const MAX_QUEUED_CHANGES: usize = 1_000;

/// The parameters of a watch's request for a batch of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchRequest {
    pub(super) from: i64,
    pub(super) no_puts: bool,
    pub(super) no_deletes: bool,
    pub(super) max_bytes: u64,
}

/// A batch for one watch: the changes (never a partial revision), their size in bytes, and the first revision
/// not included.
pub(super) type ChangeBatch = (Arc<[Change]>, u64, Option<i64>);

#[derive(Debug, Default)]
pub(super) struct KeyRangeFeed {
    /// The number of open watches on this key range.
    pub(super) watches: usize,
    /// The watches on this key range that have no pending changes.
    pub(super) idle: IdleWatches,
    /// How many watches received this key range's most recent change, including watches on other ranges that
    /// contain the changed key.
    pub(super) fanout: usize,
    /// The number of watches reading the queue, by the next revision they need.
    readers: BTreeMap<i64, usize>,
    queue: VecDeque<Change>,
    /// The latest revision evicted from the queue. Watches that still need it must scan the history.
    dropped: i64,
    /// The last batch of changes returned, cached because the next watch on this key range usually requests
    /// the same one.
    cached_batch: Option<(BatchRequest, ChangeBatch)>,
}

impl KeyRangeFeed {
    /// Registers a watch that reads the change queue from revision `from`. If the queue has dropped part of
    /// that revision, the watch must scan the history instead.
    pub(super) fn add_reader(&mut self, from: i64) -> WatchCursor {
        if from <= self.dropped {
            return WatchCursor::Behind(from);
        }
        *self.readers.entry(from).or_default() += 1;
        WatchCursor::Queued(from)
    }

    /// Unregisters a watch that was reading the change queue from revision `from`.
    pub(super) fn remove_reader(&mut self, from: i64) {
        let Some(count) = self.readers.get_mut(&from) else {
            return;
        };
        *count -= 1;
        if *count == 0 {
            self.readers.remove(&from);
            self.trim();
        }
    }

    /// Whether the queue still holds all changes for a watch that registered to read from revision `from`.
    pub(super) fn can_serve_from(&self, from: i64) -> bool {
        self.readers.contains_key(&from)
    }

    pub(super) fn push(&mut self, change: &Change) {
        if self.readers.is_empty() {
            return;
        }
        self.cached_batch = None;
        self.queue.push_back(change.clone());
        while self.queue.len() > MAX_QUEUED_CHANGES {
            self.dropped = self.readers.pop_first().map_or(self.dropped, |(from, _)| from);
            self.trim();
        }
    }

    /// The bytes of the queued changes up to a revision.
    pub(super) fn bytes_through_revision(&self, revision: i64) -> u64 {
        self.queue
            .range(..self.queue_index_of_revision(revision + 1))
            .map(Change::bytes)
            .sum()
    }

    /// Drops queued changes up to `revision`. Watches that still need them are unregistered and must scan the
    /// history instead.
    pub(super) fn drop_through_revision(&mut self, revision: i64) {
        self.dropped = self.dropped.max(revision);
        self.readers = self.readers.split_off(&(revision + 1));
        self.cached_batch = None;
        self.trim();
    }

    /// Unregisters all watches that read the queue. Called when some changes bypass the queue, leaving it incomplete.
    pub(super) fn drop_all_readers(&mut self) {
        self.readers.clear();
        self.trim();
    }

    /// The queued changes at or after a revision.
    pub(super) fn changes_since(&self, from: i64) -> impl ExactSizeIterator<Item = &Change> {
        self.queue.range(self.queue_index_of_revision(from)..)
    }

    /// Returns the cached batch of changes if the request equals the previous one; otherwise calls `fill` to build it.
    pub(super) fn get_or_build_batch(
        &mut self,
        request: BatchRequest,
        fill: impl FnOnce(&KeyRangeFeed) -> ChangeBatch,
    ) -> ChangeBatch {
        if let Some((_, run)) = self.cached_batch.as_ref().filter(|(last, _)| *last == request) {
            return run.clone();
        }
        let run = fill(self);
        self.cached_batch = Some((request, run.clone()));
        run
    }

    fn queue_index_of_revision(&self, revision: i64) -> usize {
        self.queue
            .partition_point(|change| change.version.mod_revision() < revision)
    }

    /// Drops the queued changes that every watch on this key range has already read.
    fn trim(&mut self) {
        match self.readers.first_key_value() {
            Some((first, _)) => drop(self.queue.drain(..self.queue_index_of_revision(*first))),
            None => (self.queue, self.cached_batch) = (VecDeque::new(), None),
        }
    }
}
