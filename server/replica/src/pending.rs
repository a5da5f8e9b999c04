//! Proposals that wait for their answer. Each leaves this table once, with the one reply it gets.

use crate::input::{Millis, RequestId};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Pending {
    next: u64,
    /// By sequence; as deadlines rise with it, the first one is always the next to time out.
    waiting: BTreeMap<u64, Waiter>,
    /// Where in the log this member, as leader, put a proposal: index to sequence.
    by_index: BTreeMap<u64, u64>,
}

struct Waiter {
    id: RequestId,
    deadline: Millis,
}

/// What became of the proposal placed at an index, when that index was applied.
pub(crate) struct Resolution {
    /// The proposal that was applied just now and waits here.
    pub(crate) applied: Option<RequestId>,
    /// The proposal that had been put at this index and lost its place to another leader's entry.
    pub(crate) superseded: Option<RequestId>,
}

impl Pending {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a waiter and gives the sequence that its entry carries.
    pub(crate) fn add(&mut self, id: RequestId, deadline: Millis) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.waiting.insert(sequence, Waiter { id, deadline });
        sequence
    }

    /// Whether somebody still waits for this proposal.
    pub(crate) fn contains(&self, sequence: u64) -> bool {
        self.waiting.contains_key(&sequence)
    }

    /// The proposal stands in this member's log. An older one at the same index was cut off here, but may live on in
    /// another member's log: it keeps waiting.
    pub(crate) fn set_index(&mut self, sequence: u64, index: u64) {
        self.by_index.insert(index, sequence);
    }

    /// Takes back a proposal that Raft refused.
    pub(crate) fn remove(&mut self, sequence: u64) -> Option<RequestId> {
        self.waiting.remove(&sequence).map(|waiter| waiter.id)
    }

    /// The entry at `index` is applied; `own` is its sequence if it came from this life of this member.
    pub(crate) fn resolve(&mut self, index: u64, own: Option<u64>) -> Resolution {
        let overwritten = self
            .by_index
            .remove(&index)
            .filter(|sequence| own != Some(*sequence));
        Resolution {
            applied: own.and_then(|sequence| self.remove(sequence)),
            superseded: overwritten.and_then(|sequence| self.remove(sequence)),
        }
    }

    /// Takes those placed at or before an index that a snapshot jumped over.
    pub(crate) fn drain_through(&mut self, index: u64) -> Vec<RequestId> {
        let beyond = self.by_index.split_off(&(index + 1));
        let skipped = std::mem::replace(&mut self.by_index, beyond);
        skipped
            .into_values()
            .filter_map(|sequence| self.remove(sequence))
            .collect()
    }

    /// Takes those whose time is up.
    pub(crate) fn expire(&mut self, now: Millis) -> Vec<RequestId> {
        let mut expired = Vec::new();
        while let Some(first) = self.waiting.first_entry() {
            if first.get().deadline > now {
                break;
            }
            expired.push(first.remove().id);
        }
        if !expired.is_empty() {
            let waiting = &self.waiting;
            self.by_index.retain(|_, sequence| waiting.contains_key(sequence));
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::Pending;
    use crate::input::RequestId;

    #[test]
    fn proposal_is_resolved_once() {
        let mut pending = Pending::default();
        let sequence = pending.add(RequestId(9), 100);
        pending.set_index(sequence, 5);
        assert_eq!(pending.resolve(5, Some(sequence)).applied, Some(RequestId(9)));
        assert!(pending.resolve(6, Some(sequence)).applied.is_none());
        assert!(pending.expire(1_000).is_empty());
    }

    #[test]
    fn other_entry_at_the_same_index_supersedes_a_proposal() {
        let mut pending = Pending::default();
        let sequence = pending.add(RequestId(9), 100);
        pending.set_index(sequence, 5);
        let resolution = pending.resolve(5, None);
        assert!(resolution.applied.is_none());
        assert_eq!(resolution.superseded, Some(RequestId(9)));
        assert_eq!(pending.len(), 0);
    }

    #[test]
    fn truncated_proposal_committed_elsewhere_still_gets_a_reply() {
        let mut pending = Pending::default();
        let first = pending.add(RequestId(1), 100);
        pending.set_index(first, 5);
        let second = pending.add(RequestId(2), 100);
        pending.set_index(second, 5);
        let resolution = pending.resolve(5, Some(first));
        assert_eq!(resolution.applied, Some(RequestId(1)));
        assert_eq!(resolution.superseded, Some(RequestId(2)));
    }

    #[test]
    fn proposals_expire_in_order_and_a_snapshot_drains_skipped_ones() {
        let mut pending = Pending::default();
        for (id, deadline) in [(1, 10), (2, 20), (3, 30)] {
            let sequence = pending.add(RequestId(id), deadline);
            pending.set_index(sequence, id);
        }
        assert_eq!(pending.expire(10), [RequestId(1)]);
        assert_eq!(pending.drain_through(2), [RequestId(2)]);
        assert_eq!(pending.len(), 1);
    }
}
