//! Keeps the members of an overlay on hosts that reach each other.
//!
//! A filter forbids a new split. Among the hosts that pass it, a preference avoids dead ends: containers are placed one
//! at a time, so with a closed UDP port the first one decides where the rest of its project can go.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;

use super::TunnelDocument;
use super::host_network::usable_tunnels;
use crate::documents::RunState;
use crate::group::{ColocationGroup, colocation_groups};
use crate::host_selection::{HostCheck, PlacementQuery};
use crate::ledger::{HostUsage, ResourceLedger};
use crate::state::{Container, State};

/// How many other displaced groups a fail-over looks ahead to, for each candidate host. Further ones are ignored.
const MAX_LOOKAHEAD_GROUPS: usize = 32;

/// What makes containers likely to talk to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Relation<'a> {
    Overlay(&'a str),
    /// A container that is not requested yet may join two overlays of a Compose project.
    Project(&'a str),
}

fn overlays_of(container: &Container) -> impl Iterator<Item = &str> {
    container
        .requirements()
        .into_iter()
        .flat_map(|requirements| &requirements.overlays)
        .map(String::as_str)
}

fn relations_of(container: &Container) -> impl Iterator<Item = Relation<'_>> {
    let request = overlays_of(container).next().and(container.request.as_ref());
    let project = request.and_then(|request| request.create["Labels"]["com.docker.compose.project"].as_str());
    overlays_of(container)
        .map(Relation::Overlay)
        .chain(project.map(Relation::Project))
}

#[derive(Debug, Clone, Copy)]
struct Member<'a> {
    id: &'a str,
    host: &'a str,
    /// `None` for a task, or a container that was created at its host's own socket.
    container: Option<&'a Container>,
}

impl Member<'_> {
    /// Whether the member runs on its host, or is about to.
    fn is_active(&self) -> bool {
        self.container.is_none_or(|container| {
            let has_failed = container.host() == Some(self.host) && container.current_failure().is_some();
            container.run_state() != RunState::Ended && !has_failed
        })
    }

    fn comes_from(&self, host: &str) -> bool {
        self.container.is_some_and(|container| {
            container.instance_host() == Some(host) || container.plan.as_ref().is_some_and(|plan| plan.from == host)
        })
    }
}

/// The paths between hosts and the hosts of overlay members, including the assignments of the current pass.
#[derive(Debug, Default)]
pub(crate) struct Topology<'a> {
    /// The hosts whose network works.
    tunnels: BTreeMap<&'a str, (u8, &'a TunnelDocument)>,
    members: BTreeMap<Relation<'a>, BTreeMap<&'a str, Member<'a>>>,
    has_broken_path: OnceCell<bool>,
}

impl<'a> Topology<'a> {
    /// Starts with the running members that have no placement.
    pub(crate) fn new(state: &'a State) -> Self {
        let working = usable_tunnels(state).filter(|(_, tunnel)| tunnel.problem.is_none());
        let mut topology = Self {
            tunnels: working
                .map(|(number, tunnel)| (tunnel.host.as_str(), (number, tunnel)))
                .collect(),
            ..Self::default()
        };
        for claim in state.network.claims.values() {
            if claim.running && claim.generation == 0 && !claim.is_virtual() {
                let member = Member {
                    id: &claim.container,
                    host: &claim.host,
                    container: None,
                };
                topology
                    .members
                    .entry(Relation::Overlay(&claim.network))
                    .or_default()
                    .insert(member.id, member);
            }
        }
        topology
    }

    /// Records a container's host, replacing an earlier one.
    pub(crate) fn assign(&mut self, host: &'a str, id: &'a str, container: &'a Container) {
        for relation in relations_of(container) {
            let container = Some(container);
            self.members
                .entry(relation)
                .or_default()
                .insert(id, Member { id, host, container });
        }
    }

    /// Records that `host` gets a task in `overlay`. One member stands for all new tasks of a host.
    pub(crate) fn assign_task(&mut self, host: &'a str, overlay: &'a str) {
        let member = Member {
            id: host,
            host,
            container: None,
        };
        self.members
            .entry(Relation::Overlay(overlay))
            .or_default()
            .insert(host, member);
    }

    pub(crate) fn has_working_tunnel(&self, host: &str) -> bool {
        self.tunnels.contains_key(host)
    }

