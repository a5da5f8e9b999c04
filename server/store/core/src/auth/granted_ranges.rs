//! The v3 key ranges that a user's roles grant, merged so that each check is a binary search.

use super::Access;
use berth_etcd3::auth::{Permission, PermissionType};
use berth_mvcc::{Lease, Span};
use std::cmp::Ordering;
use std::ops::{Bound, Range};

/// A position between keys. The one after a key equals the one before that key followed by a zero byte.
#[derive(Clone, Copy, Debug, Eq)]
enum KeyBoundary<'a> {
    Before(&'a [u8]),
    After(&'a [u8]),
    AfterAllKeys,
}

impl Ord for KeyBoundary<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let next_keys = [*self, *other].map(|boundary| match boundary {
            KeyBoundary::Before(key) => Some((key, None)),
            KeyBoundary::After(key) => Some((key, Some(&0))),
            KeyBoundary::AfterAllKeys => None,
        });
        match next_keys {
            [Some((left, left_suffix)), Some((right, right_suffix))] => {
                let common = left.len().min(right.len());
                let rest = left[common..].iter().chain(left_suffix);
                left[..common]
                    .cmp(&right[..common])
                    .then_with(|| rest.cmp(right[common..].iter().chain(right_suffix)))
            }
            [left, right] => left.is_none().cmp(&right.is_none()),
        }
    }
}

impl PartialOrd for KeyBoundary<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for KeyBoundary<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

type KeyRange<'a> = Range<KeyBoundary<'a>>;

fn key_range(span: Span<'_>) -> KeyRange<'_> {
    let end = match span.upper_bound() {
        Bound::Included(key) => KeyBoundary::After(key),
        Bound::Excluded(key) => KeyBoundary::Before(key),
        Bound::Unbounded => KeyBoundary::AfterAllKeys,
    };
    KeyBoundary::Before(span.key)..end
}

/// Sorted ranges that neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct GrantedRanges<'a> {
    read: Vec<KeyRange<'a>>,
    write: Vec<KeyRange<'a>>,
}

impl<'a> GrantedRanges<'a> {
    pub(super) fn new(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let mut granted = Self::default();
        for permission in permissions {
            let range = key_range(Span::new(&permission.key, &permission.range_end));
            for (kind, ranges) in [
                (PermissionType::Read, &mut granted.read),
                (PermissionType::Write, &mut granted.write),
            ] {
                if !range.is_empty() && [kind as i32, PermissionType::ReadWrite as i32].contains(&permission.perm_type)
                {
                    ranges.push(range.clone());
                }
            }
        }
        for ranges in [&mut granted.read, &mut granted.write] {
            ranges.sort_by_key(|range| range.start);
            ranges.dedup_by(|next, merged| {
                let touches = next.start <= merged.end;
                if touches {
                    merged.end = merged.end.max(next.end);
                }
                touches
            });
        }
        granted
    }

    /// Whether every key in `span` is granted. An empty span requires access to its start key.
    pub(super) fn covers(&self, span: Span<'_>, access: Access) -> bool {
        self.covering_range(span, access).is_some()
    }

    /// Whether every key of the lease may be written. Looks at one key per granted range.
    pub(super) fn may_write_all_keys(&self, lease: &Lease) -> bool {
        let mut next = lease.keys().next();
        while let Some(key) = next {
            next = match self
                .covering_range(Span::new(key, b""), Access::Write)
                .map(|range| range.end)
            {
                None => return false,
                Some(KeyBoundary::AfterAllKeys) => None,
                Some(KeyBoundary::Before(key)) => lease.first_key_from(Bound::Included(key)),
                Some(KeyBoundary::After(key)) => lease.first_key_from(Bound::Excluded(key)),
            };
        }
        true
    }

    fn covering_range(&self, span: Span<'_>, access: Access) -> Option<&KeyRange<'a>> {
        let wanted = key_range(if span.is_empty() {
            Span::new(span.key, b"")
        } else {
            span
        });
        let ranges = match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        };
        let candidates = ranges.partition_point(|range| range.start <= wanted.start);
        ranges[..candidates].last().filter(|range| range.end >= wanted.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_granted_exactly_if_each_of_its_keys_is() {
        let bounds: [&[u8]; 7] = [b"", b"\0", b"a", b"a\0", b"a\0\0", b"a\0b", b"b"];
        let keys: Vec<Vec<u8>> = bounds
            .iter()
            .flat_map(|key| [key.to_vec(), [key, &b"\0"[..]].concat()])
            .collect();
        let spans: Vec<Span<'_>> = bounds
            .iter()
            .flat_map(|key| bounds.map(|end| Span::new(key, end)))
            .collect();
        let permission = |span: &Span<'_>, kind: PermissionType| Permission {
            perm_type: kind as i32,
            key: span.key.to_vec().into(),
            range_end: span.end.to_vec().into(),
        };
        for (first, second) in spans
            .iter()
            .flat_map(|first| spans.iter().map(move |second| (first, second)))
        {
            let permissions = [
                permission(first, PermissionType::ReadWrite),
                permission(second, PermissionType::Read),
            ];
            let granted = GrantedRanges::new(permissions.iter());
            for span in &spans {
                let wanted = || keys.iter().filter(|key| span.contains(key) || *key == span.key);
                let expected = [
                    wanted().all(|key| first.contains(key) || second.contains(key)),
                    wanted().all(|key| first.contains(key)),
                ];
                let actual = [Access::Read, Access::Write].map(|access| granted.covers(*span, access));
                assert_eq!(actual, expected, "{span:?} with {permissions:?}");
            }
        }
    }
}
