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
use feed::{Feed, Order, Run};
use index::Index;
use slab::Slab;
use std::ops::ControlFlow;
use std::sync::Arc;
use summary::Summary;

/// Changes that one call looks through for a watch that is behind, before it stops at the end of a revision.
const MAX_SCANNED: usize = 1_024;

/// Bytes of compacted changes that all queues may keep for their readers. Beyond that, the compaction overtakes those.
const MAX_KEPT_BYTES: u64 = 16 << 20;

/// The work of handing changes to their feeds at a time. Beyond it the watches find them, outside of the event loop.
const MAX_STEPS: usize = 16 << 20;

/// What a watch wants to hear of.
#[derive(Clone, Debug, Default)]
pub struct Interest {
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

impl Interest {
    /// Its keys.
    pub fn span(&self) -> Span<'_> {
        Span::new(&self.key, &self.end)
    }

    /// Whether it is neither one key nor a prefix. Each change is compared with each such range.
    pub fn is_range(&self) -> bool {
        !self.end.is_empty() && berth_etcd3::kv::prefix_end(&self.key) != self.end
    }

    fn wants(&self, version: &Version) -> bool {
        let is_filtered = if version.is_tombstone() {
            self.no_deletes
        } else {
            self.no_puts
        };
        !is_filtered && version.modified() >= self.start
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
    pub audience: usize,
}

/// A compaction at this revision took changes that a watch has not had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overtaken(pub i64);

/// Where a watch finds its next changes.
#[derive(Clone, Copy, Debug)]
enum Place {
    /// It has had all.
    Idle,
    /// It joined its feed at this revision. If the feed does not serve that any more, it is behind.
    Queued(i64),
    /// It reads the history from this revision on.
    Behind(i64),
}

#[derive(Debug)]
struct Watch<T> {
    interest: Interest,
    owner: T,
    feed: usize,
    place: Place,
}

/// All watches of a member. `T` tells who owns one.
#[derive(Debug)]
pub struct Watches<T> {
    keyspace: Arc<Keyspace>,
    slots: Slab<Watch<T>>,
    feeds: Slab<Feed>,
    index: Index,
    summary: Summary,
}

impl<T> Watches<T> {
    /// None yet, at this state.
    pub fn new(keyspace: Arc<Keyspace>) -> Watches<T> {
        Watches {
            keyspace,
            slots: Slab::new(),
            feeds: Slab::new(),
            index: Index::default(),
            summary: Summary::default(),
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
            match watch.place {
                Place::Idle => {}
                Place::Queued(from) if feed.serves(from) => waiting += feed.since(from).len(),
                Place::Queued(_) | Place::Behind(_) => behind += 1,
            }
        }
        (behind, waiting)
    }

    /// Opens a watch. Its owner calls [`Watches::take`] once without being told to.
    pub fn open(&mut self, interest: Interest, owner: T) -> WatchSlot {
        let number = self.index.add(&interest, || self.feeds.insert(Feed::default()));
        let feed = &mut self.feeds[number];
        feed.watches += 1;
        let place = if interest.start <= self.keyspace.revision() {
            Place::Behind(interest.start)
        } else {
            feed.idle.insert(&interest, self.slots.vacant_key());
            Place::Idle
        };
        WatchSlot(self.slots.insert(Watch {
            interest,
            owner,
            feed: number,
            place,
        }))
    }

