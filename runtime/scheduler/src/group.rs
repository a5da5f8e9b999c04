//! Containers that share a bridge network, a link, volumes or a namespace are one group: they are on one host, and move together.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::{ContainerStatus, Placement, Request, Reschedule, RunState, Tie};
use crate::state::{Container, State, Stored};

/// A container that has a place and was made once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Member<'a> {
    pub(crate) id: &'a str,
    pub(crate) container: &'a Container,
    pub(crate) request: &'a Stored<Request>,
    pub(crate) placement: &'a Stored<Placement>,
    pub(crate) observed: &'a ContainerStatus,
}

impl<'a> Member<'a> {
    pub(crate) fn of(id: &'a str, container: &'a Container) -> Option<Self> {
        Some(Self {
            id,
            container,
            request: container.request.as_ref()?,
            placement: container.placement.as_ref()?,
            observed: container.observed()?,
        })
    }

    pub(crate) fn runs(&self) -> bool {
        self.observed.run_state == RunState::Running
    }

    /// Another host starts it when its own is lost.
    pub(crate) fn fails_over(&self) -> bool {
        if !self.container.is_settled() {
            return self.container.plan.as_ref().is_some_and(|plan| plan.starts);
        }
        self.runs() && (self.observed.restarts || self.request.reschedule == Reschedule::Always)
    }

    /// Another host starts it when an operator moves it. A `--rm` container belongs to the client that waits for it.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.fails_over() || self.container.is_settled() && self.runs() && !self.observed.is_temporary
    }

    /// What keeps it on its host.
    fn bound(&self) -> Option<&'a str> {
        let never = (self.request.reschedule == Reschedule::Never).then_some("reschedule:no");
        self.observed.requirements.bound.as_deref().or(never)
    }
}

/// Containers that stay together, the oldest first.
#[derive(Debug, Clone)]
pub(crate) struct Group<'a> {
    pub(crate) members: Vec<Member<'a>>,
}

impl<'a> Group<'a> {
    /// The oldest member; there is always one.
    pub(crate) fn first(&self) -> Member<'a> {
        self.members[0]
    }

    /// Its host. A large group moves in several transactions: then the last move counts.
    pub(crate) fn home(&self) -> &'a str {
        let order = |member: &&Member<'a>| (member.bound().is_some(), member.placement.index);
        let last = self.members.iter().max_by_key(order).copied();
        &last.unwrap_or(self.first()).placement.value.host
    }

    /// What keeps it on its host.
    pub(crate) fn bound(&self) -> Option<String> {
        let (member, bound) = self
            .members
            .iter()
            .find_map(|member| Some((member, member.bound()?)))?;
        Some(if self.members.len() == 1 {
            bound.to_owned()
        } else {
            format!("{bound} of {}", member.observed.name)
        })
    }

    /// A running member with `--rm`: a planned move would stop it, and so remove it.
    pub(crate) fn temporary(&self) -> Option<&Member<'a>> {
        self.members
            .iter()
            .find(|member| member.runs() && member.observed.is_temporary)
    }

    /// Its host has made all of them.
    pub(crate) fn is_settled(&self) -> bool {
        let home = self.home();
        let mut members = self.members.iter();
        members.all(|member| member.container.is_settled() && member.placement.host == home)
    }

    /// Its records come from a backup, and its host is lost and has not corrected them.
    pub(crate) fn is_awaited(&self, state: &State) -> bool {
        self.members
            .iter()
            .any(|member| state.awaited_host(member.container).is_some())
    }

    pub(crate) fn fails_over(&self) -> bool {
        self.members.iter().any(Member::fails_over)
    }

    /// The members that a fail-over starts: those that fail over, and the running ones that they name, directly or not.
    pub(crate) fn started_by_fail_over(&self) -> BTreeSet<&'a str> {
        let mut open: Vec<&Member<'a>> = self.members.iter().filter(|member| member.fails_over()).collect();
        let mut started = BTreeSet::new();
        while let Some(member) = open.pop() {
            if started.insert(member.id) {
                let named = member
                    .observed
                    .requirements
                    .ties
                    .iter()
                    .filter_map(Tie::container);
                let named = named.filter_map(|id| self.members.iter().find(|other| other.id == id));
                open.extend(named.filter(|other| other.runs()));
            }
        }
        started
    }
}

/// All groups of these containers, the oldest first.
pub(crate) fn groups<'a>(containers: impl Iterator<Item = (&'a String, &'a Container)>) -> Vec<Group<'a>> {
    let mut members: Vec<Member<'a>> = containers.filter_map(|(id, one)| Member::of(id, one)).collect();
    members.sort_by_cached_key(|member| member.request.index);
    let named = members
        .iter()
        .flat_map(|member| &member.observed.requirements.ties);
    let named: BTreeSet<&str> = named.filter_map(Tie::container).collect();
    // Each member points to an older one of its group, and the oldest to itself.
    let mut older: Vec<usize> = (0..members.len()).collect();
    let mut first_with: BTreeMap<&str, usize> = BTreeMap::new();
    for (at, member) in members.iter().enumerate() {
        let ties = member.observed.requirements.ties.iter().filter_map(Tie::id);
        for tie in ties.chain(named.contains(member.id).then_some(member.id)) {
            let other = oldest(&mut older, *first_with.entry(tie).or_insert(at));
            let own = oldest(&mut older, at);
            older[own.max(other)] = own.min(other);
        }
    }
    let mut groups: Vec<Vec<Member<'a>>> = members.iter().map(|member| vec![*member]).collect();
    for (at, member) in members.into_iter().enumerate() {
        let first = oldest(&mut older, at);
        if first != at {
            groups[at].clear();
            groups[first].push(member);
        }
    }
    let groups = groups.into_iter().filter(|members| !members.is_empty());
    groups.map(|members| Group { members }).collect()
}

fn oldest(older: &mut [usize], mut at: usize) -> usize {
    while older[at] != at {
        older[at] = older[older[at]];
        at = older[at];
    }
    at
}

/// The containers of a host that no other host can have: they need not ask the cluster before they start after a reboot.
#[must_use]
pub fn bound_on<'a>(state: &'a State, host: &str) -> BTreeSet<&'a str> {
    let own = state
        .containers
        .iter()
        .filter(|(_, one)| one.host() == Some(host));
    let bound = groups(own).into_iter().filter(|group| group.bound().is_some());
    bound
        .flat_map(|group| group.members)
        .map(|member| member.id)
        .collect()
}

/// The containers of a host that a fail-over starts only because others name them.
#[must_use]
pub fn dependencies_on<'a>(state: &'a State, host: &str) -> BTreeSet<&'a str> {
    let own = state
        .containers
        .iter()
        .filter(|(_, one)| one.host() == Some(host));
    let mut found = BTreeSet::new();
    for group in groups(own).iter().filter(|group| group.members.len() > 1) {
        let started = group.started_by_fail_over();
        let others = group.members.iter().filter(|member| !member.fails_over());
        found.extend(others.map(|member| member.id).filter(|id| started.contains(id)));
    }
    found
}

impl Tie {
    /// The id of a network or a container.
    pub(crate) fn id(&self) -> Option<&str> {
        match self {
            Tie::Network(id) | Tie::Container(id) => Some(id),
            Tie::Volume(_) | Tie::Host => None,
        }
    }

    /// The id of a container.
    pub(crate) fn container(&self) -> Option<&str> {
        self.id().filter(|_| matches!(self, Tie::Container(_)))
    }
}
