//! The idle watches of a key range, indexed by event filter and start revision so that a change finds its
//! matching watches without a full scan.

use super::WatchSpec;
use crate::version::Version;
use std::collections::BTreeSet;

/// Sort key of an idle watch: its `[no_puts, no_deletes]` filters, its start revision, and its index in the
/// watch table.
type IdleWatchKey = ([bool; 2], i64, usize);

const NO_EVENT_FILTERS: [bool; 2] = [false; 2];

#[derive(Debug, Default)]
pub(super) struct IdleWatches(BTreeSet<IdleWatchKey>);

fn idle_watch_key(spec: &WatchSpec, slot: usize) -> IdleWatchKey {
    ([spec.no_puts, spec.no_deletes], spec.start, slot)
}

impl IdleWatches {
    pub(super) fn insert(&mut self, spec: &WatchSpec, slot: usize) {
        self.0.insert(idle_watch_key(spec, slot));
    }

    pub(super) fn remove(&mut self, spec: &WatchSpec, slot: usize) {
        self.0.remove(&idle_watch_key(spec, slot));
    }

    pub(super) fn take_all(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.0).into_iter().map(|(.., slot)| slot).collect()
    }

    /// Removes and returns the idle watches whose filters and start revision match this put or delete.
    pub(super) fn take_matching(&mut self, version: &Version) -> Vec<usize> {
        let matching_range = |filters| (filters, i64::MIN, 0)..=(filters, version.mod_revision(), usize::MAX);
        if self
            .0
            .last()
            .is_none_or(|last| matching_range(NO_EVENT_FILTERS).contains(last))
        {
            return self.take_all();
        }
        let filters = [NO_EVENT_FILTERS, [version.is_tombstone(), !version.is_tombstone()]];
        let entries: Vec<IdleWatchKey> = filters
            .into_iter()
            .flat_map(|filters| self.0.range(matching_range(filters)))
            .copied()
            .collect();
        entries
            .iter()
            .filter_map(|entry| self.0.take(entry))
            .map(|(.., slot)| slot)
            .collect()
    }
}
