//! Deduplicates proposals forwarded to the leader: each is accepted at most once per term.
//!
//! A forwarded message carries its target term and is dropped in any other term, so the leader can discard
//! this state when its term ends without ever accepting a duplicate.

use crate::entry::ProposalId;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum sender incarnations tracked per term; a member adds one only by restarting. Proposals from further
/// senders are dropped until the next term.
const MAX_SENDERS: usize = 1_024;

/// Number of sequence numbers remembered per sender, which limits how far forwarded proposals can be
/// reordered. An older proposal is dropped and its request times out.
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
    /// Resets the state for a new term.
    pub(crate) fn clear(&mut self) {
        self.senders.clear();
    }

    /// Records the proposal; returns whether it is new.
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
