//! Deduplicates proposals forwarded to the leader: each is accepted at most once per term.
//!
//! A forwarded message carries its target term and is dropped in any other term, so the leader can discard
//! this state when its term ends without ever accepting a duplicate.

use crate::entry::ProposalId;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of senders tracked per term for deduplication; a restarted member counts as a new sender.
/// Proposals from further senders are dropped until the next term.
const MAX_SENDERS: usize = 1_024;

/// How many recent proposal sequence numbers are remembered per follower to detect duplicates. A forwarded
/// proposal that arrives further out of order than this is dropped, and its request times out.
const DEDUP_WINDOW_SIZE: usize = 4_096;

#[derive(Default)]
pub(crate) struct ForwardDedup {
    senders: BTreeMap<u64, DedupWindow>,
}

#[derive(Default)]
struct DedupWindow {
    /// Lower end of the deduplication window: proposals with a smaller sequence number are dropped.
    floor: u64,
    accepted: BTreeSet<u64>,
}

impl ForwardDedup {
    /// Forgets all forwarded proposals seen so far. Called when a new term starts.
    pub(crate) fn clear(&mut self) {
        self.senders.clear();
    }

    /// Records a proposal forwarded by a follower. Returns `false` if it must be dropped as a possible duplicate.
    pub(crate) fn accept(&mut self, origin: ProposalId) -> bool {
        if self.senders.len() >= MAX_SENDERS && !self.senders.contains_key(&origin.incarnation) {
            return false;
        }
        let window = self.senders.entry(origin.incarnation).or_default();
        if origin.sequence < window.floor || !window.accepted.insert(origin.sequence) {
            return false;
        }
        if window.accepted.len() > DEDUP_WINDOW_SIZE
            && let Some(lowest) = window.accepted.pop_first()
        {
            window.floor = lowest + 1;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::{DEDUP_WINDOW_SIZE, ForwardDedup};
    use crate::entry::ProposalId;

    #[test]
    fn forwarded_proposal_is_accepted_once() {
        let mut forwards = ForwardDedup::default();
        let origin = |sequence| ProposalId {
            incarnation: 1,
            sequence,
        };
        assert!(forwards.accept(origin(5)));
        assert!(forwards.accept(origin(3)));
        assert!(!forwards.accept(origin(5)));
        assert!(!forwards.accept(origin(3)));
        assert!(forwards.accept(ProposalId {
            incarnation: 2,
            sequence: 5
        }));
    }

    #[test]
    fn sequence_below_the_window_is_rejected() {
        let mut forwards = ForwardDedup::default();
        let count = u64::try_from(DEDUP_WINDOW_SIZE).expect("small") + 10;
        assert!((0..count).all(|sequence| forwards.accept(ProposalId {
            incarnation: 1,
            sequence
        })));
        assert!((0..count).all(|sequence| !forwards.accept(ProposalId {
            incarnation: 1,
            sequence
        })));
    }
}
