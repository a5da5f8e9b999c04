//! Derives one host's peers, routes, load-balancing maps and names from its view.
//!
//! An update compares the state with the previous one, so it needs no events and may skip views or go back to older
//! ones. It computes only the claims and services that depend on a difference.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use berth_wire::ids::{ContainerId, HostId, ServiceId};
use berth_wire::network::owner::is_owner_key;
use berth_wire::network::{HostNetwork, IngressPort, Overlay, OverlayAddress, Reach, SharedMap, changed_keys};
use imbl::OrdMap;

use super::changes::ChangedInputs;
use super::hosts::{HostDocuments, Hosts};
use super::local_part::LocalPart;
use super::mtu_search::MIN_MTU;
use super::service_part::ServicePart;
use super::service_tables::{NameCounts, ServiceTables};
use super::{Attachments, Balancer};
use crate::schema::{State, Stored};

/// The network that `host` should have; `None` if the network is off or the host is not in it. `down` are the peers
/// that miss its probes. Pass the result through [`super::keep_used_overlays`].
#[must_use]
pub fn desired(
    state: &State,
    host: &HostId,
    local: &Attachments,
    down: &BTreeSet<u8>,
    mtu: u32,
) -> Option<HostNetwork> {
    AddressTables::default().desired(state, host, local, down, mtu)
}

/// What a container's claim adds to the tables.
#[derive(Default, PartialEq, Eq)]
struct Entry {
    route: Option<u8>,
    /// Overlay IDs and names, starting with the primary one.
    names: Vec<(String, String)>,
    container: Option<(ContainerId, OverlayAddress)>,
}

impl Entry {
    /// `None` unless a container has a claim of `address` in an overlay that exists. `is_local` says whether this host
    /// treats the address as its own, so that it needs neither a route nor names from the claim.
    fn new(state: &State, hosts: &Hosts, address: Ipv4Addr, is_local: bool) -> Option<Self> {
        let claim = state.network.claims.get(&address).filter(|claim| !claim.is_virtual())?;
        let overlay = state.network.overlays.get(&claim.network);
        let overlay = overlay.filter(|overlay| overlay.subnet.contains(address))?;
        let container = claim.container.as_ref()?;
        let host_id = claim.host.as_ref()?;

        let mut entry = Self::default();
        let mut names = Vec::<String>::new();
        if let Some(host) = hosts.number_of(host_id) {
            let subnet = overlay.subnet;
            entry.container = Some((container.clone(), OverlayAddress { address, subnet, host }));
            if !hosts.is_own(host_id) && !is_local {
                // Stopped containers and lost hosts stay routed, so that traffic and restarts need no store.
                entry.route = Some(host);
                let resolves = claim.running && !state.is_host_lost(host_id);
                let listed = claim.names.iter().filter(|name| resolves || is_owner_key(name));
                names.extend(listed.cloned());
            }
        }

        entry.names = names.into_iter().map(|name| (claim.network.clone(), name)).collect();
        Some(entry)
    }
}

/// One host's network, and what it was computed from.
#[derive(Debug, Default)]
pub struct AddressTables {
    state: State,
    hosts: Arc<Hosts>,
    /// Without probe results. While it is `None`, the fields below are empty.
    network: Option<HostNetwork>,
    local: LocalPart,
    services: ServiceTables,
    name_counts: NameCounts,
    /// As [`Reach::containers`] has them.
    containers: SharedMap<String, Vec<OverlayAddress>>,
    addresses: SharedMap<Ipv4Addr, OverlayAddress>,
    published: SharedMap<String, Vec<IngressPort>>,
    /// What `published` was computed from.
    balancers: OrdMap<ServiceId, Stored<Balancer>>,
    /// How many services and addresses the last update has computed.
    pub visits: usize,
}

impl AddressTables {
    /// Moves on to `state` if it changes nothing that the last result depends on, and returns whether it did.
    pub fn skip(&mut self, state: &State) -> bool {
        if HostDocuments::of(&self.state).differ_from(state) {
            return false;
        }
        if self.network.is_some() {
            let changes = self.changes(state, &self.hosts);
            if !changes.addresses.is_empty()
                || self.local.is_affected_by(&changes)
                || !self.services.affected_by(&changes).is_empty()
            {
                return false;
            }
        }
        self.state = state.clone();
        true
    }

    /// The network that `host` should have, as [`desired`] returns it, but computing only what has changed since the
    /// last call. `down` has the numbers of the hosts that probes have found unreachable, and `mtu` is the probed MTU.
    pub fn desired(
        &mut self,
        state: &State,
        host: &HostId,
        local: &Attachments,
        down: &BTreeSet<u8>,
        mtu: u32,
    ) -> Option<HostNetwork> {
        // The cached tables can be continued only if they exist and were computed for the same host.
        if self.network.is_none() || !self.hosts.is_own(host) {
            *self = Self::default();
        }

        let mut network = self.network.take();
        let mut hosts = Arc::clone(&self.hosts);
        if HostDocuments::of(&self.state).differ_from(state) {
            hosts = Arc::new(Hosts::new(state, host));
            network = hosts.network(state, network);
        }
        match &mut network {
            Some(network) => self.update(network, state, host, &hosts, local),
            None => *self = Self::default(),
        }
        self.update_published(state);
        self.state = state.clone();
        self.hosts = hosts;
        self.network.clone_from(&network);

        // Only the returned copy gets the results of the probes.
        let mut network = network?;
        network.mtu = mtu.clamp(MIN_MTU, network.mtu);
        network.liveness.down.extend(down);
        Some(network)
    }

