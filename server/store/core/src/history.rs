//! The store's recent events, for watches that start at a past index.

use crate::digest::mix;
use crate::event::Event;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of indexes kept in the event history. Clients rely on this number; older events are discarded.
pub const MAX_HISTORY_EVENTS: usize = 1000;

/// The most that a node of an event takes in a snapshot beside its key and value.
const STORED_NODE_OVERHEAD_BYTES: usize = 48;

/// The event history: one slot per index, empty if the index has no visible event.
#[derive(Clone, Default)]
pub(crate) struct History {
    slots: VecDeque<Option<Arc<Event>>>,
    /// The newest store index in the event history.
    newest: u64,
    /// A running hash of all events so far.
    hash: u64,
    /// What `hash` was before each of the latest slots. Snapshots do not have it.
    earlier_hashes: VecDeque<u64>,
    bytes: usize,
}

/// Estimates the memory that keeping an event in the history costs. Only the larger of its old and new values
/// is counted, because the new value is shared with the key tree or a later event (unless its directory was
/// removed).
fn retained_bytes(event: &Event) -> usize {
    let values = [Some(&event.node), event.prev.as_ref()]
        .map(|node| node.and_then(|node| node.value.as_deref()).map_or(0, <[u8]>::len));
    event.node.key.as_bytes().len() + values[0].max(values[1])
}

/// Estimates an event's size in a snapshot, where it shares nothing with the keys or with other events.
fn stored_bytes(event: &Event) -> u64 {
    let nodes = std::iter::once(&event.node).chain(&event.prev);
    let bytes = nodes.map(|node| {
        STORED_NODE_OVERHEAD_BYTES + node.key.as_bytes().len() + node.value.as_deref().map_or(0, <[u8]>::len)
    });
    bytes.sum::<usize>() as u64
}

impl History {
    /// Rebuilds the event history from its slots (one optional event per store index), the newest store index
    /// and the running hash of all events.
    pub(crate) fn from_slots(slots: VecDeque<Option<Arc<Event>>>, newest: u64, hash: u64) -> History {
        let bytes = slots.iter().flatten().map(|event| retained_bytes(event)).sum();
        History {
            slots,
            newest,
            hash,
            earlier_hashes: VecDeque::new(),
            bytes,
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, event: Option<Arc<Event>>) {
        if self.earlier_hashes.len() == MAX_HISTORY_EVENTS {
            self.earlier_hashes.pop_front();
        }
        self.earlier_hashes.push_back(self.hash);
        self.hash = match &event {
            Some(event) => event.mix_into_hash(self.hash),
            None => mix(self.hash, 0),
        };
        if self.slots.len() == MAX_HISTORY_EVENTS {
            self.bytes -= self.slots.pop_front().flatten().as_deref().map_or(0, retained_bytes);
        }
        self.bytes += event.as_deref().map_or(0, retained_bytes);
        self.slots.push_back(event);
        self.newest += 1;
    }

    /// An estimate of its size in a snapshot.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.slots.iter().flatten().map(|event| stored_bytes(event)).sum()
    }

    /// Drops the oldest slots until the others take at most `max_bytes` in a snapshot.
    pub(crate) fn shorten(&mut self, max_bytes: u64) {
        let mut total = 0;
        let last_dropped = self.slots.iter().rposition(|slot| {
            total += slot.as_deref().map_or(0, stored_bytes);
            total > max_bytes
        });
        let Some(last_dropped) = last_dropped else { return };

        let kept = self.slots.split_off(last_dropped + 1);
        *self = History::from_slots(kept, self.newest, self.hash);
    }

    /// The oldest retained index, or `None` if no event has been discarded.
    pub(crate) fn oldest_if_truncated(&self) -> Option<u64> {
        let oldest = self.newest - self.slots.len() as u64 + 1;
        (oldest > 1).then_some(oldest)
    }

    /// Visible events with an index of at least `since`, oldest first.
    pub(crate) fn events_since(&self, since: u64) -> impl Iterator<Item = &Arc<Event>> {
        let first = self.newest - self.slots.len() as u64 + 1;
        let skip = usize::try_from(since.saturating_sub(first)).unwrap_or(usize::MAX);
        self.slots.range(skip.min(self.slots.len())..).flatten()
    }

    pub(crate) fn slots(&self) -> &VecDeque<Option<Arc<Event>>> {
        &self.slots
    }

    /// The running hash as of `index`, if it is still known.
    pub(crate) fn hash_at(&self, index: u64) -> Option<u64> {
        let age = usize::try_from(self.newest.checked_sub(index)?).ok()?;
        self.earlier_hashes.iter().chain([&self.hash]).nth_back(age).copied()
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }
}
