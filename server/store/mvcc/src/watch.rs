//! v3 watches. Each watch is a cursor into the change history. A synced watch reads from a queue shared by
//! all watches of the same key range; a lagging watch scans the history until it catches up. A slow reader
//! therefore needs no buffer of its own, and no change is lost when a watch switches modes.

mod feed;
mod idle;
mod index;
mod summary;

use crate::hidden::HiddenKeys;
use crate::history::Change;
use crate::keyspace::Keyspace;
use crate::span::Span;
use crate::version::Version;
use berth_etcd3::Bytes;
use feed::{BatchRequest, ChangeBatch, KeyRangeFeed};
use index::FeedIndex;
use slab::Slab;
use std::ops::ControlFlow;
use std::sync::Arc;
use summary::HistorySummary;

/// Maximum changes scanned per call for a lagging watch; the scan then stops at the next revision boundary.
const MAX_SCANNED_CHANGES: usize = 1_024;

/// Maximum total bytes of already compacted changes that stay queued for watches that have not read them yet.
/// Beyond this limit, those watches get a compaction error.
const MAX_QUEUED_COMPACTED_BYTES: u64 = 16 << 20;

/// Work limit for matching one batch of changes against the watched key ranges. If it is exceeded, each watch
/// instead scans the history itself, outside the event loop.
const MAX_DISPATCH_STEPS: usize = 16 << 20;

/// A watch's key range, start revision and event filters.
#[derive(Clone, Debug, Default)]
pub struct WatchSpec {
    /// The watched key, or the start of the watched range.
    pub key: Bytes,
    /// The exclusive end of the watched key range, as in etcd's `range_end`; empty for a single key.
    pub end: Bytes,
    /// The first revision to deliver.
    pub start: i64,
    /// Filter out put events.
    pub no_puts: bool,
    /// Filter out delete events.
    pub no_deletes: bool,
}

impl WatchSpec {
    /// The watched key range.
    pub fn span(&self) -> Span<'_> {
        Span::new(&self.key, &self.end)
    }

    /// Whether the watch covers an arbitrary key range rather than a single key or a prefix. Such watches
    /// cost more: every change is tested against each of their ranges.
    pub fn is_range(&self) -> bool {
        !self.end.is_empty() && berth_etcd3::kv::prefix_end(&self.key) != self.end
    }

    fn accepts(&self, version: &Version) -> bool {
        let is_filtered = if version.is_tombstone() {
            self.no_deletes
        } else {
            self.no_puts
        };
        !is_filtered && version.mod_revision() >= self.start
    }
}

/// Identifies an open watch by its index in [`Watches`]. The index is reused after the watch closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchSlot(usize);

/// The next changes of a watch: whole revisions, in order.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch {
    /// The changes, possibly none. Watches that receive the same batch share it.
    pub changes: Arc<[Change]>,
    /// The size of the changes in bytes, including the keys' previous versions.
    pub bytes: u64,
    /// With this batch, the watch has received everything up to this revision.
    pub through: i64,
    /// Whether more changes are available. If so, call [`Watches::next_batch`] again without waiting to be notified.
    pub more: bool,
    /// How many watches received the most recent change to this watch's key range; 0 if this watch is lagging.
    pub fanout: usize,
}

impl Batch {
    /// Removes the changes of hidden keys. A batch without any stays shared with the other watches.
    pub fn omit(&mut self, hidden: HiddenKeys) {
        let is_hidden = |change: &Change| hidden.contains(change.version.key());
        if !hidden.is_empty() && self.changes.iter().any(is_hidden) {
            self.changes = self
                .changes
                .iter()
                .filter(|change| !is_hidden(change))
                .cloned()
                .collect();
            self.bytes = self.changes.iter().map(Change::bytes).sum();
        }
    }
}

/// A compaction at this revision removed changes that the watch had not received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchCompacted(pub i64);

/// Where a watch reads its next changes from.
#[derive(Clone, Copy, Debug)]
enum WatchCursor {
    /// The watch has received all changes.
    Idle,
    /// The watch reads from the change queue shared by all watches on its key range, starting at this
    /// revision. If the queue has already dropped that revision, the watch must scan the history instead.
    Queued(i64),
    /// The watch is lagging, and scans the history from this revision.
    Behind(i64),
}

#[derive(Debug)]
struct Watch<T> {
    spec: WatchSpec,
    owner: T,
    feed: usize,
    cursor: WatchCursor,
}

/// All watches of a member. `T` identifies a watch's owner.
#[derive(Debug)]
pub struct Watches<T> {
    keyspace: Arc<Keyspace>,
    slots: Slab<Watch<T>>,
    feeds: Slab<KeyRangeFeed>,
    index: FeedIndex,
    summary: HistorySummary,
}

