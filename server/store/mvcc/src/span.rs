//! The key range denoted by `key` and `range_end`.

use crate::index::{Index, Keyed};
use crate::twin::Editable;
use crate::version::Version;
use std::ops::Bound;

/// The current version of every existing key.
pub(crate) type LiveKeys = Index<Version>;

impl Keyed for Version {
    fn key(&self) -> &[u8] {
        Version::key(self)
    }
}

impl Editable for LiveKeys {
    type Edit = Version;
    type Removed = Option<Version>;

    fn edit(&mut self, version: Version) -> Option<Version> {
        if version.is_tombstone() {
            self.remove(version.key())
        } else {
            self.insert(version)
        }
    }

    fn entry_count(&self) -> usize {
        self.len()
    }
}

/// A key range: a single key if `end` is empty, all keys from `key` on if `end` is `\0`, and otherwise `[key, end)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span<'a> {
    /// The inclusive start of the key range.
    pub key: &'a [u8],
    /// The exclusive end of the key range, with the special values of etcd's `range_end`.
    pub end: &'a [u8],
}

impl<'a> Span<'a> {
    /// Creates the span for a request's `key` and `range_end`.
    pub fn new(key: &'a [u8], end: &'a [u8]) -> Span<'a> {
        Span { key, end }
    }

    /// The upper bound of the range.
    pub fn upper_bound(self) -> Bound<&'a [u8]> {
        match self.end {
            [] => Bound::Included(self.key),
            [0] => Bound::Unbounded,
            end => Bound::Excluded(end),
        }
    }

    /// Whether the range cannot contain any key.
    pub fn is_empty(self) -> bool {
        !self.contains(self.key)
    }

    /// Whether the range contains `key`.
    pub fn contains(self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// The live versions in the range, in key order.
    pub(crate) fn versions_in<'l>(self, live: &'l LiveKeys) -> impl Iterator<Item = &'l Version> + use<'a, 'l> {
        let is_single = self.end.is_empty();
        let single = is_single.then(|| live.get(self.key)).flatten();
        let many = (!is_single && !self.is_empty()).then(|| live.iter_from(Bound::Included(self.key)));
        let many = many.into_iter().flatten();
        let is_below_end = move |version: &&Version| self.end == [0] || version.key() < self.end;
        single.into_iter().chain(many.take_while(is_below_end))
    }
}
