//! Containers that share a bridge network, link, volume or namespace form a group: they run on one host and
//! move together.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::ids::{ContainerId, HostId};
use berth_wire::reasons::Pin;

use crate::causes::{Cause, ContainerCause};
use crate::schema::{
    Container, ContainerStatus, LocalResource, Placement, Plan, Request, ReschedulePolicy, RunState, State, Stored,
};

/// One of a group of containers that must share a host. It is assigned to a host and has been created at least once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupMember<'a> {
    pub(crate) id: &'a ContainerId,
    pub(crate) container: &'a Container,
    pub(crate) request: &'a Stored<Request>,
    pub(crate) placement: &'a Stored<Placement>,
    pub(crate) observed: &'a ContainerStatus,
}

impl<'a> GroupMember<'a> {
    pub(crate) fn from_container(id: &'a ContainerId, container: &'a Container) -> Option<Self> {
        Some(Self {
            id,
            container,
            request: container.request.as_ref()?,
            placement: container.placement.as_ref()?,
            observed: container.reported_status()?,
        })
    }

    pub(crate) fn is_running(&self) -> bool {
        self.observed.run_state == RunState::Running
    }

    /// Whether the container is restarted on another host when its host is lost.
    pub(crate) fn fails_over(&self) -> bool {
        if !self.container.is_created_on_assigned_host() {
            return self.container.plan.as_ref().is_some_and(|plan| plan.starts);
        }
        self.is_running() && (self.observed.restarts || self.request.reschedule == ReschedulePolicy::Always)
    }

    /// Whether a drain or rebalance starts the container on the new host. A `--rm` container is excluded,
    /// because a client is waiting for it to exit.
    pub(crate) fn starts_after_handover(&self) -> bool {
        self.fails_over()
            || (self.container.is_created_on_assigned_host() && self.is_running() && !self.observed.is_temporary)
    }

    /// The reason why the container is pinned to its host, if any.
    fn pin_reason(&self) -> Option<&'a Pin> {
        self.observed.requirements.bound.as_ref().or(self.pin_besides_volumes())
    }

    /// The reason why the container cannot leave its host even with its volumes, if any.
    fn pin_besides_volumes(&self) -> Option<&'a Pin> {
        static NEVER: Pin = Pin::NeverRescheduled;

        let never = (self.request.reschedule == ReschedulePolicy::Never).then_some(&NEVER);
        let bound = self.observed.requirements.bound.as_ref();
        bound.filter(|pin| pin.volume_name().is_none()).or(never)
    }
}

/// Containers that must be colocated, oldest first.
#[derive(Debug, Clone)]
pub(crate) struct ColocationGroup<'a> {
    pub(crate) members: Vec<GroupMember<'a>>,
}

