//! Containers that share a bridge network, a link, volumes or a namespace are one group: they are on one host, and move together.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::{ContainerStatus, LocalResource, Placement, Request, ReschedulePolicy, RunState};
use crate::state::{Container, State, Stored};

/// A container that has a place and was made once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupMember<'a> {
    pub(crate) id: &'a str,
    pub(crate) container: &'a Container,
    pub(crate) request: &'a Stored<Request>,
    pub(crate) placement: &'a Stored<Placement>,
    pub(crate) observed: &'a ContainerStatus,
}

impl<'a> GroupMember<'a> {
    pub(crate) fn of(id: &'a str, container: &'a Container) -> Option<Self> {
        Some(Self {
            id,
            container,
            request: container.request.as_ref()?,
            placement: container.placement.as_ref()?,
            observed: container.observed()?,
        })
    }

    pub(crate) fn is_running(&self) -> bool {
        self.observed.run_state == RunState::Running
    }

    /// Another host starts it when its own is lost.
    pub(crate) fn fails_over(&self) -> bool {
        if !self.container.is_settled() {
            return self.container.plan.as_ref().is_some_and(|plan| plan.starts);
        }
        self.is_running() && (self.observed.restarts || self.request.reschedule == ReschedulePolicy::Always)
    }

    /// Another host starts it when an operator moves it. A `--rm` container belongs to the client that waits for it.
    pub(crate) fn starts_after_handover(&self) -> bool {
        self.fails_over() || self.container.is_settled() && self.is_running() && !self.observed.is_temporary
    }

    /// What keeps it on its host.
    fn pin_reason(&self) -> Option<&'a str> {
        let never = (self.request.reschedule == ReschedulePolicy::Never).then_some("reschedule:no");
        self.observed.requirements.bound.as_deref().or(never)
    }
}

/// Containers that stay together, the oldest first.
#[derive(Debug, Clone)]
pub(crate) struct Group<'a> {
    pub(crate) members: Vec<GroupMember<'a>>,
}

impl<'a> Group<'a> {
    /// The oldest member; there is always one.
    pub(crate) fn first(&self) -> GroupMember<'a> {
        self.members[0]
    }

    /// Its host. A large group moves in several transactions: then the last move counts.
    pub(crate) fn current_host(&self) -> &'a str {
        let order = |member: &&GroupMember<'a>| (member.pin_reason().is_some(), member.placement.index);
        let last = self.members.iter().max_by_key(order).copied();
        &last.unwrap_or(self.first()).placement.value.host
    }

    /// What keeps it on its host.
    pub(crate) fn pin_reason(&self) -> Option<String> {
        let (member, bound) = self
            .members
            .iter()
            .find_map(|member| Some((member, member.pin_reason()?)))?;
        Some(if self.members.len() == 1 {
            bound.to_owned()
        } else {
            format!("{bound} of {}", member.observed.name)
        })
    }

    /// A running member with `--rm`: a planned move would stop it, and so remove it.
    pub(crate) fn auto_remove_member(&self) -> Option<&GroupMember<'a>> {
        self.members
            .iter()
            .find(|member| member.is_running() && member.observed.is_temporary)
    }

    /// Its host has made all of them.
    pub(crate) fn is_settled(&self) -> bool {
        let home = self.current_host();
        let mut members = self.members.iter();
        members.all(|member| member.container.is_settled() && member.placement.host == home)
    }

    /// Its records come from a backup, and its host is lost and has not corrected them.
    pub(crate) fn awaits_restore_confirmation(&self, state: &State) -> bool {
        self.members
            .iter()
            .any(|member| state.awaited_host(member.container).is_some())
    }

    pub(crate) fn fails_over(&self) -> bool {
        self.members.iter().any(GroupMember::fails_over)
    }

    /// The members that a fail-over starts: those that fail over, and the running ones that they name, directly or not.
    pub(crate) fn started_by_fail_over(&self) -> BTreeSet<&'a str> {
        let mut pending: Vec<&GroupMember<'a>> =
            self.members.iter().filter(|member| member.fails_over()).collect();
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

/// All groups of these containers, the oldest first.
pub(crate) fn groups<'a>(containers: impl Iterator<Item = (&'a String, &'a Container)>) -> Vec<Group<'a>> {
    let mut members: Vec<GroupMember<'a>> = containers
        .filter_map(|(id, container)| GroupMember::of(id, container))
        .collect();
    members.sort_by_cached_key(|member| member.request.index);
    let referenced = members
        .iter()
        .flat_map(|member| &member.observed.requirements.ties);
    let referenced: BTreeSet<&str> = referenced.filter_map(LocalResource::container).collect();
    // Each member points to an older one of its group, and the oldest to itself.
    let mut parents: Vec<usize> = (0..members.len()).collect();
    let mut first_with: BTreeMap<&str, usize> = BTreeMap::new();
    for (index, member) in members.iter().enumerate() {
        let ties = member
            .observed
            .requirements
            .ties
            .iter()
            .filter_map(LocalResource::id);
        for tie in ties.chain(referenced.contains(member.id).then_some(member.id)) {
            let other = find_root(&mut parents, *first_with.entry(tie).or_insert(index));
            let own = find_root(&mut parents, index);
            parents[own.max(other)] = own.min(other);
        }
    }
    let mut groups: Vec<Vec<GroupMember<'a>>> = members.iter().map(|member| vec![*member]).collect();
    for (index, member) in members.into_iter().enumerate() {
        let first = find_root(&mut parents, index);
        if first != index {
            groups[index].clear();
            groups[first].push(member);
        }
    }
    let groups = groups.into_iter().filter(|members| !members.is_empty());
    groups.map(|members| Group { members }).collect()
}

fn find_root(parents: &mut [usize], mut index: usize) -> usize {
    while parents[index] != index {
        parents[index] = parents[parents[index]];
        index = parents[index];
    }
    index
}

/// The containers of a host that no other host can have: they need not ask the cluster before they start after a reboot.
#[must_use]
pub fn pinned_containers_on<'a>(state: &'a State, host: &str) -> BTreeSet<&'a str> {
    let on_host = state
        .containers
        .iter()
        .filter(|(_, container)| container.host() == Some(host));
    let pinned = groups(on_host)
        .into_iter()
        .filter(|group| group.pin_reason().is_some());
    pinned
        .flat_map(|group| group.members)
        .map(|member| member.id)
        .collect()
}

/// The containers of a host that a fail-over starts only because others name them.
#[must_use]
pub fn dependencies_on<'a>(state: &'a State, host: &str) -> BTreeSet<&'a str> {
    let on_host = state
        .containers
        .iter()
        .filter(|(_, container)| container.host() == Some(host));
    let mut dependencies = BTreeSet::new();
    for group in groups(on_host).iter().filter(|group| group.members.len() > 1) {
        let started = group.started_by_fail_over();
        let others = group.members.iter().filter(|member| !member.fails_over());
        dependencies.extend(others.map(|member| member.id).filter(|id| started.contains(id)));
    }
    dependencies
}

impl LocalResource {
    /// The id of a network or a container.
    pub(crate) fn id(&self) -> Option<&str> {
        match self {
            LocalResource::Network(id) | LocalResource::Container(id) => Some(id),
            LocalResource::Volume(_) | LocalResource::Host => None,
        }
    }

    /// The id of a container.
    pub(crate) fn container(&self) -> Option<&str> {
        self.id().filter(|_| matches!(self, LocalResource::Container(_)))
    }
}
