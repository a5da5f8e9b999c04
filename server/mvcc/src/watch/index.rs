//! Which watches a key concerns: single keys and prefixes by look-up, other ranges by a scan.

use crate::span::Span;
use berth_etcd3::kv::prefix_end;
use std::collections::{BTreeMap, BTreeSet};

type Slots = BTreeSet<usize>;

#[derive(Debug, Default)]
pub(super) struct Index {
    keys: BTreeMap<Vec<u8>, Slots>,
    /// By their length: a key is looked up once for each length that there is.
    prefixes: BTreeMap<usize, BTreeMap<Vec<u8>, Slots>>,
    ranges: BTreeMap<(Vec<u8>, Vec<u8>), Slots>,
}

impl Index {
    pub(super) fn add(&mut self, span: Span<'_>, slot: usize) {
        let key = span.key.to_vec();
        let slots = if span.end.is_empty() {
            self.keys.entry(key).or_default()
        } else if is_prefix(span) {
            self.prefixes
                .entry(key.len())
                .or_default()
                .entry(key)
                .or_default()
        } else {
            self.ranges.entry((key, span.end.to_vec())).or_default()
        };
        slots.insert(slot);
    }

    pub(super) fn remove(&mut self, span: Span<'_>, slot: usize) {
        let key = span.key.to_vec();
        if span.end.is_empty() {
            remove(&mut self.keys, &key, slot);
        } else if !is_prefix(span) {
            remove(&mut self.ranges, &(key, span.end.to_vec()), slot);
        } else if let Some(prefixes) = self.prefixes.get_mut(&key.len()) {
            remove(prefixes, &key, slot);
            if prefixes.is_empty() {
                self.prefixes.remove(&key.len());
            }
        }
    }

    pub(super) fn find(&self, key: &[u8], found: impl FnMut(usize)) {
        let lengths = self.prefixes.range(..=key.len());
        let prefixes = lengths.filter_map(|(length, prefixes)| prefixes.get(&key[..*length]));
        let ranges = self.ranges.iter();
        let ranges =
            ranges.filter_map(|((first, end), slots)| Span::new(first, end).contains(key).then_some(slots));
        let all = self.keys.get(key).into_iter().chain(prefixes).chain(ranges);
        all.flatten().copied().for_each(found);
    }
}

fn is_prefix(span: Span<'_>) -> bool {
    prefix_end(span.key) == span.end
}

fn remove<K: Ord>(map: &mut BTreeMap<K, Slots>, key: &K, slot: usize) {
    if map
        .get_mut(key)
        .is_some_and(|slots| slots.remove(&slot) && slots.is_empty())
    {
        map.remove(key);
    }
}
