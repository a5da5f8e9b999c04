//! Raft configuration changes, in V1 and V2 form.

use std::borrow::Cow;

use crate::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};

/// Creates a configuration change for one member.
#[must_use]
pub fn new_conf_change_single(node_id: u64, kind: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle {
        change_type: kind as i32,
        node_id,
    }
}

/// A `ConfChange` or a `ConfChangeV2`.
pub trait ConfChangeI {
    /// Converts to a `ConfChangeV2`.
    fn into_v2(self) -> ConfChangeV2;
    /// Converts to a `ConfChangeV2`, borrowing if it already is one.
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;
    /// The V1 `ConfChange`, if this is one.
    fn as_v1(&self) -> Option<&ConfChange>;
}

impl ConfChangeI for ConfChange {
    fn into_v2(self) -> ConfChangeV2 {
        ConfChangeV2 {
            transition: ConfChangeTransition::Auto as i32,
            changes: vec![ConfChangeSingle {
                change_type: self.change_type,
                node_id: self.node_id,
            }],
            context: self.context,
        }
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Owned(self.clone().into_v2())
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        Some(self)
    }
}

impl ConfChangeI for ConfChangeV2 {
    fn into_v2(self) -> ConfChangeV2 {
        self
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Borrowed(self)
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        None
    }
}

impl ConfChangeV2 {
    /// `Some(auto_leave)` if the change enters joint consensus.
    #[must_use]
    pub fn enter_joint(&self) -> Option<bool> {
        match self.get_transition() {
            ConfChangeTransition::Auto => (self.changes.len() > 1).then_some(true),
            ConfChangeTransition::Implicit => Some(true),
            ConfChangeTransition::Explicit => Some(false),
        }
    }

    /// Whether the change leaves joint consensus.
    #[must_use]
    pub fn leave_joint(&self) -> bool {
        self.get_transition() == ConfChangeTransition::Auto && self.changes.is_empty()
    }
}

/// Whether two configurations are equal, ignoring member order.
#[must_use]
pub fn conf_state_eq(left: &ConfState, right: &ConfState) -> bool {
    let same = |left: &[u64], right: &[u64]| {
        left == right || left.iter().all(|id| right.contains(id)) && right.iter().all(|id| left.contains(id))
    };
    same(&left.voters, &right.voters)
        && same(&left.learners, &right.learners)
        && same(&left.voters_outgoing, &right.voters_outgoing)
        && same(&left.learners_next, &right.learners_next)
        && left.auto_leave == right.auto_leave
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_change_skips_joint_consensus_and_empty_change_leaves_it() {
        let single = |id| new_conf_change_single(id, ConfChangeType::AddNode);
        let change = |transition: ConfChangeTransition, changes| ConfChangeV2 {
            transition: transition as i32,
            changes,
            context: Vec::new(),
        };
        let one = change(ConfChangeTransition::Auto, vec![single(1)]);
        assert_eq!((one.enter_joint(), one.leave_joint()), (None, false));
        let two = change(ConfChangeTransition::Auto, vec![single(1), single(2)]);
        assert_eq!((two.enter_joint(), two.leave_joint()), (Some(true), false));
        let explicit = change(ConfChangeTransition::Explicit, vec![single(1)]);
        assert_eq!(explicit.enter_joint(), Some(false));
        let none = change(ConfChangeTransition::Auto, Vec::new());
        assert_eq!((none.enter_joint(), none.leave_joint()), (None, true));
    }

    #[test]
    fn v1_conf_change_converts_to_equivalent_v2() {
        let old = ConfChange {
            change_type: ConfChangeType::RemoveNode as i32,
            node_id: 7,
            context: vec![1],
            id: 3,
        };
        let new = old.as_v2().into_owned();
        assert_eq!(new.changes, [new_conf_change_single(7, ConfChangeType::RemoveNode)]);
        assert_eq!(new.context, [1]);
        assert!(old.as_v1().is_some() && new.as_v1().is_none());
    }

    #[test]
    fn conf_state_equality_ignores_member_order() {
        let members = |voters: [u64; 2]| ConfState::from((voters, [3]));
        assert!(conf_state_eq(&members([1, 2]), &members([2, 1])));
        assert!(!conf_state_eq(&members([1, 2]), &members([1, 4])));
    }
}
