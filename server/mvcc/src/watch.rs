//! Watches. Each is a place in the history: one that is up to date reads the queue of its span, and one that is behind reads the
//! history by itself until it has caught up. So a slow reader costs nothing, and no change falls between the two ways.

mod feed;
mod idle;
mod index;
mod summary;

use crate::history::Change;
use crate::keyspace::Keyspace;
use crate::span::Span;
use crate::version::Version;
use berth_etcd3::Bytes;
use feed::{BatchRequest, ChangeBatch, Feed};
use index::FeedIndex;
use slab::Slab;
use std::ops::ControlFlow;
use std::sync::Arc;
use summary::HistorySummary;

/// Changes that one call looks through for a watch that is behind, before it stops at the end of a revision.
const MAX_SCANNED: usize = 1_024;

/// Bytes of compacted changes that all queues may keep for their readers. Beyond that, the compaction overtakes those.
const MAX_RETAINED_BYTES: u64 = 16 << 20;

/// The work of handing changes to their feeds at a time. Beyond it the watches find them, outside of the event loop.
const MAX_DISPATCH_STEPS: usize = 16 << 20;

/// What a watch wants to hear of.
#[derive(Clone, Debug, Default)]
pub struct WatchSpec {
    /// The first key.
    pub key: Bytes,
    /// `range_end`.
    pub end: Bytes,
    /// The first revision.
    pub start: i64,
    /// It does without puts.
    pub no_puts: bool,
    /// It does without deletes.
    pub no_deletes: bool,
}

impl WatchSpec {
    /// Its keys.
    pub fn span(&self) -> Span<'_> {
        Span::new(&self.key, &self.end)
    }

    /// Whether it is neither one key nor a prefix. Each change is compared with each such range.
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

/// Names an open watch. After its close the name goes to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchSlot(usize);

/// The next changes of a watch: whole revisions, in order.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch {
    /// The changes; maybe none. Watches that take the same share them.
    pub changes: Arc<[Change]>,
    /// What they count, with the versions that they replaced.
    pub bytes: u64,
    /// With them the watch has had everything up to this revision.
    pub through: i64,
    /// There is more, and nobody will say so.
    pub more: bool,
    /// How many watches got the last change of this one's span; 0 if it is behind.
    pub fanout: usize,
}

/// A compaction at this revision took changes that a watch has not had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchCompacted(pub i64);

/// Where a watch finds its next changes.
#[derive(Clone, Copy, Debug)]
enum WatchCursor {
    /// It has had all.
    Idle,
    /// It joined its feed at this revision. If the feed does not serve that any more, it is behind.
    Queued(i64),
    /// It reads the history from this revision on.
    Behind(i64),
}

#[derive(Debug)]
struct Watch<T> {
    spec: WatchSpec,
    owner: T,
    feed: usize,
    cursor: WatchCursor,
}

/// All watches of a member. `T` tells who owns one.
#[derive(Debug)]
pub struct Watches<T> {
    keyspace: Arc<Keyspace>,
    slots: Slab<Watch<T>>,
    feeds: Slab<Feed>,
    index: FeedIndex,
    summary: HistorySummary,
}

impl<T> Watches<T> {
    /// None yet, at this state.
    pub fn new(keyspace: Arc<Keyspace>) -> Watches<T> {
        Watches {
            keyspace,
            slots: Slab::new(),
            feeds: Slab::new(),
            index: FeedIndex::default(),
            summary: HistorySummary::default(),
        }
    }

    /// The state that the watches have come to.
    pub fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// How many are open.
    pub fn count(&self) -> usize {
        self.slots.len()
    }

    /// How many different [ranges](Interest::is_range) are watched.
    pub fn range_count(&self) -> usize {
        self.index.range_count()
    }

    /// How many are behind, and how many changes wait for the others.
    pub fn backlog(&self) -> (usize, usize) {
        let (mut behind, mut waiting) = (0, 0);
        for (_, watch) in &self.slots {
            let feed = &self.feeds[watch.feed];
            match watch.cursor {
                WatchCursor::Idle => {}
                WatchCursor::Queued(from) if feed.serves(from) => waiting += feed.since(from).len(),
                WatchCursor::Queued(_) | WatchCursor::Behind(_) => behind += 1,
            }
        }
        (behind, waiting)
    }