impl<'a> ColocationGroup<'a> {
    /// The oldest container in the group. A group always has at least one.
    pub(crate) fn first(&self) -> GroupMember<'a> {
        self.members[0]
    }

    pub(crate) fn containers(&self) -> impl Iterator<Item = (&'a ContainerId, &'a Container)> {
        self.members.iter().map(|member| (member.id, member.container))
    }

    /// The volumes that its containers mount by name.
    pub(crate) fn volumes(&self) -> BTreeSet<&'a str> {
        let mut volumes = BTreeSet::new();
        for &GroupMember { request, observed, .. } in &self.members {
            volumes.extend(
                request
                    .value
                    .named_volumes()
                    .chain(observed.requirements.bound_volume()),
            );
        }
        volumes
    }

    pub(crate) fn plans(&self) -> impl Iterator<Item = &'a Plan> {
        self.containers().filter_map(|(_, container)| container.plan.as_deref())
    }

    /// The hosts that have failed to create or start one of the containers.
    pub(crate) fn failed_hosts(&self) -> impl Iterator<Item = &'a HostId> {
        self.plans().flat_map(|plan| plan.failed.keys())
    }

    pub(crate) fn has_images_on(&self, state: &State, host: &HostId) -> bool {
        let mut images = self.members.iter().flat_map(|member| member.request.images());
        images.all(|image| state.has_image(host, &image.id))
    }

    /// The host of this group of colocated containers. A large group moves in several transactions, so its
    /// members may disagree; a pinned member decides, otherwise the most recently assigned one.
    pub(crate) fn current_host(&self) -> &'a HostId {
        let order = |member: &&GroupMember<'a>| (member.pin_reason().is_some(), member.placement.index);
        let last = self.members.iter().max_by_key(order).copied();
        &last.unwrap_or(self.first()).placement.value.host
    }

    /// Why this group of colocated containers cannot leave its host; `None` if it can.
    pub(crate) fn pin_reason(&self) -> Option<Cause> {
        self.describe_pin(GroupMember::pin_reason)
    }

    /// Why the group cannot leave its host even with its volumes; `None` if it can.
    pub(crate) fn reason_to_stay_with_volumes(&self) -> Option<Cause> {
        self.describe_pin(GroupMember::pin_besides_volumes)
            .or_else(|| self.auto_remove_reason())
    }

    /// The same for a restore, which leaves the containers of the host's own socket behind.
    pub(crate) fn reason_to_stay_after_restore(&self) -> Option<Cause> {
        let lasting_pin = |member: &GroupMember<'a>| {
            let pin = member.pin_besides_volumes()?;
            let request = member.request;
            let is_requested =
                request.requirements.bound.as_ref() == Some(pin) || request.reschedule == ReschedulePolicy::Never;
            let is_pinned_by_container = matches!(pin, Pin::Container { .. } | Pin::LocalContainer { .. });
            (is_requested || !is_pinned_by_container).then_some(pin)
        };
        self.describe_pin(lasting_pin).or_else(|| self.auto_remove_reason())
    }

    /// The first pin that `pin_of` finds among the members.
    fn describe_pin(&self, pin_of: impl Fn(&GroupMember<'a>) -> Option<&'a Pin>) -> Option<Cause> {
        let (member, pin) = self.members.iter().find_map(|member| Some((member, pin_of(member)?)))?;
        Some(Cause::from(ContainerCause::Pinned {
            pin: pin.clone(),
            member: self.name_among_several(member),
        }))
    }

    /// The member's name; `None` if it is the only one.
    fn name_among_several(&self, member: &GroupMember<'a>) -> Option<String> {
        (self.members.len() > 1).then(|| member.observed.name.clone())
    }

    /// Whether there is a [`Self::pin_reason`].
    pub(crate) fn is_pinned(&self) -> bool {
        self.members.iter().any(|member| member.pin_reason().is_some())
    }

    /// Finds a running `--rm` container in the group. Moving the group to another host would stop it, and so remove it.
    pub(crate) fn auto_remove_member(&self) -> Option<&GroupMember<'a>> {
        self.members
            .iter()
            .find(|member| member.is_running() && member.observed.is_temporary)
    }

    /// Describes [`Self::auto_remove_member`] as a reason to stay.
    pub(crate) fn auto_remove_reason(&self) -> Option<Cause> {
        let member = self.name_among_several(self.auto_remove_member()?);
        Some(ContainerCause::ClientWaits { member }.into())
    }

    /// The oldest container that its assigned host has failed to create or start.
    pub(crate) fn failed_member(&self) -> Option<GroupMember<'a>> {
        self.members
            .iter()
            .copied()
            .find(|member| member.container.current_failure().is_some())
    }

    /// Whether all containers of the group are assigned to the same host and have been created there.
    pub(crate) fn is_created_on_one_host(&self) -> bool {
        let home = self.current_host();
        let mut members = self.members.iter();
        members.all(|member| member.container.is_created_on_assigned_host() && member.placement.host == *home)
    }

    /// Whether the store was restored from a backup, and the group's host is down and has not yet confirmed
    /// which containers it has.
    pub(crate) fn awaits_restore_confirmation(&self, state: &State) -> bool {
        self.members
            .iter()
            .any(|member| state.unconfirmed_lost_host(member.container).is_some())
    }

    pub(crate) fn fails_over(&self) -> bool {
        self.members.iter().any(GroupMember::fails_over)
    }

    /// The group's containers to start after a failover: those eligible for failover, plus the running
    /// containers that they transitively depend on.
    pub(crate) fn ids_to_start_on_failover(&self) -> BTreeSet<&'a ContainerId> {
        let mut pending: Vec<&GroupMember<'a>> = self.members.iter().filter(|member| member.fails_over()).collect();
        let mut started = BTreeSet::new();
        while let Some(member) = pending.pop() {
            if started.insert(member.id) {
                let referenced = member
                    .observed
                    .requirements
                    .ties
                    .iter()
                    .filter_map(LocalResource::container);
                let referenced = referenced.filter_map(|id| self.members.iter().find(|other| other.id == id));
                pending.extend(referenced.filter(|other| other.is_running()));
            }
        }
        started
    }
}