    fn update_published(&mut self, state: &State) {
        let old = std::mem::replace(&mut self.balancers, state.network.balancers.clone());
        let changed = changed_keys(&old, &self.balancers).flat_map(|id| [old.get(id), self.balancers.get(id)]);
        let names: BTreeSet<&String> = changed.flatten().map(|balancer| &balancer.name).collect();
        if names.is_empty() {
            return;
        }
        // A new service may have the name of one whose balancer is not yet deleted.
        for name in &names {
            self.published.set((*name).clone(), None);
        }
        for balancer in self.balancers.values() {
            if !balancer.ports.is_empty() && names.contains(&balancer.name) {
                self.published.set(balancer.name.clone(), Some(balancer.ports.clone()));
            }
        }
    }

    /// What discovery needs to know about the last result of [`Self::desired`], apart from what its peers report.
    #[must_use]
    pub fn reach(&self, reachable: &BTreeSet<u8>, down: &BTreeSet<u8>) -> Option<Reach> {
        let network = self.network.as_ref()?;
        let mut reachable = &self.hosts.numbers & reachable;
        let mut down = &network.liveness.down | down;
        reachable.insert(network.number);
        down.remove(&network.number);

        let peers = network.peers.iter().map(|(number, peer)| (*number, peer.endpoint.ip()));
        Some(Reach {
            range: network.range,
            number: network.number,
            reachable,
            containers: self.containers.clone(),
            addresses: self.addresses.clone(),
            down,
            withdrawn: BTreeSet::new(),
            hosts: peers.chain([(network.number, network.endpoint.ip())]).collect(),
            published: self.published.clone(),
        })
    }

    fn changes(&self, state: &State, hosts: &Hosts) -> ChangedInputs {
        let mut changes = ChangedInputs::between(&self.state, state);
        changes.add_hosts(&self.hosts, hosts, state);
        changes
    }

    /// Updates the tables of `network`, which were computed from `self.state` and `self.hosts`, to match `state` and
    /// `hosts`. `local` has the overlay attachments of the containers on `host`.
    fn update(&mut self, network: &mut HostNetwork, state: &State, host: &HostId, hosts: &Hosts, local: &Attachments) {
        for id in changed_keys(&self.state.network.overlays, &state.network.overlays) {
            let overlay = state.network.overlays.get(id).map(|overlay| Overlay::clone(overlay));
            network.overlays.set(id.clone(), overlay);
        }

        let changes = self.changes(state, hosts);
        let mut changed_locality = BTreeSet::<Ipv4Addr>::new();
        if self.local.is_affected_by(&changes) || self.local.attachments != *local {
            let before = network.local_addresses.clone();
            self.local = LocalPart::compute(network, state, host, local);
            changed_locality = &before ^ &network.local_addresses;
        }

        // Update services first: the reverse name of an address, set below, may come from a service.
        let services = self.services.affected_by(&changes);
        let mut addresses = &changes.addresses | &changed_locality;
        for id in &services {
            let part = ServicePart::new(state, hosts, id);
            let renamed = self.services.replace(network, &mut self.name_counts, id, part);
            addresses.extend(renamed);
        }
        self.visits = services.len() + addresses.len();

        // Entries are not kept, so the old one is computed again from the old state.
        for address in addresses {
            let is_local = network.local_addresses.contains(&address);
            let was_local = is_local != changed_locality.contains(&address);
            let old = Entry::new(&self.state, &self.hosts, address, was_local).unwrap_or_default();
            let new = Entry::new(state, hosts, address, is_local).unwrap_or_default();
            let primary_name = self.services.primary_name(address, &new.names);
            network.reverse_names.set(address, primary_name);
            if old != new {
                self.replace(network, address, old, new);
            }
        }
    }

    fn replace(&mut self, network: &mut HostNetwork, address: Ipv4Addr, old: Entry, new: Entry) {
        network.routes.set(address, new.route);
        self.name_counts.replace(network, address, &old.names, &new.names);
        if old.container == new.container {
            return;
        }

        if let Some((id, _)) = old.container {
            self.addresses.remove(&address);
            self.containers.modify(id.to_string(), |addresses| {
                addresses.retain(|kept| kept.address != address)
            });
        }
        if let Some((id, added)) = new.container {
            self.addresses.insert(address, added.clone());
            self.containers.modify(id.to_string(), |addresses| {
                addresses.push(added);
                addresses.sort();
            });
        }
    }
}
