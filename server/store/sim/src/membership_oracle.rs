//! Reference model of the membership, computed from the committed changes independently of the replica's
//! implementation.

use crate::invariants::{CheckResult, Invariant, require};
use berth_replica::{Membership, RaftMembershipChange};
use std::collections::BTreeSet;

/// The history of cluster memberships during a simulation run.
#[derive(Debug, Default)]
pub(crate) struct MembershipHistory {
    /// Each membership with the index of the entry that produced it, starting with the initial membership.
    steps: Vec<(u64, Membership)>,
    committed: Vec<RaftMembershipChange>,
    used_ids: BTreeSet<u64>,
}

impl MembershipHistory {
    pub(crate) fn new(initial_voters: &[u64]) -> MembershipHistory {
        MembershipHistory {
            steps: vec![(0, Membership::bootstrap(initial_voters))],
            committed: Vec::new(),
            used_ids: initial_voters.iter().copied().collect(),
        }
    }

    /// The membership as of an applied index, and the index of the entry that produced it.
    pub(crate) fn membership_at(&self, index: u64) -> Option<(u64, &Membership)> {
        let later = self.steps.partition_point(|(at, _)| *at <= index);
        let step = self.steps.get(later.checked_sub(1)?);
        step.map(|(at, membership)| (*at, membership))
    }

    pub(crate) fn newest(&self) -> Option<&Membership> {
        self.steps.last().map(|(_, membership)| membership)
    }

    pub(crate) fn has_committed(&self, change: &RaftMembershipChange) -> bool {
        self.committed.contains(change)
    }

    pub(crate) fn was_ever_member(&self, id: u64) -> bool {
        self.used_ids.contains(&id)
    }

    /// Whether the members that have the log entry at `index` form a quorum in either of the last two
    /// memberships before it. Both count because a leader may commit a membership change together with the
    /// entries after it.
    pub(crate) fn is_quorum(&self, index: u64, has_entry: impl Fn(u64) -> bool) -> bool {
        let before = self.steps.partition_point(|(at, _)| *at < index);
        let in_force = &self.steps[before.saturating_sub(2)..before];
        in_force.iter().any(|(_, membership)| membership.is_quorum(&has_entry))
    }

    /// Applies a committed membership change. A `change` of `None` stands for the entry that ends joint consensus.
    pub(crate) fn commit(&mut self, index: u64, change: Option<RaftMembershipChange>) -> CheckResult {
        let mut membership = self.newest().cloned().unwrap_or_default();
        let joint = membership.is_joint();
        let legal = match &change {
            None => {
                membership.outgoing.clear();
                membership.auto_leave = false;
                true
            }
            Some(RaftMembershipChange::AddLearner(member)) => {
                membership.members.insert(member.id, member.clone());
                membership.learners.insert(member.id) && self.used_ids.insert(member.id)
            }
            Some(RaftMembershipChange::Promote { id }) => {
                membership.learners.remove(id) && membership.voters.insert(*id)
            }
            Some(RaftMembershipChange::Remove { id }) => {
                let existed = membership.learners.remove(id) || membership.voters.remove(id);
                existed && !membership.voters.is_empty()
            }
            Some(RaftMembershipChange::Replace { old, new }) => {
                membership.outgoing = membership.voters.clone();
                membership.auto_leave = true;
                membership.voters.remove(old) && membership.learners.remove(new) && membership.voters.insert(*new)
            }
            Some(RaftMembershipChange::Update(member)) => {
                membership.members.insert(member.id, member.clone()).is_some()
            }
        };
        require(legal && (change.is_none() || !joint), Invariant::Membership, || {
            format!("{change:?} is committed at {index} after {:?}", self.newest())
        })?;
        let removed: Vec<u64> = membership
            .members
            .keys()
            .copied()
            .filter(|id| !membership.contains(*id))
            .collect();
        for id in removed {
            membership.members.remove(&id);
            membership.removed.insert(id);
        }
        self.committed.extend(change);
        self.steps.push((index, membership));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::MembershipHistory;
    use berth_replica::{Member, RaftMembershipChange};

    #[test]
    fn replacement_uses_joint_consensus_and_ids_are_not_reused() {
        let mut history = MembershipHistory::new(&[1, 2, 3]);
        history
            .commit(5, Some(RaftMembershipChange::AddLearner(Member::with_id(4))))
            .unwrap();
        history
            .commit(6, Some(RaftMembershipChange::Replace { old: 1, new: 4 }))
            .unwrap();
        history.commit(8, None).unwrap();
        assert!(history.membership_at(7).unwrap().1.is_joint());
        assert!(history.is_quorum(9, |id| id != 2));
        assert!(!history.is_quorum(9, |id| id > 3));
        assert!(history.newest().unwrap().removed.contains(&1));
        assert!(
            history
                .commit(9, Some(RaftMembershipChange::AddLearner(Member::with_id(1))))
                .is_err()
        );
    }
}
