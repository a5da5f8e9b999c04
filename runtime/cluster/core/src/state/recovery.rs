//! The record that `berth cluster restore-quorum` leaves in the store, and which other stores it replaces.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Orders recoveries. The default precedes all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Epoch {
    /// In Unix seconds, but always after the store's previous recovery.
    pub(crate) time: i64,
    /// The Raft cluster ID that the recovery created.
    pub(crate) cluster: u64,
}

/// A store's latest recovery from a lost quorum; the default if it had none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recovery {
    pub(crate) epoch: Epoch,
    /// The Raft cluster IDs that the store had before.
    pub(crate) ancestors: BTreeSet<u64>,
}

impl Recovery {
    pub(crate) fn parse(value: Option<&str>) -> Self {
        value
            .and_then(|text| berth_wire::json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Whether a member of the Raft cluster `cluster` with the record `other` must give way. Of two recoveries from one
    /// ancestor, the later one wins: its operator has declared the other's hosts lost.
    pub(crate) fn supersedes(&self, cluster: u64, other: &Self) -> bool {
        let is_related = self.ancestors.contains(&cluster) || !self.ancestors.is_disjoint(&other.ancestors);
        is_related && self.epoch.cluster != cluster && self.epoch > other.epoch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recovery(time: i64, cluster: u64, ancestors: &[u64]) -> Recovery {
        Recovery {
            epoch: Epoch { time, cluster },
            ancestors: ancestors.iter().copied().collect(),
        }
    }

    #[test]
    fn recovery_supersedes_only_its_ancestors_and_earlier_rivals() {
        let (none, first, second) = (Recovery::default(), recovery(10, 2, &[1]), recovery(20, 3, &[1, 2]));
        assert!(second.supersedes(1, &none) && second.supersedes(2, &first));
        assert!(!first.supersedes(3, &second) && !none.supersedes(2, &first));
        assert!(!second.supersedes(3, &first), "a new member that is behind");
        assert!(!second.supersedes(9, &none), "a restored backup");
        assert!(!second.supersedes(9, &second), "--force-new-cluster");
        let rival = recovery(10, 7, &[1]);
        assert!(rival.supersedes(2, &first) && !first.supersedes(7, &rival));
    }
}
