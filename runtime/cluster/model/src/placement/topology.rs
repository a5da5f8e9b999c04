//! Which hosts reach each other, and where the members of each overlay are.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::maps::CollectMap as _;

use crate::network::{TunnelDocument, usable_tunnels};
use crate::schema::{Container, RunState, State};

/// What makes containers likely to talk to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Relation<'a> {
    Overlay(&'a str),
    /// A container that is not requested yet may join two overlays of a Compose project.
    Project(&'a str),
}

pub(crate) fn overlays_of(container: &Container) -> impl Iterator<Item = &str> {
    container
        .requirements()
        .into_iter()
        .flat_map(|requirements| &requirements.overlays)
        .map(String::as_str)
}

pub(crate) fn relations_of(container: &Container) -> impl Iterator<Item = Relation<'_>> {
    let request = overlays_of(container).next().and(container.request.as_ref());
    let project = request.and_then(|request| request.label("com.docker.compose.project"));
    overlays_of(container)
        .map(Relation::Overlay)
        .chain(project.map(Relation::Project))
}

/// Identifies a [`Member`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MemberId<'a> {
    Container(&'a ContainerId),
    /// All tasks that the current pass has placed on this host.
    NewTasksOn(&'a HostId),
}

impl<'a> MemberId<'a> {
    pub(crate) fn container(self) -> Option<&'a ContainerId> {
        match self {
            Self::Container(id) => Some(id),
            Self::NewTasksOn(_) => None,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Member<'a> {
    pub(crate) id: MemberId<'a>,
    pub(crate) host: &'a HostId,
    /// `None` for a task, or a container that was created at its host's own socket.
    pub(crate) container: Option<&'a Container>,
}

impl Member<'_> {
    /// Whether the member runs on its host, or is about to.
    pub(crate) fn is_active(&self) -> bool {
        self.container.is_none_or(|container| {
            let has_failed = container.host() == Some(self.host) && container.current_failure().is_some();
            container.run_state() != RunState::Ended && !has_failed
        })
    }

    /// Whether the member is a placed container that is leaving `host`, or whose last move was from there.
    pub(crate) fn comes_from(&self, host: &HostId) -> bool {
        let Some(container) = self.container else {
            return false;
        };
        let previous_host = container.plan.as_ref().and_then(|plan| plan.from.as_ref());
        container.instance_host() == Some(host) || previous_host == Some(host)
    }
}

/// The paths between hosts and the hosts of overlay members, including the assignments of the current pass.
#[derive(Debug, Default)]
pub(crate) struct Topology<'a> {
    /// The hosts whose network works.
    pub(crate) tunnels: BTreeMap<&'a HostId, (u8, &'a TunnelDocument)>,
    members: BTreeMap<Relation<'a>, BTreeMap<MemberId<'a>, Member<'a>>>,
    has_broken_path: OnceCell<bool>,
}

impl<'a> Topology<'a> {
    /// Starts with the running members that have no placement.
    pub(crate) fn new(state: &'a State) -> Self {
        let working = usable_tunnels(state).filter(|(_, tunnel)| tunnel.problem.is_none());
        let mut topology = Self {
            tunnels: working
                .map(|(number, tunnel)| (&tunnel.host, (number, tunnel)))
                .collect_map(),
            ..Self::default()
        };
        for claim in state.network.claims.values() {
            if claim.running
                && claim.generation == 0
                && !claim.is_virtual()
                && let (Some(id), Some(host)) = (&claim.container, &claim.host)
            {
                topology.insert(Relation::Overlay(&claim.network), MemberId::Container(id), host, None);
            }
        }
        topology
    }

    /// Records a container's host, replacing an earlier one.
    pub(crate) fn assign(&mut self, host: &'a HostId, id: &'a ContainerId, container: &'a Container) {
        for relation in relations_of(container) {
            self.insert(relation, MemberId::Container(id), host, Some(container));
        }
    }

    /// Records that `host` gets a task in `overlay`. One member stands for all new tasks of a host.
    pub(crate) fn assign_task(&mut self, host: &'a HostId, overlay: &'a str) {
        self.insert(Relation::Overlay(overlay), MemberId::NewTasksOn(host), host, None);
    }

    fn insert(&mut self, relation: Relation<'a>, id: MemberId<'a>, host: &'a HostId, container: Option<&'a Container>) {
        let members = self.members.entry(relation).or_default();
        members.insert(id, Member { id, host, container });
    }

    pub(crate) fn members(&self, relation: Relation<'a>) -> impl Iterator<Item = &Member<'a>> {
        self.members.get(&relation).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn has_working_tunnel(&self, host: &HostId) -> bool {
        self.tunnels.contains_key(host)
    }

    /// The hosts on which a new member would split `overlay`.
    pub(crate) fn splitting_hosts(&self, state: &State, overlay: &'a str) -> Vec<&'a HostId> {
        if !self.has_broken_path(state) {
            return Vec::new();
        }
        let members = self.members(Relation::Overlay(overlay));
        let mut others: BTreeSet<&HostId> = members
            .filter(|member| member.is_active())
            .map(|member| member.host)
            .collect();
        others.retain(|host| {
            self.has_working_tunnel(host)
                && !state.is_host_lost(host)
                && state.availability(host) != Availability::Drain
        });
        let hosts = self.tunnels.keys().copied();
        hosts.filter(|host| !self.adds_no_split(host, &others)).collect()
    }

    /// The number of live hosts to which `host` has no working path: among `anchors`, and among all.
    pub(crate) fn count_broken_paths(
        &self,
        state: &State,
        host: &HostId,
        anchors: &BTreeSet<&HostId>,
    ) -> (usize, usize) {
        let missed = self
            .tunnels
            .keys()
            .filter(|other| !state.is_host_lost(other) && !self.are_linked(host, other));
        (
            missed.clone().filter(|other| anchors.contains(*other)).count(),
            missed.count(),
        )
    }

    /// Whether two hosts with a working network reach each other in both directions. A host reaches itself.
    pub(crate) fn are_linked(&self, host: &HostId, peer: &HostId) -> bool {
        let (Some((number, tunnel)), Some((peer_number, peer_tunnel))) =
            (self.tunnels.get(host), self.tunnels.get(peer))
        else {
            return false;
        };
        number == peer_number || (tunnel.reachable.contains(peer_number) && peer_tunnel.reachable.contains(number))
    }

    /// Whether any live host with a working network fails to reach another one.
    pub(crate) fn has_broken_path(&self, state: &State) -> bool {
        *self.has_broken_path.get_or_init(|| {
            let live = self
                .tunnels
                .values()
                .filter(|(_, tunnel)| !state.is_host_lost(&tunnel.host));
            let numbers: BTreeSet<u8> = live.clone().map(|(number, _)| *number).collect();
            live.clone()
                .any(|(own, tunnel)| numbers.difference(&tunnel.reachable).any(|other| other != own))
        })
    }

    /// Whether `host` reaches all of `others` or, if they are split already, one whole group of them.
    pub(crate) fn adds_no_split(&self, host: &HostId, others: &BTreeSet<&HostId>) -> bool {
        let (reached, missed): (Vec<&HostId>, Vec<&HostId>) =
            others.iter().partition(|other| self.are_linked(host, other));
        missed
            .iter()
            .all(|far| reached.iter().any(|near| !self.are_linked(near, far)))
    }
}
