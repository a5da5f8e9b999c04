//! Which feeds a key concerns: single keys and prefixes by look-up, other ranges by a scan.

use super::WatchSpec;
use crate::span::Span;
use berth_etcd3::Bytes;
use berth_etcd3::kv::prefix_end;
use std::collections::BTreeMap;

/// The number of the feed of each span.
#[derive(Debug, Default)]
pub(super) struct FeedIndex {
    keys: BTreeMap<Bytes, usize>,
    /// By their length: a key is looked up once for each length that there is.
    prefixes: BTreeMap<usize, BTreeMap<Bytes, usize>>,
    ranges: BTreeMap<(Bytes, Bytes), usize>,
}

impl FeedIndex {
    /// The feed of a span; `new` makes one if it has none.
    pub(super) fn add(
        &mut self,
        WatchSpec { key, end, .. }: &WatchSpec,
        new: impl FnOnce() -> usize,
    ) -> usize {
        if end.is_empty() {
            *self.keys.entry(key.clone()).or_insert_with(new)
        } else if prefix_end(key) == *end {
            let prefixes = self.prefixes.entry(key.len()).or_default();
            *prefixes.entry(key.clone()).or_insert_with(new)
        } else {
            *self.ranges.entry((key.clone(), end.clone())).or_insert_with(new)
        }
    }

    /// The work of [`FeedIndex::find`].
    pub(super) fn steps(&self) -> usize {
        self.ranges.len() + self.prefixes.len()
    }

    /// How many spans are found by a scan.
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
        let ranges =
            ranges.filter_map(|((first, end), feed)| Span::new(first, end).contains(key).then_some(feed));
        self.keys
            .get(key)
            .into_iter()
            .chain(prefixes)
            .chain(ranges)
            .copied()
    }
}