impl<T> Watches<T> {
    /// Creates an empty set of watches at this keyspace state.
    pub fn new(keyspace: Arc<Keyspace>) -> Watches<T> {
        Watches {
            keyspace,
            slots: Slab::new(),
            feeds: Slab::new(),
            index: FeedIndex::default(),
            summary: HistorySummary::default(),
        }
    }

    /// The latest version of the keyspace whose changes were made available to the watches.
    pub fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// The number of open watches.
    pub fn count(&self) -> usize {
        self.slots.len()
    }

    /// The number of distinct watched [key ranges](WatchSpec::is_range) that are neither a single key nor a prefix.
    pub fn range_count(&self) -> usize {
        self.index.range_count()
    }

    /// The number of lagging watches, and the number of changes queued for the others.
    pub fn lag_counts(&self) -> (usize, usize) {
        let (mut behind, mut waiting) = (0, 0);
        for (_, watch) in &self.slots {
            let feed = &self.feeds[watch.feed];
            match watch.cursor {
                WatchCursor::Idle => {}
                WatchCursor::Queued(from) if feed.can_serve_from(from) => waiting += feed.changes_since(from).len(),
                WatchCursor::Queued(_) | WatchCursor::Behind(_) => behind += 1,
            }
        }
        (behind, waiting)
    }

    /// Opens a watch. The caller must then call [`Watches::next_batch`] once without waiting to be notified,
    /// since past changes may already be due.
    pub fn open(&mut self, spec: WatchSpec, owner: T) -> WatchSlot {
        let feed_id = self.index.add(&spec, || self.feeds.insert(KeyRangeFeed::default()));
        let feed = &mut self.feeds[feed_id];
        feed.watches += 1;
        let cursor = if spec.start <= self.keyspace.revision() {
            WatchCursor::Behind(spec.start)
        } else {
            feed.idle.insert(&spec, self.slots.vacant_key());
            WatchCursor::Idle
        };
        WatchSlot(self.slots.insert(Watch {
            spec,
            owner,
            feed: feed_id,
            cursor,
        }))
    }

    /// Closes a watch.
    pub fn close(&mut self, WatchSlot(slot): WatchSlot) {
        let Some(watch) = self.slots.try_remove(slot) else {
            return;
        };
        let feed = &mut self.feeds[watch.feed];
        feed.watches -= 1;
        feed.idle.remove(&watch.spec, slot);
        if let WatchCursor::Queued(from) = watch.cursor {
            feed.remove_reader(from);
        }
        if feed.watches == 0 {
            self.feeds.remove(watch.feed);
            self.index.remove(&watch.spec);
        }
    }

    /// Lets go of the keys and their history, so that they can be freed. The next call must be [`Watches::advance`].
    pub fn release_keyspace(&mut self) {
        let mut empty = Keyspace::default();
        (empty.revision, empty.compacted) = (self.keyspace.revision, self.keyspace.compacted);
        self.keyspace = Arc::new(empty);
    }

    /// Takes in the changes of a newer keyspace version, and calls `wake` for each idle watch that now has
    /// changes to read.
    pub fn advance(&mut self, keyspace: &Arc<Keyspace>, mut wake: impl FnMut(&T)) {
        let first_new_revision = self.keyspace.revision() + 1;
        if keyspace.compacted_revision() > self.keyspace.compacted_revision() {
            self.compact(keyspace.compacted_revision());
        }
        self.keyspace = Arc::clone(keyspace);
        if self.count() == 0 || first_new_revision > keyspace.revision() {
            return;
        }

        let change_count = keyspace.history.len() - keyspace.history.first_index_at_revision(first_new_revision);
        let has_gap = first_new_revision < keyspace.compacted_revision();
        if has_gap || change_count.saturating_mul(self.index.lookup_cost()) > MAX_DISPATCH_STEPS {
            return self.mark_all_behind(first_new_revision, wake);
        }

        let mut matching = Vec::new();
        for change in keyspace.changes_since(first_new_revision) {
            matching.clear();
            matching.extend(self.index.find(change.version.key()));
            let fanout = matching.iter().map(|feed| self.feeds[*feed].watches).sum();

            for feed_id in &matching {
                let feed = &mut self.feeds[*feed_id];
                let revision = change.version.mod_revision();
                for slot in feed.idle.take_matching(&change.version) {
                    let watch = &mut self.slots[slot];
                    watch.cursor = feed.add_reader(revision);
                    wake(&watch.owner);
                }
                feed.fanout = fanout;
                feed.push(change);
            }
        }
    }

    /// Frees queued changes up to the compaction revision, but keeps up to [`MAX_QUEUED_COMPACTED_BYTES`] for watches
    /// that have not read them yet.
    fn compact(&mut self, revision: i64) {
        self.summary.compact(revision);
        let kept = self
            .feeds
            .iter()
            .map(|(feed_id, feed)| (feed.bytes_through_revision(revision), feed_id));
        let mut kept: Vec<(u64, usize)> = kept.filter(|(bytes, _)| *bytes > 0).collect();
        kept.sort_unstable();
        let mut total = 0;
        for (bytes, feed_id) in kept {
            total += bytes;
            if total > MAX_QUEUED_COMPACTED_BYTES {
                self.feeds[feed_id].drop_through_revision(revision);
            }
        }
    }