/// Partitions containers into groups, oldest first. Those that were never created belong to none.
pub(crate) fn colocation_groups<'a>(
    containers: impl Iterator<Item = (&'a ContainerId, &'a Container)>,
) -> Vec<ColocationGroup<'a>> {
    let mut members: Vec<GroupMember<'a>> = containers
        .filter_map(|(id, container)| GroupMember::from_container(id, container))
        .collect();
    members.sort_by_cached_key(|member| member.request.index);

    let first_members = first_member_indexes(&members);
    let mut groups: Vec<Vec<GroupMember<'a>>> = vec![Vec::new(); members.len()];
    for (member, first) in members.into_iter().zip(first_members) {
        groups[first].push(member);
    }

    let groups = groups.into_iter().filter(|members| !members.is_empty());
    groups.map(|members| ColocationGroup { members }).collect()
}

/// For each of `members`, the lowest index among those that it is tied to, directly or through others.
fn first_member_indexes(members: &[GroupMember<'_>]) -> Vec<usize> {
    let ties = members.iter().flat_map(|member| &member.observed.requirements.ties);
    let referenced: BTreeSet<&ContainerId> = ties.filter_map(LocalResource::container).collect();

    // Union-find: each member points to an older member of its group, and the oldest points to itself.
    let mut parents: Vec<usize> = (0..members.len()).collect();
    let mut first_with_tie: BTreeMap<&str, usize> = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        let ties = member.observed.requirements.ties.iter().filter_map(LocalResource::id);
        // A container that others refer to shares the tie that consists of its own ID.
        let own_id = referenced.contains(member.id).then_some(member.id.as_str());
        for tie in ties.chain(own_id) {
            let tie_root = find_root(&mut parents, *first_with_tie.entry(tie).or_insert(index));
            let member_root = find_root(&mut parents, index);
            parents[member_root.max(tie_root)] = member_root.min(tie_root);
        }
    }

    for index in 0..members.len() {
        parents[index] = find_root(&mut parents, index);
    }
    parents
}

pub(crate) fn groups_on<'a>(state: &'a State, host: &HostId) -> Vec<ColocationGroup<'a>> {
    colocation_groups(
        state
            .containers
            .iter()
            .filter(|(_, container)| container.host() == Some(host)),
    )
}

fn find_root(parents: &mut [usize], mut index: usize) -> usize {
    while parents[index] != index {
        parents[index] = parents[parents[index]];
        index = parents[index];
    }
    index
}

/// The containers on `host` that cannot move to another host. After a reboot they may start without
/// consulting the cluster.
#[must_use]
pub fn pinned_containers_on<'a>(state: &'a State, host: &HostId) -> BTreeSet<&'a ContainerId> {
    let pinned = groups_on(state, host).into_iter().filter(ColocationGroup::is_pinned);
    pinned.flat_map(|group| group.members).map(|member| member.id).collect()
}

/// The containers on `host` that would be started after a failover only because other containers depend on them.
#[must_use]
pub fn failover_dependencies_on<'a>(state: &'a State, host: &HostId) -> BTreeSet<&'a ContainerId> {
    let mut dependencies = BTreeSet::new();
    for group in groups_on(state, host).iter().filter(|group| group.members.len() > 1) {
        let started = group.ids_to_start_on_failover();
        let others = group.members.iter().filter(|member| !member.fails_over());
        dependencies.extend(others.map(|member| member.id).filter(|id| started.contains(id)));
    }
    dependencies
}
