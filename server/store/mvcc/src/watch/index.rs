//! Finds the watch queues (feeds) whose key range contains a key: single keys and prefixes by lookup, other
//! ranges by a linear scan.

use super::WatchSpec;
use crate::span::Span;
use berth_etcd3::Bytes;
use berth_etcd3::kv::prefix_end;
use std::collections::BTreeMap;

/// Maps each watched key range to the ID of its feed (shared change queue).
#[derive(Debug, Default)]
pub(super) struct FeedIndex {
    keys: BTreeMap<Bytes, usize>,
    /// Prefixes grouped by length: a key needs one lookup per distinct length.
    prefixes: BTreeMap<usize, BTreeMap<Bytes, usize>>,
    ranges: BTreeMap<(Bytes, Bytes), usize>,
}

impl FeedIndex {
    /// Returns the ID of a key range's feed (shared change queue), calling `new` to create the feed if needed.
    pub(super) fn add(&mut self, WatchSpec { key, end, .. }: &WatchSpec, new: impl FnOnce() -> usize) -> usize {
        if end.is_empty() {
            *self.keys.entry(key.clone()).or_insert_with(new)
        } else if prefix_end(key) == *end {
            let prefixes = self.prefixes.entry(key.len()).or_default();
            *prefixes.entry(key.clone()).or_insert_with(new)
        } else {
            *self.ranges.entry((key.clone(), end.clone())).or_insert_with(new)
        }
    }

    /// The cost of one [`FeedIndex::find`] call, as the number of range comparisons and prefix lookups.
    pub(super) fn lookup_cost(&self) -> usize {
        self.ranges.len() + self.prefixes.len()
    }

    /// The number of watched key ranges that are neither a single key nor a prefix, and so require a linear scan.
    pub(super) fn range_count(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn remove(&mut self, WatchSpec { key, end, .. }: &WatchSpec) {
        if end.is_empty() {
            self.keys.remove(key);
        } else if prefix_end(key) != *end {
            self.ranges.remove(&(key.clone(), end.clone()));
        } else if let Some(prefixes) = self.prefixes.get_mut(&key.len()) {
            prefixes.remove(key);
            if prefixes.is_empty() {
                self.prefixes.remove(&key.len());
            }
        }
    }

    pub(super) fn find<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
        let lengths = self.prefixes.range(..=key.len());
        let prefixes = lengths.filter_map(|(length, prefixes)| prefixes.get(&key[..*length]));
        let ranges = self.ranges.iter();
        let ranges = ranges.filter_map(|((first, end), feed)| Span::new(first, end).contains(key).then_some(feed));
        self.keys.get(key).into_iter().chain(prefixes).chain(ranges).copied()
    }
}
