//! Placed containers follow their volumes by a handover, which is reverted exactly when its move is missing.

use std::collections::BTreeSet;

use berth_wire::ids::ContainerId;

use crate::causes::{ContainerCause, text_of};
use crate::containers::group::{ColocationGroup, GroupMember};
use crate::scheduler::moves::{FailedHosts, PlanNote, Relocation};
use crate::scheduler::round::SchedulingRound;
use crate::schema::{Container, ContainerState, State, Stored};
use crate::volumes::{MovePhase, VolumeMove};

impl<'a> SchedulingRound<'a, '_> {
    /// Handles a group that takes part in a volume move, which rules out any other move. Returns false for others.
    pub(in crate::scheduler) fn follow_volume_move(&mut self, group: &ColocationGroup<'a>) -> bool {
        let state = self.state;
        let Some(moving) = state.volume_moves.values().find(|moving| takes_part(group, moving)) else {
            return false;
        };
        self.mark_moving(group);
        if moving.phase < MovePhase::Stopping {
            self.hold_for_volumes(group);
        } else if moving.phase >= MovePhase::Committed
            && let Some(failed) = group.failed_member()
        {
            self.retry_when_due(group, failed, FailedHosts::Remember);
        }
        true
    }

    /// Keeps a group with volumes on a host that drains its volumes. Returns false for other groups.
    pub(in crate::scheduler) fn hold_for_volumes(&mut self, group: &ColocationGroup<'a>) -> bool {
        let Some(note) = self.held_by_volumes.remove(group.first().id) else {
            return false;
        };
        self.delete_move_orders(group);
        match note {
            PlanNote::Stays(cause) => self.keep_on_host(group, Some(cause)),
            PlanNote::Waits(_) | PlanNote::Nothing => self.update_plans(group, None, note),
        }
        true
    }

    pub(super) fn hand_over_with_volumes(&mut self, groups: &[&ColocationGroup<'a>], moving: &'a Stored<VolumeMove>) {
        let host_name = self.state.host_name(&moving.source).to_owned();
        let reasons = [text_of(ContainerCause::MovedWithVolumes { host_name })];
        for group in groups.iter().filter(|group| !group.first().container.is_handing_over()) {
            self.relocate(group, &moving.value.target, &reasons, Relocation::WithVolumes(moving));
        }
    }
}

pub(super) fn takes_part(group: &ColocationGroup<'_>, moving: &VolumeMove) -> bool {
    group
        .members
        .iter()
        .any(|member| moving.containers.contains_key(member.id))
}

/// The containers that are handing over for this move.
pub(super) fn handing_over<'a>(state: &'a State, moving: &'a VolumeMove) -> impl Iterator<Item = &'a Container> {
    let containers = moving.containers.keys().filter_map(move |id| state.containers.get(id));
    containers.filter(move |container| container.volume_handover() == Some(moving.id.as_str()))
}

/// Whether `groups` have exactly the move's containers, and each group as a whole is handing over or can begin to.
pub(super) fn can_follow(groups: &[&ColocationGroup<'_>], moving: &VolumeMove) -> bool {
    let has_begun = |member: &GroupMember<'_>| member.container.volume_handover() == Some(moving.id.as_str());
    let can_begin = |member: &GroupMember<'_>| {
        let is_reverted = member
            .container
            .plan
            .as_ref()
            .is_some_and(|plan| plan.volume_move == moving.id);
        member.container.state() == ContainerState::Settled && member.placement.host == moving.source && !is_reverted
    };

    let ids: BTreeSet<&ContainerId> = groups
        .iter()
        .flat_map(|group| &group.members)
        .map(|member| member.id)
        .collect();
    ids.into_iter().eq(moving.containers.keys())
        && groups.iter().all(|group| {
            group.members.iter().all(has_begun)
                || (group.members.iter().all(can_begin) && group.reason_to_stay_with_volumes().is_none())
        })
}
