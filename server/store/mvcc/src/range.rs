//! Range reads, at the current or a past revision.

use crate::hidden::HiddenKeys;
use crate::keyspace::Keyspace;
use crate::span::{LiveKeys, Span};
use crate::version::Version;
use berth_etcd3::kv::{KeyValue, RangeRequest, RangeResponse, SortOrder, SortTarget};
use berth_etcd3::{Bytes, Error, ResponseHeader};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Bound;

/// Number of keys fetched from the key index per batch. A streamed range read never buffers more than this,
/// however large the range is.
const KEYS_PER_BATCH: usize = 256;

/// Maximum keys visited, or changes undone to reach a past revision, for a read to count as cheap. A larger
/// read would block other requests for too long.
const MAX_CHEAP_READ_STEPS: usize = 1_000;

/// Approximate sizes of a tree node and of an entry in the copy-on-write key index. Used to estimate how much
/// memory a read at a past revision copies.
const MAP_NODE_BYTES: usize = 512;
const MAP_ENTRY_BYTES: usize = 32;

/// The result of a range read. It iterates over the returned keys; clone it to iterate again.
#[derive(Clone, Debug, Default)]
pub struct RangeResult {
    /// The number of keys in the range, ignoring the limit and filters.
    pub count: i64,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// The cost of the range read: the number of keys visited, plus the history entries rolled back to read
    /// at a past revision.
    pub(crate) steps: u64,
    /// Approximate extra memory held by a read at a past revision, which copies parts of the copy-on-write key index.
    copied_bytes: usize,
    keys_only: bool,
    buffered: VecDeque<Version>,
    rest: Option<RangeCursor>,
}

/// The position of a range read that fetches its keys from the key index in batches.
#[derive(Clone, Debug)]
struct RangeCursor {
    live: LiveKeys,
    hidden: HiddenKeys,
    after: Bytes,
    remaining: usize,
}

impl Iterator for RangeResult {
    type Item = KeyValue;

    fn next(&mut self) -> Option<KeyValue> {
        let version = self.next_version()?;
        Some(if self.keys_only {
            version.to_key_value_without_value()
        } else {
            version.to_key_value()
        })
    }
}

impl RangeResult {
    fn next_version(&mut self) -> Option<Version> {
        if self.buffered.is_empty()
            && let Some(rest) = &mut self.rest
        {
            let next = rest.live.iter_from(Bound::Excluded(&rest.after[..]));
            let next = next.filter(|version| !rest.hidden.contains(version.key()));
            self.buffered
                .extend(next.take(rest.remaining.min(KEYS_PER_BATCH)).cloned());
            rest.remaining -= self.buffered.len();
            rest.after = Bytes::copy_from_slice(self.buffered.back()?.key());
        }
        self.buffered.pop_front()
    }

    /// The estimated size of the result's key-value pairs in a response, in bytes.
    pub(crate) fn bytes(mut self) -> u64 {
        let keys_only = self.keys_only;
        let left_out = |version: &Version| {
            if keys_only { version.value().len() as u64 } else { 0 }
        };
        std::iter::from_fn(|| self.next_version())
            .map(|version| version.bytes() - left_out(&version))
            .sum()
    }

    /// The approximate bytes of memory that this range result holds on its own, excluding data shared with
    /// the keyspace.
    pub fn unshared_bytes(&self) -> usize {
        self.buffered.capacity() * size_of::<Version>() + self.rest.as_ref().map_or(0, |_| self.copied_bytes)
    }

    /// Whether the iterator has returned all keys of the range.
    pub fn is_drained(&self) -> bool {
        self.buffered.is_empty() && self.rest.as_ref().is_none_or(|rest| rest.remaining == 0)
    }

    /// Collects the result into a `RangeResponse`.
    pub fn response(self, header: ResponseHeader) -> RangeResponse {
        RangeResponse {
            header: Some(header),
            more: self.more,
            count: self.count,
            kvs: self.collect(),
        }
    }
}

