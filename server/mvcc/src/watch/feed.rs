//! What the watches of one span share: a change is queued once, however many they are.

use super::WatchCursor;
use super::idle::IdleWatches;
use crate::history::Change;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Changes that wait for the watches of a span. With more, the slowest watches fall behind.
const MAX_QUEUED: usize = 1_000;

/// What a watch asks for when it takes changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchRequest {
    pub(super) from: i64,
    pub(super) no_puts: bool,
    pub(super) no_deletes: bool,
    pub(super) max_bytes: u64,
}

/// Whole revisions, their bytes, and the first revision that was left.
pub(super) type ChangeBatch = (Arc<[Change]>, u64, Option<i64>);

#[derive(Debug, Default)]
pub(super) struct Feed {
    /// How many are open.
    pub(super) watches: usize,
    /// The slots of those that have nothing to take.
    pub(super) idle: IdleWatches,
    /// How many watches got the last change, those of other spans included.
    pub(super) fanout: usize,
    /// How many watches read the queue, by the first revision that they have not had.
    readers: BTreeMap<i64, usize>,
    queue: VecDeque<Change>,
    /// The revision of the last readers that fell behind.
    dropped: i64,
    /// The last answer, which the next watch mostly wants too.
    cached_batch: Option<(BatchRequest, ChangeBatch)>,
}

impl Feed {
    /// A watch goes on at this revision: in the queue, unless that has dropped a part of it.
    pub(super) fn join(&mut self, from: i64) -> WatchCursor {
        if from <= self.dropped {
            return WatchCursor::Behind(from);
        }
        *self.readers.entry(from).or_default() += 1;
        WatchCursor::Queued(from)
    }

    /// A watch that joined at this revision needs the queue no more.
    pub(super) fn leave(&mut self, from: i64) {
        let Some(count) = self.readers.get_mut(&from) else {
            return;
        };
        *count -= 1;
        if *count == 0 {
            self.readers.remove(&from);
            self.trim();
        }
    }

    /// Whether the queue still has everything for a watch that joined at this revision.
    pub(super) fn serves(&self, from: i64) -> bool {
        self.readers.contains_key(&from)
    }

    pub(super) fn push(&mut self, change: &Change) {
        if self.readers.is_empty() {
            return;
        }
        self.cached_batch = None;
        self.queue.push_back(change.clone());
        while self.queue.len() > MAX_QUEUED {
            self.dropped = self.readers.pop_first().map_or(self.dropped, |(from, _)| from);
            self.trim();
        }
    }

    /// The bytes of the queued changes up to a revision.
    pub(super) fn bytes_through(&self, revision: i64) -> u64 {
        self.queue
            .range(..self.position(revision + 1))
            .map(Change::bytes)
            .sum()
    }

    /// The readers that still need this revision fall behind.
    pub(super) fn drop_through(&mut self, revision: i64) {
        self.dropped = self.dropped.max(revision);
        self.readers = self.readers.split_off(&(revision + 1));
        self.cached_batch = None;
        self.trim();
    }

    /// Changes are missing, so all readers fall behind.
    pub(super) fn drop_all_readers(&mut self) {
        self.readers.clear();
        self.trim();
    }

    /// The queue from a revision on.
    pub(super) fn since(&self, from: i64) -> impl ExactSizeIterator<Item = &Change> {
        self.queue.range(self.position(from)..)
    }

    /// What an order gets of the queue. `fill` is not called if the last order was the same.
    pub(super) fn batch(
        &mut self,
        request: BatchRequest,
        fill: impl FnOnce(&Feed) -> ChangeBatch,
    ) -> ChangeBatch {
        if let Some((_, run)) = self.cached_batch.as_ref().filter(|(last, _)| *last == request) {
            return run.clone();
        }
        let run = fill(self);
        self.cached_batch = Some((request, run.clone()));
        run
    }

    fn position(&self, revision: i64) -> usize {
        self.queue
            .partition_point(|change| change.version.mod_revision() < revision)
    }

    /// Drops what no reader needs.
    fn trim(&mut self) {
        match self.readers.first_key_value() {
            Some((first, _)) => drop(self.queue.drain(..self.position(*first))),
            None => (self.queue, self.cached_batch) = (VecDeque::new(), None),
        }
    }
}
