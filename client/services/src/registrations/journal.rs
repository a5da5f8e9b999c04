//! The recent changes of the service cache, for readers that derive watch events from it.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use berth_wire::etcd::{Event, Node};

/// Changed keys and deletions that are kept, like the store's history. Older ones are dropped.
const MAX_ENTRIES: usize = 1000;

/// The store event that last changed a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastWrite {
    /// The v2 action.
    pub action: String,
    /// The key's `createdIndex`.
    pub created: u64,
    /// The key's `modifiedIndex`.
    pub modified: u64,
}

impl LastWrite {
    pub(super) fn new(action: &str, node: &Node) -> Self {
        Self {
            action: action.to_owned(),
            created: node.created_index,
            modified: node.modified_index,
        }
    }
}

/// The removal of a registration, or of a directory of them.
#[derive(Debug)]
pub struct Deletion {
    /// What was removed.
    pub key: String,
    /// How and when.
    pub written: LastWrite,
}

impl Deletion {
    pub(super) fn new(event: &Event) -> Self {
        Self {
            key: event.node.key.clone(),
            written: LastWrite::new(&event.action, &event.node),
        }
    }
}

/// Recent changes, oldest first.
#[derive(Debug, Default)]
pub struct Journal {
    pub(super) index: u64,
    epoch: u64,
    position: u64,
    keys: VecDeque<String>,
    deletions: VecDeque<Deletion>,
    complete_after: u64,
}

impl Journal {
    /// The store index that the cache has reached.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Increases whenever [`Self::index`] falls, as after a join, leave or restore.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Increases with everything that may change a lookup.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The keys that have changed since a position; `None` if any may have.
    pub fn keys_since(&self, position: u64) -> Option<impl Iterator<Item = &String>> {
        let count = usize::try_from(self.position.checked_sub(position)?).ok()?;
        Some(self.keys.range(self.keys.len().checked_sub(count)?..))
    }

    /// The deletions after [`Self::complete_after`].
    pub fn deletions(&self) -> &VecDeque<Deletion> {
        &self.deletions
    }

    /// The store index up to which deletions are unknown.
    pub fn complete_after(&self) -> u64 {
        self.complete_after
    }

    pub(super) fn touch(&mut self, key: &str) {
        self.position += 1;
        if self.keys.len() == MAX_ENTRIES {
            self.keys.pop_front();
        }
        self.keys.push_back(key.to_owned());
    }

    pub(super) fn touch_all(&mut self) {
        self.position += 1;
        self.keys.clear();
    }

    pub(super) fn record_listing(&mut self, index: u64, has_missed_deletions: bool) {
        if has_missed_deletions || index < self.index {
            self.deletions.clear();
            self.complete_after = index;
        }
        self.epoch += u64::from(index < self.index);
        self.index = index;
        self.touch_all();
    }

    pub(super) fn record_deletion(&mut self, deletion: Deletion) {
        while self.deletions.len() >= MAX_ENTRIES
            && let Some(oldest) = self.deletions.pop_front()
        {
            self.complete_after = oldest.written.modified;
        }
        self.deletions.push_back(deletion);
    }

    /// Adds all deletions of a range of indexes, if that leaves no gap.
    pub(super) fn prepend(&mut self, range: RangeInclusive<u64>, deletions: Vec<Deletion>) {
        if range.contains(&self.complete_after) {
            for deletion in deletions.into_iter().rev() {
                if deletion.written.modified <= self.complete_after {
                    self.deletions.push_front(deletion);
                }
            }
            self.complete_after = range.start().saturating_sub(1);
        }
    }
}
