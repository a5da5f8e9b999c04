//! The keys that a `key` and a `range_end` stand for.

use crate::key::SharedKey;
use crate::version::Version;
use imbl::OrdMap;
use std::ops::Bound;

/// The newest version of each key that is there.
pub(crate) type LiveKeys = OrdMap<SharedKey, Version>;

/// One key if `end` is empty, all from the key on if it is `\0`, else those from the key up to but without `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span<'a> {
    /// The first key.
    pub key: &'a [u8],
    /// `range_end`.
    pub end: &'a [u8],
}

impl<'a> Span<'a> {
    /// That of a request.
    pub fn new(key: &'a [u8], end: &'a [u8]) -> Span<'a> {
        Span { key, end }
    }

    /// Where it ends.
    pub fn upper(self) -> Bound<&'a [u8]> {
        match self.end {
            [] => Bound::Included(self.key),
            [0] => Bound::Unbounded,
            end => Bound::Excluded(end),
        }
    }

    /// Whether no key can be in it.
    pub fn is_empty(self) -> bool {
        !self.contains(self.key)
    }

    /// Whether a key is in it.
    pub fn contains(self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// Its versions, in the order of keys.
    pub(crate) fn within<'l>(self, live: &'l LiveKeys) -> impl Iterator<Item = &'l Version> + use<'a, 'l> {
        let is_single = self.end.is_empty();
        let single = is_single.then(|| live.get(self.key)).flatten();
        let many = (!is_single && !self.is_empty())
            .then(|| live.range::<_, [u8]>((Bound::Included(self.key), self.upper())));
        single
            .into_iter()
            .chain(many.into_iter().flatten().map(|(_, version)| version))
    }
}