    /// Marks all watches as lagging, so that they read revision `next` and later from the history. Used when
    /// the new changes arrived in a snapshot or are too many to queue.
    fn mark_all_behind(&mut self, next: i64, mut wake: impl FnMut(&T)) {
        for (_, feed) in &mut self.feeds {
            feed.drop_all_readers();
            for slot in feed.idle.take_all() {
                let watch = &mut self.slots[slot];
                watch.cursor = WatchCursor::Behind(next.max(watch.spec.start));
                wake(&watch.owner);
            }
        }
    }

    /// A watch's next changes: as many whole revisions as fit in `max_bytes`, and at least one.
    pub fn next_batch(&mut self, WatchSlot(slot): WatchSlot, max_bytes: u64) -> Result<Batch, WatchCompacted> {
        let keyspace = &self.keyspace;
        let mut batch = Batch {
            changes: Arc::default(),
            bytes: 0,
            through: keyspace.revision(),
            more: false,
            fanout: 0,
        };
        let Some(watch) = self.slots.get_mut(slot) else {
            return Ok(batch);
        };
        let feed = &mut self.feeds[watch.feed];
        let spec = &watch.spec;

        // The first revision that the batch leaves out, or `None` if the watch has caught up.
        let next;
        match watch.cursor {
            WatchCursor::Idle => return Ok(batch),

            WatchCursor::Queued(from) if feed.can_serve_from(from) => {
                let request = BatchRequest {
                    from,
                    no_puts: spec.no_puts,
                    no_deletes: spec.no_deletes,
                    max_bytes,
                };
                let accepts = |version: &Version| spec.accepts(version);
                (batch.changes, batch.bytes, next) = feed.get_or_build_batch(request, |feed| {
                    collect_batch(feed.changes_since(from), accepts, max_bytes)
                });
                batch.fanout = feed.fanout;

                // Add the new reader before removing the old one, because removing trims the queue.
                watch.cursor = next.map_or(WatchCursor::Idle, |next| feed.add_reader(next));
                feed.remove_reader(from);
            }

            WatchCursor::Queued(from) | WatchCursor::Behind(from) if from < keyspace.compacted_revision() => {
                return Err(WatchCompacted(keyspace.compacted_revision()));
            }
            WatchCursor::Queued(from) | WatchCursor::Behind(from) => {
                let accepts = |version: &Version| spec.span().contains(version.key()) && spec.accepts(version);
                (batch.changes, batch.bytes, next) =
                    match self.summary.skip_unrelated_revisions(keyspace, spec.span(), from) {
                        // The skipping has reached its work limit, so the batch is empty and the next call continues.
                        ControlFlow::Break(from) if from <= keyspace.revision() => (Arc::default(), 0, Some(from)),
                        ControlFlow::Break(from) | ControlFlow::Continue(from) => {
                            collect_batch(keyspace.changes_since(from), accepts, max_bytes)
                        }
                    };
                watch.cursor = next.map_or(WatchCursor::Idle, WatchCursor::Behind);
            }
        }

        match next {
            Some(next) => {
                batch.through = next - 1;
                batch.more = true;
            }
            None => feed.idle.insert(spec, slot),
        }
        Ok(batch)
    }
}

/// Collects the matching changes, in whole revisions. Returns them, their size in bytes, and the first revision that is
/// left out, which is `None` if all of `changes` were scanned.
fn collect_batch<'a>(
    changes: impl Iterator<Item = &'a Change>,
    accepts: impl Fn(&Version) -> bool,
    max_bytes: u64,
) -> ChangeBatch {
    let mut taken = Vec::new();
    let mut bytes = 0;
    // The revision being scanned, and the count and size of the changes taken before it.
    let mut revision = 0;
    let mut revision_start = 0;
    let mut earlier_bytes = 0;

    for (scanned, change) in changes.enumerate() {
        if change.version.mod_revision() != revision {
            revision = change.version.mod_revision();
            revision_start = taken.len();
            earlier_bytes = bytes;
            if scanned >= MAX_SCANNED_CHANGES {
                return (taken.into(), earlier_bytes, Some(revision));
            }
        }

        if accepts(&change.version) {
            bytes += change.bytes();
            // The first revision with a matching change is delivered whole, whatever its size.
            if bytes > max_bytes && revision_start > 0 {
                taken.truncate(revision_start);
                return (taken.into(), earlier_bytes, Some(revision));
            }
            taken.push(change.clone());
        }
    }

    (taken.into(), bytes, None)
}
