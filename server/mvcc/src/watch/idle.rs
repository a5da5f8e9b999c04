//! The watches of a span that have nothing to take. A change visits only those that want it.

use super::Interest;
use crate::version::Version;
use std::collections::BTreeSet;

/// `no_puts` and `no_deletes`, the first revision, and the slot.
type Entry = ([bool; 2], i64, usize);

const UNFILTERED: [bool; 2] = [false; 2];

#[derive(Debug, Default)]
pub(super) struct Idle(BTreeSet<Entry>);

fn entry(interest: &Interest, slot: usize) -> Entry {
    ([interest.no_puts, interest.no_deletes], interest.start, slot)
}

impl Idle {
    pub(super) fn insert(&mut self, interest: &Interest, slot: usize) {
        self.0.insert(entry(interest, slot));
    }

    pub(super) fn remove(&mut self, interest: &Interest, slot: usize) {
        self.0.remove(&entry(interest, slot));
    }

    pub(super) fn take_all(&mut self) -> Vec<usize> {
        std::mem::take(&mut self.0)
            .into_iter()
            .map(|(.., slot)| slot)
            .collect()
    }

    /// Takes those that want this version.
    pub(super) fn take(&mut self, version: &Version) -> Vec<usize> {
        let wanting = |filters| (filters, i64::MIN, 0)..=(filters, version.modified(), usize::MAX);
        if self
            .0
            .last()
            .is_none_or(|last| wanting(UNFILTERED).contains(last))
        {
            return self.take_all();
        }
        let filters = [UNFILTERED, [version.is_tombstone(), !version.is_tombstone()]];
        let found: Vec<Entry> = filters
            .into_iter()
            .flat_map(|filters| self.0.range(wanting(filters)))
            .copied()
            .collect();
        found
            .iter()
            .filter_map(|entry| self.0.take(entry))
            .map(|(.., slot)| slot)
            .collect()
    }
}
