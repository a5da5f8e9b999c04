//! Indexes the claims, so that one change needs no pass over all of them.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::ids::{ContainerId, HostId, ServiceId};
use berth_wire::network::SharedMap;

use super::{Claim, NetworkState};
use crate::schema::{Container, DocumentError, State, Stored, parse_document};

type Addresses = SharedMap<Ipv4Addr, ()>;

/// A function of the claims and the placements.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClaimIndex {
    by_service: SharedMap<ServiceId, Addresses>,
    by_container: SharedMap<ContainerId, Addresses>,
    by_host: SharedMap<HostId, Addresses>,
    /// The containers that are placed on another host than one of their claims names.
    pub(crate) moved: SharedMap<ContainerId, ()>,
}

impl ClaimIndex {
    fn set(&mut self, address: Ipv4Addr, claim: &Claim, exists: bool) {
        let set = |addresses: &mut Addresses| addresses.set(address, exists.then_some(()));
        if let Some(service) = &claim.service {
            return self.by_service.modify(service.clone(), set);
        }
        if let Some(container) = &claim.container {
            self.by_container.modify(container.clone(), set);
        }
        if let Some(host) = &claim.host {
            self.by_host.modify(host.clone(), set);
        }
    }
}

impl NetworkState {
    /// A service's virtual addresses, sorted.
    #[must_use]
    pub fn virtual_addresses_of(&self, service: &ServiceId) -> Vec<(Ipv4Addr, &Stored<Claim>)> {
        let addresses = self.index.by_service.get(service).into_iter().flatten();
        addresses
            .filter_map(|(address, ())| Some((*address, self.claims.get(address)?)))
            .collect()
    }

    /// A container's claims.
    pub(crate) fn claims_of(&self, container: &ContainerId) -> impl Iterator<Item = (&Ipv4Addr, &Stored<Claim>)> {
        let addresses = self.index.by_container.get(container).into_iter().flatten();
        addresses.filter_map(|(address, ())| self.claims.get_key_value(address))
    }

    /// The addresses of the containers on a host.
    pub(crate) fn addresses_on(&self, host: &HostId) -> impl Iterator<Item = Ipv4Addr> {
        let addresses = self.index.by_host.get(host).into_iter().flatten();
        addresses.map(|(address, ())| *address)
    }

    /// The claims of the containers on some hosts, sorted by address.
    pub(crate) fn claims_on(
        &self,
        is_selected: impl Fn(&HostId) -> bool,
    ) -> impl Iterator<Item = (&Ipv4Addr, &Stored<Claim>)> {
        let hosts = self.index.by_host.iter().filter(|(host, _)| is_selected(host));
        let addresses: BTreeSet<_> = hosts.flat_map(|(_, addresses)| addresses.keys()).collect();
        addresses
            .into_iter()
            .filter_map(|address| self.claims.get_key_value(address))
    }
}

impl State {
    /// Applies a change of the key `addresses/name`. Returns whether it can affect the scheduler, which reads only
    /// virtual addresses and the claims of running containers without a placement and of hosts that are gone.
    pub(crate) fn apply_claim(&mut self, name: &str, value: Option<&str>, index: u64) -> Result<bool, DocumentError> {
        if name.is_empty() {
            (self.network.claims, self.network.index) = Default::default();
            return Ok(true);
        }
        let Ok(address) = name.parse::<Ipv4Addr>() else {
            return Ok(false);
        };
        let old = self.network.claims.get(&address).cloned();
        let new = parse_document(value, index)?;
        self.network.claims.set(address, new.clone());
        let mut affects_scheduler = false;
        for (claim, exists) in [(old, false), (new, true)] {
            let Some(claim) = claim else { continue };
            self.network.index.set(address, &claim, exists);
            if let Some(container) = &claim.container {
                self.index_placement(container);
            }
            affects_scheduler |= claim.is_virtual()
                || claim.running && claim.generation == 0
                || claim.host.as_ref().is_none_or(|host| self.is_host_gone(host));
        }
        Ok(affects_scheduler)
    }

    /// Call this after a container's placement or one of its claims has changed.
    pub(crate) fn index_placement(&mut self, id: &ContainerId) {
        let placed = || self.containers.get(id).and_then(Container::host);
        let has_moved = self
            .network
            .claims_of(id)
            .any(|(_, claim)| placed().is_some_and(|host| !claim.is_on(host)));
        if has_moved != self.network.index.moved.contains_key(id) {
            self.network.index.moved.set(id.clone(), has_moved.then_some(()));
        }
    }

    /// Whether a host is lost or removed.
    pub(crate) fn is_host_gone(&self, host: &HostId) -> bool {
        self.is_host_lost(host) || !self.hosts.contains_key(host)
    }
}