    /// Closes a watch.
    pub fn close(&mut self, WatchSlot(slot): WatchSlot) {
        let Some(watch) = self.slots.try_remove(slot) else {
            return;
        };
        let feed = &mut self.feeds[watch.feed];
        feed.watches -= 1;
        feed.idle.remove(&watch.interest, slot);
        if let Place::Queued(from) = watch.place {
            feed.leave(from);
        }
        if feed.watches == 0 {
            self.feeds.remove(watch.feed);
            self.index.remove(&watch.interest);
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
        let changes = keyspace.history.len() - keyspace.history.place(next);
        if next < keyspace.compacted() || changes.saturating_mul(self.index.steps()) > MAX_STEPS {
            return self.jump(next, wake);
        }
        let mut concerned = Vec::new();
        for change in keyspace.changes_since(next) {
            concerned.clear();
            concerned.extend(self.index.find(change.version.key()));
            let audience = concerned.iter().map(|feed| self.feeds[*feed].watches).sum();
            for feed in &concerned {
                let (feed, revision) = (&mut self.feeds[*feed], change.version.modified());
                for slot in feed.idle.take(&change.version) {
                    let watch = &mut self.slots[slot];
                    watch.place = feed.join(revision);
                    wake(&watch.owner);
                }
                feed.audience = audience;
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
            .map(|(number, feed)| (feed.bytes_through(revision), number));
        let mut kept: Vec<(u64, usize)> = kept.filter(|(bytes, _)| *bytes > 0).collect();
        kept.sort_unstable();
        let mut total = 0;
        for (bytes, number) in kept {
            total += bytes;
            if total > MAX_KEPT_BYTES {
                self.feeds[number].drop_through(revision);
            }
        }
    }

    /// No watch is told of the revisions from `next` on: they came in a snapshot, or are too many. Each reads the history.
    fn jump(&mut self, next: i64, mut wake: impl FnMut(&T)) {
        for (_, feed) in &mut self.feeds {
            feed.interrupt();
            for slot in feed.idle.take_all() {
                let watch = &mut self.slots[slot];
                watch.place = Place::Behind(next.max(watch.interest.start));
                wake(&watch.owner);
            }
        }
    }

    /// The next changes of a watch: as many whole revisions as have `most_bytes`, and at least one.
    pub fn take(&mut self, WatchSlot(slot): WatchSlot, most_bytes: u64) -> Result<Batch, Overtaken> {
        let keyspace = &self.keyspace;
        let mut batch = Batch {
            changes: Arc::default(),
            bytes: 0,
            through: keyspace.revision(),
            more: false,
            audience: 0,
        };
        let Some(watch) = self.slots.get_mut(slot) else {
            return Ok(batch);
        };
        let (feed, interest) = (&mut self.feeds[watch.feed], &watch.interest);
        let next;
        match watch.place {
            Place::Idle => return Ok(batch),
            Place::Queued(from) if feed.serves(from) => {
                let order = Order {
                    from,
                    no_puts: interest.no_puts,
                    no_deletes: interest.no_deletes,
                    most_bytes,
                };
                let wants = |version: &Version| interest.wants(version);
                (batch.changes, batch.bytes, next) =
                    feed.run(order, |feed| fill(feed.since(from), wants, most_bytes));
                batch.audience = feed.audience;
                watch.place = next.map_or(Place::Idle, |next| feed.join(next));
                feed.leave(from);
            }
            Place::Queued(from) | Place::Behind(from) if from < keyspace.compacted() => {
                return Err(Overtaken(keyspace.compacted()));
            }
            Place::Queued(from) | Place::Behind(from) => {
                let wants =
                    |version: &Version| interest.span().contains(version.key()) && interest.wants(version);
                (batch.changes, batch.bytes, next) = match self.summary.skip(keyspace, interest.span(), from)
                {
                    ControlFlow::Break(from) if from <= keyspace.revision() => {
                        (Arc::default(), 0, Some(from))
                    }
                    ControlFlow::Break(from) | ControlFlow::Continue(from) => {
                        fill(keyspace.changes_since(from), wants, most_bytes)
                    }
                };
                watch.place = next.map_or(Place::Idle, Place::Behind);
            }
        }
        match next {
            Some(next) => (batch.through, batch.more) = (next - 1, true),
            None => feed.idle.insert(interest, slot),
        }
        Ok(batch)
    }
}

/// Takes the wanted changes of whole revisions.
fn fill<'a>(
    changes: impl Iterator<Item = &'a Change>,
    wants: impl Fn(&Version) -> bool,
    most_bytes: u64,
) -> Run {
    let (mut taken, mut revision, mut begins_at, mut bytes) = (Vec::new(), 0, 0, 0);
    let mut earlier_bytes = 0;
    for (scanned, change) in changes.enumerate() {
        if change.version.modified() != revision {
            (revision, begins_at, earlier_bytes) = (change.version.modified(), taken.len(), bytes);
            if scanned >= MAX_SCANNED {
                return (taken.into(), earlier_bytes, Some(revision));
            }
        }
        if wants(&change.version) {
            bytes += change.bytes();
            if bytes > most_bytes && begins_at > 0 {
                taken.truncate(begins_at);
                return (taken.into(), earlier_bytes, Some(revision));
            }
            taken.push(change.clone());
        }
    }
    (taken.into(), bytes, None)
}
