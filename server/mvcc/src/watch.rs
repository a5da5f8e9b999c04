//! Watches. Each is a place in the history: one that is up to date is handed the changes that concern it, and one that is behind
//! reads the history by itself until it has caught up. So a slow reader costs nothing, and no change falls between the two ways.

mod index;

use crate::history::Change;
use crate::keyspace::Keyspace;
use crate::span::Span;
use crate::version::Version;
use berth_etcd3::Bytes;
use index::Index;
use std::collections::VecDeque;
use std::sync::Arc;

/// Changes that wait for one watch. With more, it falls behind.
const MAX_QUEUED: usize = 1_000;

/// Changes that one call looks through for a watch that is behind, before it stops at the end of a revision.
const MAX_SCANNED: usize = 1_024;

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
    /// The changes; maybe none.
    pub changes: Vec<Change>,
    /// With them the watch has had everything up to this revision.
    pub through: i64,
    /// There is more, and nobody will say so.
    pub more: bool,
    /// How many watches got the last change that was handed to this one.
    pub audience: usize,
}

/// A compaction at this revision took changes that a watch has not had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overtaken(pub i64);

#[derive(Debug)]
struct Watch<T> {
    interest: Interest,
    owner: T,
    queue: VecDeque<Change>,
    /// The revision from which it reads the history by itself.
    behind: Option<i64>,
    /// See [`Batch::audience`].
    audience: usize,
}

impl<T> Watch<T> {
    fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.behind.is_none()
    }

    /// It has had nothing of `revision`, unless that is in its queue.
    fn fall_behind(&mut self, revision: i64) {
        let first = self.queue.front().map(|change| change.version.modified());
        self.behind
            .get_or_insert(first.unwrap_or(revision).max(self.interest.start));
        self.queue = VecDeque::new();
    }
}

/// All watches of a member. `T` tells who owns one.
#[derive(Debug)]
pub struct Watches<T> {
    keyspace: Arc<Keyspace>,
    slots: Vec<Option<Watch<T>>>,
    free: Vec<usize>,
    index: Index,
}

impl<T> Watches<T> {
    /// None yet, at this state.
    pub fn new(keyspace: Arc<Keyspace>) -> Watches<T> {
        Watches {
            keyspace,
            slots: Vec::new(),
            free: Vec::new(),
            index: Index::default(),
        }
    }

    /// The state that the watches have come to.
    pub fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// How many are open.
    pub fn count(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// How many are behind, and how many changes wait for the others.
    pub fn backlog(&self) -> (usize, usize) {
        let open = || self.slots.iter().flatten();
        let behind = open().filter(|watch| watch.behind.is_some()).count();
        (behind, open().map(|watch| watch.queue.len()).sum())
    }

    /// Opens a watch. Its owner calls [`Watches::take`] once without being told to.
    pub fn open(&mut self, interest: Interest, owner: T) -> WatchSlot {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.index.add(interest.span(), slot);
        self.slots[slot] = Some(Watch {
            behind: Some(interest.start).filter(|start| *start <= self.keyspace.revision()),
            interest,
            owner,
            queue: VecDeque::new(),
            audience: 0,
        });
        WatchSlot(slot)
    }

    /// Closes a watch.
    pub fn close(&mut self, WatchSlot(slot): WatchSlot) {
        if let Some(watch) = self.slots.get_mut(slot).and_then(Option::take) {
            self.index.remove(watch.interest.span(), slot);
            self.free.push(slot);
        }
    }

    /// Goes on to a later state, and names the owners of watches that had nothing to take and have something now.
    pub fn advance(&mut self, keyspace: &Arc<Keyspace>, mut wake: impl FnMut(&T)) {
        let next = self.keyspace.revision() + 1;
        self.keyspace = Arc::clone(keyspace);
        if self.count() == 0 || next > keyspace.revision() {
            return;
        }
        if next < keyspace.compacted() {
            // The member jumped ahead by a snapshot.
            for watch in self.slots.iter_mut().flatten() {
                if watch.is_idle() {
                    wake(&watch.owner);
                }
                watch.fall_behind(next);
            }
            return;
        }
        let mut concerned = Vec::new();
        for change in keyspace.changes_since(next) {
            concerned.clear();
            self.index.find(change.version.key(), |slot| concerned.push(slot));
            for slot in &concerned {
                let Some(watch) = &mut self.slots[*slot] else {
                    continue;
                };
                if watch.behind.is_some() || !watch.interest.wants(&change.version) {
                    continue;
                }
                watch.audience = concerned.len();
                if watch.queue.is_empty() {
                    wake(&watch.owner);
                }
                watch.queue.push_back(change.clone());
                if watch.queue.len() > MAX_QUEUED {
                    watch.fall_behind(change.version.modified());
                }
            }
        }
    }

    /// The next changes of a watch: as many whole revisions as have `most_bytes`, and at least one.
    pub fn take(&mut self, WatchSlot(slot): WatchSlot, most_bytes: u64) -> Result<Batch, Overtaken> {
        let keyspace = &self.keyspace;
        let mut batch = Batch {
            changes: Vec::new(),
            through: keyspace.revision(),
            more: false,
            audience: 0,
        };
        let Some(Some(watch)) = self.slots.get_mut(slot) else {
            return Ok(batch);
        };
        batch.audience = std::mem::take(&mut watch.audience);
        let next = match watch.behind {
            Some(from) if from < keyspace.compacted() => return Err(Overtaken(keyspace.compacted())),
            Some(from) => {
                let Watch { interest, .. } = watch;
                let wants =
                    |version: &Version| interest.span().contains(version.key()) && interest.wants(version);
                watch.behind = fill(
                    &mut batch.changes,
                    keyspace.changes_since(from),
                    wants,
                    most_bytes,
                );
                watch.behind
            }
            None if watch.queue.iter().map(Change::bytes).sum::<u64>() <= most_bytes => {
                batch.changes = std::mem::take(&mut watch.queue).into();
                None
            }
            None => {
                let next = fill(&mut batch.changes, watch.queue.iter(), |_| true, most_bytes);
                watch.queue.drain(..batch.changes.len());
                if next.is_none() {
                    watch.queue = VecDeque::new();
                }
                next
            }
        };
        if let Some(next) = next {
            (batch.through, batch.more) = (next - 1, true);
        }
        Ok(batch)
    }
}

/// Takes the wanted changes of whole revisions, and gives the first revision that it left.
fn fill<'a>(
    taken: &mut Vec<Change>,
    changes: impl Iterator<Item = &'a Change>,
    wants: impl Fn(&Version) -> bool,
    most_bytes: u64,
) -> Option<i64> {
    let (mut revision, mut begins_at, mut bytes) = (0, 0, 0);
    for (scanned, change) in changes.enumerate() {
        if change.version.modified() != revision {
            (revision, begins_at) = (change.version.modified(), taken.len());
            if scanned >= MAX_SCANNED {
                return Some(revision);
            }
        }
        if wants(&change.version) {
            bytes += change.bytes();
            if bytes > most_bytes && begins_at > 0 {
                taken.truncate(begins_at);
                return Some(revision);
            }
            taken.push(change.clone());
        }
    }
    None
}
