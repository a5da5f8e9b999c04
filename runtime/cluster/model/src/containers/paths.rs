//! Keeps the members of an overlay on hosts that reach each other.
//!
//! A filter forbids a new split. Among the hosts that pass it, a preference avoids dead ends: containers are placed one
//! at a time, so with a closed UDP port the first one decides where the rest of its project can go.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;
use berth_wire::ids::HostId;

use crate::causes::Requirement;
use crate::containers::group::{ColocationGroup, colocation_groups};
use crate::containers::host_selection::{HostCheck, PlacementQuery};
use crate::placement::topology::{Member, Relation, overlays_of, relations_of};
use crate::placement::{Candidates, HostUsage, ResourceLedger};

/// How many other displaced groups a fail-over looks ahead to, for each candidate host. Further ones are ignored.
const MAX_LOOKAHEAD_GROUPS: usize = 32;

/// How many related containers a host has, or a candidate does not reach.
#[derive(Debug, Clone, Copy, Default)]
struct MemberCount {
    /// Those that it would hurt to lose: they run, will stay, and were in reach before.
    needed: usize,
    total: usize,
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

    fn is_lost(&self, host: &HostId) -> bool {
        self.ledger.state.is_host_lost(host) || self.query.assumed_lost == Some(host)
    }

    /// Whether the containers on `host` will move away.
    fn is_vacated(&self, host: &HostId) -> bool {
        self.is_lost(host) || self.ledger.state.availability(host) == Availability::Drain
    }

    fn other_members(&self, relation: Relation<'a>) -> impl Iterator<Item = Member<'a>> {
        let members = self.ledger.topology.members(relation).copied();
        members.filter(|member| !member.container.is_some_and(|container| self.query.replaces(container)))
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

    pub(crate) fn filter(&self, candidates: &mut Candidates<'_, '_>) {
        candidates.require_tunnel(&self.ledger.topology);
        if self.ledger.topology.has_broken_path(self.ledger.state) {
            for overlay in &self.overlays {
                self.filter_by_overlay(overlay, candidates);
            }
        }
    }

    /// Excludes the hosts on which the containers would split the members of `overlay` further.
    fn filter_by_overlay(&self, overlay: &'a str, candidates: &mut Candidates<'_, '_>) {
        let topology = &self.ledger.topology;
        let mut member_hosts = BTreeSet::new();
        let mut reached_before = BTreeSet::new();
        for member in self.other_members(Relation::Overlay(overlay)) {
            if member.is_active() && !self.is_vacated(member.host) && topology.has_working_tunnel(member.host) {
                member_hosts.insert(member.host);
                if !self.was_cut_off(&member) {
                    reached_before.insert(member.host);
                }
            }
        }

        let endpoints = member_hosts
            .iter()
            .filter_map(|host| topology.tunnels.get(host)?.1.endpoint);
        let overlays = &self.ledger.state.network.overlays;
        let requirement = Requirement::ReachesOverlay {
            network: overlays.get(overlay).map_or(overlay, |overlay| &overlay.name),
            udp_ports: &endpoints.map(|endpoint| endpoint.port()).collect(),
        };

        // A failover need not heal a split that the lost host already had.
        candidates.require_reported(requirement, |usage| {
            topology.adds_no_split(usage.id, &member_hosts) || topology.adds_no_split(usage.id, &reached_before)
        });
    }

    /// The members that the containers are related to, directly or through others.
    fn related_members(&self) -> Vec<Member<'a>> {
        let mut pending: Vec<_> = self
            .query
            .containers()
            .flat_map(|(_, container)| relations_of(container))
            .collect();
        let mut seen = BTreeSet::new();
        let mut related = BTreeMap::new();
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

    /// Prefers the candidates from which the fewest related containers are unreachable over the cluster network; `None`
    /// if all paths between hosts work, or there is no choice.
    pub(crate) fn preference(&self, candidates: &[&HostUsage<'a>]) -> Option<HostCheck<'a>> {
        let topology = &self.ledger.topology;
        if candidates.len() <= 1 || !topology.has_broken_path(self.ledger.state) {
            return None;
        }

        let related = self.related_members();
        let displaced = self.displaced_groups(&related);
        let counts = self.count_by_host(&related);

        let mut hosts_by_cost: BTreeMap<_, Vec<&'a HostId>> = BTreeMap::new();
        for candidate in candidates {
            let mut unreachable = MemberCount::default();
            for (_, count) in counts
                .iter()
                .filter(|(host, _)| !topology.are_linked(candidate.id, host))
            {
                unreachable.needed += count.needed;
                unreachable.total += count.total;
            }

            // Costs compare field by field, so losing a running container that was in reach weighs most.
            let cost = (
                unreachable.needed,
                self.count_stranded(candidate.id, &displaced),
                unreachable.total,
            );
            hosts_by_cost.entry(cost).or_default().push(candidate.id);
        }

        let (_, cheapest) = hosts_by_cost.pop_first()?;
        Some(HostCheck::OneOf(Requirement::ReachesRelatedContainers, cheapest))
    }

    /// The groups among `related` that will need a new host too. The search for a standby does not look that far.
    fn displaced_groups(&self, related: &[Member<'a>]) -> Vec<ColocationGroup<'a>> {
        let containers = &self.ledger.state.containers;
        let displaced = related
            .iter()
            .filter(|member| !self.query.is_standby && self.is_vacated(member.host))
            .filter_map(|member| containers.get_key_value(member.id.container()?));

        let mut groups = colocation_groups(displaced);
        groups.retain(|group| group.fails_over() && !group.is_pinned());
        groups.truncate(MAX_LOOKAHEAD_GROUPS);
        groups
    }

    /// Counts the members on each host that is not lost.
    fn count_by_host(&self, members: &[Member<'a>]) -> BTreeMap<&'a HostId, MemberCount> {
        let mut counts: BTreeMap<&HostId, MemberCount> = BTreeMap::new();
        for member in members.iter().filter(|member| !self.is_lost(member.host)) {
            let is_needed = member.is_active() && !self.is_vacated(member.host) && !self.was_cut_off(member);
            let count = counts.entry(member.host).or_default();
            count.needed += usize::from(is_needed);
            count.total += 1;
        }
        counts
    }

    /// How many of `groups` find no host within reach, by first fit, if the containers go to `host`.
    fn count_stranded(&self, host: &'a HostId, groups: &[ColocationGroup<'a>]) -> usize {
        let ledger = self.ledger;
        let mut planned = BTreeMap::from([(host, Vec::from_iter(self.query.containers()))]);
        let mut stranded = 0;
        for group in groups {
            let target = ledger.accounts.iter().find(|account| {
                let id = account.id;
                if self.is_lost(id) || !planned.keys().all(|other| ledger.topology.are_linked(id, other)) {
                    return false;
                }

                let together = planned.get(id).into_iter().flatten().copied().chain(group.containers());
                let mut candidates = Candidates::new([*account]);
                PlacementQuery::new(ledger, together).filter_without_network(ledger, &mut candidates);
                !candidates.hosts.is_empty()
            });

            match target {
                Some(account) => planned.entry(account.id).or_default().extend(group.containers()),
                None => stranded += 1,
            }
        }
        stranded
    }
}
