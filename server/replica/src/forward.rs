//! Writes that other members forward to this leader: each is taken at most once in a term.
//!
//! A forwarded message names the term it was meant for and is dropped in any other, so what the leader remembers
//! may die with its term: no copy of a message can be taken twice.

use crate::entry::Origin;
use std::collections::{BTreeMap, BTreeSet};

/// Lives of other members seen in one term; there is one more only when a member restarts. Beyond, forwards are dropped
/// until the next term.
const MAX_SENDERS: usize = 1_024;

/// Sequences remembered for each sender: the network may deliver that far out of order. An older one is dropped, and
/// its sender's request times out.
const DEDUP_WINDOW_SIZE: usize = 4_096;

#[derive(Default)]
pub(crate) struct ForwardDedup {
    senders: BTreeMap<u64, DedupWindow>,
}

#[derive(Default)]
struct DedupWindow {
    /// Everything below was taken or is given up.
    floor: u64,
    accepted: BTreeSet<u64>,
}

impl ForwardDedup {
    /// A new term has begun.
    pub(crate) fn clear(&mut self) {
        self.senders.clear();
    }

    /// Whether this is the first time; it counts as taken then.
    pub(crate) fn accept(&mut self, origin: Origin) -> bool {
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
    use crate::entry::Origin;

    #[test]
    fn forwarded_proposal_is_accepted_once() {
        let mut forwards = ForwardDedup::default();
        let origin = |sequence| Origin {
            incarnation: 1,
            sequence,
        };
        assert!(forwards.accept(origin(5)));
        assert!(forwards.accept(origin(3)));
        assert!(!forwards.accept(origin(5)));
        assert!(!forwards.accept(origin(3)));
        assert!(forwards.accept(Origin {
            incarnation: 2,
            sequence: 5
        }));
    }

    #[test]
    fn sequence_below_the_window_is_rejected() {
        let mut forwards = ForwardDedup::default();
        let count = u64::try_from(DEDUP_WINDOW_SIZE).expect("small") + 10;
        assert!((0..count).all(|sequence| forwards.accept(Origin {
            incarnation: 1,
            sequence
        })));
        assert!((0..count).all(|sequence| !forwards.accept(Origin {
            incarnation: 1,
            sequence
        })));
    }
}