    /// Opens a watch. Its owner calls [`Watches::take`] once without being told to.
    pub fn open(&mut self, spec: WatchSpec, owner: T) -> WatchSlot {
        let feed_id = self.index.add(&spec, || self.feeds.insert(Feed::default()));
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
            feed.leave(from);
        }
        if feed.watches == 0 {
            self.feeds.remove(watch.feed);
            self.index.remove(&watch.spec);
        }
    }

    /// Goes on to a later state, and names the owners of watches that had nothing to take and have something now.
    pub fn advance(&mut self, keyspace: &Arc<Keyspace>, mut wake: impl FnMut(&T)) {
        let next = self.keyspace.revision() + 1;
        if keyspace.compacted() > self.keyspace.compacted() {
            self.compact(keyspace.compacted());
        }
        self.keyspace = Arc::clone(keyspace);
        if self.count() == 0 || next > keyspace.revision() {
            return;
        }
        let changes = keyspace.history.len() - keyspace.history.position(next);
        if next < keyspace.compacted() || changes.saturating_mul(self.index.steps()) > MAX_DISPATCH_STEPS {
            return self.mark_all_behind(next, wake);
        }
        let mut matching = Vec::new();
        for change in keyspace.changes_since(next) {
            matching.clear();
            matching.extend(self.index.find(change.version.key()));
            let fanout = matching.iter().map(|feed| self.feeds[*feed].watches).sum();
            for feed in &matching {
                let (feed, revision) = (&mut self.feeds[*feed], change.version.mod_revision());
                for slot in feed.idle.take_matching(&change.version) {
                    let watch = &mut self.slots[slot];
                    watch.cursor = feed.join(revision);
                    wake(&watch.owner);
                }
                feed.fanout = fanout;
                feed.push(change);
            }
        }
    }

    /// Frees what a compaction has taken, except a little for readers that are about to take it.
    fn compact(&mut self, revision: i64) {
        self.summary.compact(revision);
        let kept = self
            .feeds
            .iter()
            .map(|(feed_id, feed)| (feed.bytes_through(revision), feed_id));
        let mut kept: Vec<(u64, usize)> = kept.filter(|(bytes, _)| *bytes > 0).collect();
        kept.sort_unstable();
        let mut total = 0;
        for (bytes, feed_id) in kept {
            total += bytes;
            if total > MAX_RETAINED_BYTES {
                self.feeds[feed_id].drop_through(revision);
            }
        }
    }

    /// No watch is told of the revisions from `next` on: they came in a snapshot, or are too many. Each reads the history.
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

    /// The next changes of a watch: as many whole revisions as have `max_bytes`, and at least one.
    pub fn next_batch(
        &mut self,
        WatchSlot(slot): WatchSlot,
        max_bytes: u64,
    ) -> Result<Batch, WatchCompacted> {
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
        let (feed, spec) = (&mut self.feeds[watch.feed], &watch.spec);
        let next;
        match watch.cursor {
            WatchCursor::Idle => return Ok(batch),
            WatchCursor::Queued(from) if feed.serves(from) => {
                let request = BatchRequest {
                    from,
                    no_puts: spec.no_puts,
                    no_deletes: spec.no_deletes,
                    max_bytes,
                };
                let accepts = |version: &Version| spec.accepts(version);
                (batch.changes, batch.bytes, next) = feed.batch(request, |feed| {
                    collect_batch(feed.since(from), accepts, max_bytes)
                });
                batch.fanout = feed.fanout;
                watch.cursor = next.map_or(WatchCursor::Idle, |next| feed.join(next));
                feed.leave(from);
            }
            WatchCursor::Queued(from) | WatchCursor::Behind(from) if from < keyspace.compacted() => {
                return Err(WatchCompacted(keyspace.compacted()));
            }
            WatchCursor::Queued(from) | WatchCursor::Behind(from) => {
                let accepts =
                    |version: &Version| spec.span().contains(version.key()) && spec.accepts(version);
                (batch.changes, batch.bytes, next) = match self.summary.skip(keyspace, spec.span(), from) {
                    ControlFlow::Break(from) if from <= keyspace.revision() => {
                        (Arc::default(), 0, Some(from))
                    }
                    ControlFlow::Break(from) | ControlFlow::Continue(from) => {
                        collect_batch(keyspace.changes_since(from), accepts, max_bytes)
                    }
                };
                watch.cursor = next.map_or(WatchCursor::Idle, WatchCursor::Behind);
            }
        }
        match next {
            Some(next) => (batch.through, batch.more) = (next - 1, true),
            None => feed.idle.insert(spec, slot),
        }
        Ok(batch)
    }
}

/// Takes the wanted changes of whole revisions.
fn collect_batch<'a>(
    changes: impl Iterator<Item = &'a Change>,
    accepts: impl Fn(&Version) -> bool,
    max_bytes: u64,
) -> ChangeBatch {
    let (mut taken, mut revision, mut revision_start, mut bytes) = (Vec::new(), 0, 0, 0);
    let mut earlier_bytes = 0;
    for (scanned, change) in changes.enumerate() {
        if change.version.mod_revision() != revision {
            (revision, revision_start, earlier_bytes) = (change.version.mod_revision(), taken.len(), bytes);
            if scanned >= MAX_SCANNED {
                return (taken.into(), earlier_bytes, Some(revision));
            }
        }
        if accepts(&change.version) {
            bytes += change.bytes();
            if bytes > max_bytes && revision_start > 0 {
                taken.truncate(revision_start);
                return (taken.into(), earlier_bytes, Some(revision));
            }
            taken.push(change.clone());
        }
    }
    (taken.into(), bytes, None)
}
