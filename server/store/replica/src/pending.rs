//! Pending proposals. Each is removed from this table exactly once and gets exactly one reply.

use crate::input::{Millis, RequestId};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct PendingProposals {
    next: u64,
    /// Pending proposals by sequence number. Deadlines increase with that number, so the first entry always
    /// times out next.
    waiting: BTreeMap<u64, Waiter>,
    /// Maps log index to sequence number for proposals that this member appended as leader.
    by_index: BTreeMap<u64, u64>,
}

struct Waiter {
    id: RequestId,
    deadline: Millis,
}

/// The pending proposals resolved by applying a log index.
pub(crate) struct ResolvedProposals {
    /// The request ID of the proposal whose log entry was just applied, if it was pending.
    pub(crate) applied: Option<RequestId>,
    /// The proposal that was appended at this index but overwritten by another leader's entry.
    pub(crate) superseded: Option<RequestId>,
}

impl PendingProposals {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Registers a request as pending until `deadline`. Returns the sequence number that identifies its log entry.
    pub(crate) fn add(&mut self, id: RequestId, deadline: Millis) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.waiting.insert(sequence, Waiter { id, deadline });
        sequence
    }

    /// Whether this proposal is still pending.
    pub(crate) fn contains(&self, sequence: u64) -> bool {
        self.waiting.contains_key(&sequence)
    }

    /// Records the local log index of a proposal. An older proposal that had this index stays pending: it was
    /// truncated from the local log but may survive in another member's.
    pub(crate) fn set_index(&mut self, sequence: u64, index: u64) {
        self.by_index.insert(index, sequence);
    }

    /// Removes a proposal, for example one that Raft rejected.
    pub(crate) fn remove(&mut self, sequence: u64) -> Option<RequestId> {
        self.waiting.remove(&sequence).map(|waiter| waiter.id)
    }

    /// Removes and returns the proposals that applying the entry at `index` completes or supersedes. `own` is
    /// the entry's sequence number if this member proposed it since its last start.
    pub(crate) fn resolve(&mut self, index: u64, own: Option<u64>) -> ResolvedProposals {
        let overwritten = self.by_index.remove(&index).filter(|sequence| own != Some(*sequence));
        ResolvedProposals {
            applied: own.and_then(|sequence| self.remove(sequence)),
            superseded: overwritten.and_then(|sequence| self.remove(sequence)),
        }
    }

    /// Removes and returns the pending proposals with a log index up to `index`. Called after installing a
    /// snapshot that covers them.
    pub(crate) fn drain_through(&mut self, index: u64) -> Vec<RequestId> {
        let beyond = self.by_index.split_off(&(index + 1));
        let skipped = std::mem::replace(&mut self.by_index, beyond);
        skipped
            .into_values()
            .filter_map(|sequence| self.remove(sequence))
            .collect()
    }

    /// Removes and returns the proposals that have timed out.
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
    use super::PendingProposals;
    use crate::input::RequestId;

    #[test]
    fn proposal_is_resolved_once() {
        let mut pending = PendingProposals::default();
        let sequence = pending.add(RequestId(9), 100);
        pending.set_index(sequence, 5);
        assert_eq!(pending.resolve(5, Some(sequence)).applied, Some(RequestId(9)));
        assert!(pending.resolve(6, Some(sequence)).applied.is_none());
        assert!(pending.expire(1_000).is_empty());
    }

    #[test]
    fn other_entry_at_the_same_index_supersedes_a_proposal() {
        let mut pending = PendingProposals::default();
        let sequence = pending.add(RequestId(9), 100);
        pending.set_index(sequence, 5);
        let resolution = pending.resolve(5, None);
        assert!(resolution.applied.is_none());
        assert_eq!(resolution.superseded, Some(RequestId(9)));
        assert_eq!(pending.len(), 0);
    }

    #[test]
    fn truncated_proposal_committed_elsewhere_still_gets_a_reply() {
        let mut pending = PendingProposals::default();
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
        let mut pending = PendingProposals::default();
        for (id, deadline) in [(1, 10), (2, 20), (3, 30)] {
            let sequence = pending.add(RequestId(id), deadline);
            pending.set_index(sequence, id);
        }
        assert_eq!(pending.expire(10), [RequestId(1)]);
        assert_eq!(pending.drain_through(2), [RequestId(2)]);
        assert_eq!(pending.len(), 1);
    }
}