impl Keyspace {
    /// Checks that a revision can be read; 0 or less means the latest.
    pub fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.revision {
            Err(Error::FutureRevision)
        } else if revision > 0 && revision < self.compacted {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    /// Whether a key range has few enough keys to be cheap to read.
    pub fn has_few_keys(&self, span: Span<'_>) -> bool {
        span.end.is_empty() || span.versions_in(&self.live).nth(MAX_CHEAP_READ_STEPS).is_none()
    }

    /// Whether a range read is cheap, taking only microseconds.
    pub fn is_cheap_range(&self, range: &RangeRequest) -> bool {
        let is_near = || self.history.rewind_distance(range.revision, &self.live) <= MAX_CHEAP_READ_STEPS;
        !sorts_by_value(range)
            && (range.revision <= 0 || is_near())
            && self.has_few_keys(Span::new(&range.key, &range.range_end))
    }

    /// Reads a range that [`crate::check_range`] has validated.
    pub fn range(&self, range: &RangeRequest) -> Result<RangeResult, Error> {
        self.range_without(range, HiddenKeys::default())
    }

    /// Like [`Keyspace::range`], as if the `hidden` keys did not exist.
    pub fn range_without(&self, range: &RangeRequest, hidden: HiddenKeys) -> Result<RangeResult, Error> {
        self.check_revision(range.revision)?;
        let span = Span::new(&range.key, &range.range_end);

        let mut undone = 0;
        let live = if range.revision <= 0 || range.revision == self.revision {
            Cow::Borrowed(&*self.live)
        } else {
            undone = self.history.rewind_distance(range.revision, &self.live);
            Cow::Owned(self.history.rewind(range.revision, &self.live, span))
        };

        let visible = || {
            span.versions_in(&live)
                .filter(|version| !hidden.contains(version.key()))
        };
        let count = visible().count();
        let mut result = RangeResult {
            count: i64::try_from(count).unwrap_or(i64::MAX),
            keys_only: range.keys_only,
            steps: (count + undone) as u64,
            copied_bytes: (undone * MAP_NODE_BYTES).min(count * MAP_ENTRY_BYTES),
            ..RangeResult::default()
        };
        if range.count_only {
            return Ok(result);
        }

        // A limit of 0 or less means no limit.
        let limit = match usize::try_from(range.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        };

        // The index already has a plain scan's order, so only the first batch is read now and a cursor gets the rest.
        if is_plain_scan(range) {
            let result_len = count.min(limit);
            result.more = count > limit;
            result.buffered = visible().take(result_len.min(KEYS_PER_BATCH)).cloned().collect();
            if result_len > KEYS_PER_BATCH
                && let Some(last) = result.buffered.back()
            {
                result.rest = Some(RangeCursor {
                    after: Bytes::copy_from_slice(last.key()),
                    remaining: result_len - KEYS_PER_BATCH,
                    live: live.into_owned(),
                    hidden,
                });
            }
            return Ok(result);
        }

        let mut versions: Vec<&Version> = visible().filter(|version| passes_filters(range, version)).collect();
        if sorts_by_value(range) {
            // Sorting compares each value about log2(count) times.
            let bytes: u64 = versions.iter().map(|version| version.bytes()).sum();
            result.steps += bytes / crate::cost::BYTES_PER_COST_STEP * u64::from((count + 1).ilog2());
        }

        versions.sort_by(|a, b| compare_versions(range, a, b));
        result.more = versions.len() > limit;
        result.buffered = versions.into_iter().take(limit).cloned().collect();
        Ok(result)
    }
}

/// Whether a range request has no revision filters and sorts by ascending key.
fn is_plain_scan(range: &RangeRequest) -> bool {
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    filters == [0; 4] && range.sort_target == SortTarget::Key as i32 && range.sort_order != SortOrder::Descend as i32
}

fn sorts_by_value(range: &RangeRequest) -> bool {
    range.sort_target == SortTarget::Value as i32
}

fn passes_filters(range: &RangeRequest, version: &Version) -> bool {
    let between = |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
    between(version.mod_revision(), range.min_mod_revision, range.max_mod_revision)
        && between(
            version.create_revision(),
            range.min_create_revision,
            range.max_create_revision,
        )
}

fn compare_versions(range: &RangeRequest, a: &Version, b: &Version) -> Ordering {
    let ascending = match SortTarget::of(range.sort_target) {
        Some(SortTarget::Key) | None => a.key().cmp(b.key()),
        Some(SortTarget::Version) => a.version_number().cmp(&b.version_number()),
        Some(SortTarget::Create) => a.create_revision().cmp(&b.create_revision()),
        Some(SortTarget::Mod) => a.mod_revision().cmp(&b.mod_revision()),
        Some(SortTarget::Value) => a.value().cmp(b.value()),
    };
    if range.sort_order == SortOrder::Descend as i32 {
        ascending.reverse()
    } else {
        ascending
    }
}