    /// The hosts on which a new member would split `overlay`.
    pub(crate) fn splitting_hosts(&self, state: &State, overlay: &'a str) -> Vec<&'a str> {
        if !self.has_broken_path(state) {
            return Vec::new();
        }
        let members = self
            .members
            .get(&Relation::Overlay(overlay))
            .into_iter()
            .flat_map(BTreeMap::values);
        let mut others: BTreeSet<&str> = members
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
    pub(crate) fn count_broken_paths(&self, state: &State, host: &str, anchors: &BTreeSet<&str>) -> (usize, usize) {
        let missed = self
            .tunnels
            .keys()
            .filter(|other| !state.is_host_lost(other) && !self.are_linked(host, other));
        (
            missed.clone().filter(|other| anchors.contains(*other)).count(),
            missed.count(),
        )
    }

    fn are_linked(&self, one: &str, other: &str) -> bool {
        let pair = self.tunnels.get(one).zip(self.tunnels.get(other));
        pair.is_some_and(|((number, tunnel), (other_number, other_tunnel))| {
            number == other_number || tunnel.reachable.contains(other_number) && other_tunnel.reachable.contains(number)
        })
    }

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
    fn adds_no_split(&self, host: &str, others: &BTreeSet<&str>) -> bool {
        let (reached, missed): (Vec<&str>, Vec<&str>) = others.iter().partition(|other| self.are_linked(host, other));
        missed
            .iter()
            .all(|far| reached.iter().any(|near| !self.are_linked(near, far)))
    }
}

/// The network's part in one host selection.
pub(crate) struct PathChecks<'q, 'a> {
    query: &'q PlacementQuery<'a>,
    ledger: &'q ResourceLedger<'a>,
    overlays: BTreeSet<&'a str>,
}

impl<'q, 'a> PathChecks<'q, 'a> {
    /// `None` if the containers are in no overlay.
    pub(crate) fn new(query: &'q PlacementQuery<'a>, ledger: &'q ResourceLedger<'a>) -> Option<Self> {
        ledger.state.network.active_range()?;
        let overlays: BTreeSet<&str> = query
            .containers()
            .flat_map(|(_, container)| overlays_of(container))
            .collect();
        (!overlays.is_empty()).then_some(Self {
            query,
            ledger,
            overlays,
        })
    }

    fn is_lost(&self, host: &str) -> bool {
        self.ledger.state.is_host_lost(host) || self.query.assumed_lost == Some(host)
    }

    fn is_vacated(&self, host: &str) -> bool {
        self.is_lost(host) || self.ledger.state.availability(host) == Availability::Drain
    }

    fn other_members(&self, relation: Relation<'a>) -> impl Iterator<Item = Member<'a>> {
        let members = self
            .ledger
            .topology
            .members
            .get(&relation)
            .into_iter()
            .flat_map(BTreeMap::values);
        members
            .copied()
            .filter(|member| !member.container.is_some_and(|container| self.query.replaces(container)))
    }

    /// Whether the containers fail over from a host that did not reach `member` either.
    fn was_cut_off(&self, member: &Member<'_>) -> bool {
        let topology = &self.ledger.topology;
        let origin = self
            .query
            .containers()
            .find_map(|(_, container)| container.instance_host());
        origin.is_some_and(|origin| {
            self.is_lost(origin)
                && topology.tunnels.contains_key(origin)
                && !topology.are_linked(origin, member.host)
                && !member.comes_from(origin)
        })
    }

    pub(crate) fn filters(&self) -> Vec<HostCheck<'a>> {
        let topology = &self.ledger.topology;
        let hosts = topology.tunnels.keys().copied().collect();
        let mut checks = vec![HostCheck::Network("in the cluster network".to_owned(), hosts)];
        if topology.has_broken_path(self.ledger.state) {
            checks.extend(self.overlays.iter().map(|overlay| self.overlay_filter(overlay)));
        }
        checks
    }

    fn overlay_filter(&self, overlay: &'a str) -> HostCheck<'a> {
        let (state, topology) = (self.ledger.state, &self.ledger.topology);
        let (mut all, mut connected) = (BTreeSet::new(), BTreeSet::new());
        for member in self.other_members(Relation::Overlay(overlay)) {
            if member.is_active() && !self.is_vacated(member.host) && topology.tunnels.contains_key(member.host) {
                all.insert(member.host);
                connected.extend((!self.was_cut_off(&member)).then_some(member.host));
            }
        }
        let fits = |host: &&str| topology.adds_no_split(host, &all) || topology.adds_no_split(host, &connected);
        let endpoints = all.iter().filter_map(|host| topology.tunnels.get(host)?.1.endpoint);
        let ports: BTreeSet<String> = endpoints.map(|endpoint| format!("{}/udp", endpoint.port())).collect();
        let name = state
            .network
            .overlays
            .get(overlay)
            .map_or(overlay, |overlay| &overlay.name);
        HostCheck::Network(
            format!(
                "reaches the containers of network {name} at {}",
                Vec::from_iter(ports).join(", ")
            ),
            topology.tunnels.keys().copied().filter(fits).collect(),
        )
    }

    /// The members that the containers are related to, directly or through others.
    fn related_members(&self) -> Vec<Member<'a>> {
        let mut pending: Vec<_> = self
            .query
            .containers()
            .flat_map(|(_, container)| relations_of(container))
            .collect();
        let (mut seen, mut related) = (BTreeSet::new(), BTreeMap::new());
        while let Some(relation) = pending.pop() {
            if seen.insert(relation) {
                for member in self.other_members(relation) {
                    related.insert(member.id, member);
                    pending.extend(member.container.into_iter().flat_map(relations_of));
                }
            }
        }
        related.into_values().collect()
    }

    /// Prefers the candidates that leave the fewest related containers out of reach; `None` if all paths work.
    pub(crate) fn preference(&self, candidates: &[&HostUsage<'a>]) -> Option<HostCheck<'a>> {
        let (state, topology) = (self.ledger.state, &self.ledger.topology);
        (candidates.len() > 1 && topology.has_broken_path(state)).then_some(())?;
        let related = self.related_members();
        let displaced = related
            .iter()
            .filter(|member| !self.query.is_standby && self.is_vacated(member.host));
        let mut groups = colocation_groups(displaced.filter_map(|member| state.containers.get_key_value(member.id)));
        groups.retain(|group| group.fails_over() && group.pin_reason().is_none());
        groups.truncate(MAX_LOOKAHEAD_GROUPS);
        // By host: the members that it would hurt to lose, and all of them.
        let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for member in related.iter().filter(|member| !self.is_lost(member.host)) {
            let (needed, all) = counts.entry(member.host).or_default();
            *needed += usize::from(member.is_active() && !self.is_vacated(member.host) && !self.was_cut_off(member));
            *all += 1;
        }
        let mut by_cost: BTreeMap<_, Vec<&'a str>> = BTreeMap::new();
        for account in candidates {
            let host = account.host.id.as_str();
            let missed = counts.iter().filter(|(other, _)| !topology.are_linked(host, other));
            let (needed, all) = missed.fold((0, 0), |sum, (_, count)| (sum.0 + count.0, sum.1 + count.1));
            by_cost
                .entry((needed, self.count_stranded(host, &groups), all))
                .or_default()
                .push(host);
        }
        let (_, best) = by_cost.pop_first()?;
        Some(HostCheck::OneOf("reaches the related containers".to_owned(), best))
    }

    /// How many of `groups` find no host within reach, by first fit, if the containers go to `host`.
    fn count_stranded(&self, host: &'a str, groups: &[ColocationGroup<'a>]) -> usize {
        let ledger = self.ledger;
        let mut planned = BTreeMap::from([(host, Vec::from_iter(self.query.containers()))]);
        let mut stranded = 0;
        for group in groups {
            let members = || group.members.iter().map(|member| (member.id, member.container));
            let target = ledger.accounts.iter().find(|account| {
                let id = account.host.id.as_str();
                let together = planned.get(id).into_iter().flatten().copied().chain(members());
                !self.is_lost(id)
                    && planned.keys().all(|other| ledger.topology.are_linked(id, other))
                    && PlacementQuery::new(ledger, together).fits_without_network(ledger, account)
            });
            match target {
                Some(account) => planned.entry(&account.host.id).or_default().extend(members()),
                None => stranded += 1,
            }
        }
        stranded
    }
}
