//! Finds what differs between two states, as far as a host's network reads it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::ids::{ContainerId, HostId, ServiceId};
use berth_wire::network::changed_keys;

use super::hosts::Hosts;
use crate::schema::State;

/// Identifies something that a part of the network is computed from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InputId {
    Host(HostId),
    Overlay(String),
    Service(ServiceId),
    Revision(String),
    /// A task or a placed container.
    Container(ContainerId),
}

#[derive(Debug, Default)]
pub(super) struct ChangedInputs {
    /// The addresses whose claim has changed, or its host, overlay or task.
    pub(super) addresses: BTreeSet<Ipv4Addr>,
    /// The services whose document, balancer or virtual address has changed.
    pub(super) services: BTreeSet<ServiceId>,
    /// The IDs of changed hosts, overlays, services, revisions, tasks and placed containers.
    pub(super) ids: BTreeSet<InputId>,
}

impl ChangedInputs {
    /// All differences except those of hosts, which [`Self::add_hosts`] adds.
    pub(super) fn between(old: &State, new: &State) -> Self {
        let mut changes = Self::default();
        changes.add_services(old, new);
        changes.add_claims(old, new);
        changes.add_overlays(old, new);
        changes.add_containers(old, new);
        changes
    }

    fn add_services(&mut self, old: &State, new: &State) {
        for id in changed_keys(&old.services.all, &new.services.all) {
            self.services.insert(id.clone());
            self.ids.insert(InputId::Service(id.clone()));
        }
        self.services
            .extend(changed_keys(&old.network.balancers, &new.network.balancers).cloned());

        let revisions = changed_keys(&old.services.revisions, &new.services.revisions);
        self.ids.extend(revisions.cloned().map(InputId::Revision));
    }

    fn add_claims(&mut self, old: &State, new: &State) {
        for address in changed_keys(&old.network.claims, &new.network.claims) {
            self.addresses.insert(*address);
            let claim = new.network.claims.get(address);
            self.services.extend(claim.and_then(|claim| claim.service.clone()));
        }
    }

    /// Adds the overlays that differ, with all claims in their old and new subnets.
    fn add_overlays(&mut self, old: &State, new: &State) {
        for id in changed_keys(&old.network.overlays, &new.network.overlays) {
            let versions = [old, new].map(|state| state.network.overlays.get(id));
            for subnet in versions.into_iter().flatten().map(|overlay| overlay.subnet) {
                let from_start = new.network.claims.range(subnet.address..).map(|(address, _)| *address);
                self.addresses
                    .extend(from_start.take_while(|address| subnet.contains(*address)));
            }
            self.ids.insert(InputId::Overlay(id.clone()));
        }
    }

    /// Adds the tasks and placed containers that differ, and the addresses of the running ones among those tasks.
    fn add_containers(&mut self, old: &State, new: &State) {
        let tasks = changed_keys(&old.services.tasks, &new.services.tasks);
        let reports = changed_keys(&old.services.reports, &new.services.reports);
        for id in tasks.chain(reports) {
            let running = new.network.claims_of(id.container()).filter(|(_, claim)| claim.running);
            self.addresses.extend(running.map(|(address, _)| *address));
            self.ids.insert(InputId::Container(id.container().clone()));
        }

        let placed = changed_keys(&old.containers, &new.containers);
        let evicted = changed_keys(&old.evictions, &new.evictions).map(|(_, id)| id);
        self.ids.extend(placed.chain(evicted).cloned().map(InputId::Container));
    }

    /// Adds the hosts that differ, with their claims in `state`.
    pub(super) fn add_hosts(&mut self, old: &Hosts, new: &Hosts, state: &State) {
        for host in changed_keys(&old.by_id, &new.by_id) {
            self.addresses.extend(state.network.addresses_on(host));
            self.ids.insert(InputId::Host(host.clone()));
        }
    }
}
