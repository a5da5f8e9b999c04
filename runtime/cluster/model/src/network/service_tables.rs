//! Merges the parts of all services. In a view that shows half a change, two of them may have one address or port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::ids::ServiceId;
use berth_wire::network::owner::is_owner_key;
use berth_wire::network::{HostNetwork, Transport, changed_keys};

use super::changes::{ChangedInputs, InputId};
use super::service_part::ServicePart;

/// The IDs of the services that have each key. No entry has `None`, which only starts a search at a key's first entry.
#[derive(Debug)]
struct Index<K>(BTreeSet<(K, Option<ServiceId>)>);

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<K: Ord + Clone> Index<K> {
    fn services(&self, key: K) -> impl Iterator<Item = &ServiceId> {
        let later = self.0.range((key.clone(), None)..);
        later
            .take_while(move |(other, _)| *other == key)
            .filter_map(|(_, service)| service.as_ref())
    }

    fn replace(&mut self, service: &ServiceId, old: &BTreeSet<K>, new: &BTreeSet<K>) {
        for key in old.difference(new) {
            self.0.remove(&(key.clone(), Some(service.clone())));
        }
        self.0
            .extend(new.difference(old).map(|key| (key.clone(), Some(service.clone()))));
    }
}

/// Changes a network's names. One that claims and services both give to an address stays until the last drops it.
#[derive(Debug, Default)]
pub(super) struct NameCounts {
    /// By address, overlay ID and lower-case name: how often it was added after the first time.
    repeats: BTreeMap<(Ipv4Addr, String, String), usize>,
}

impl NameCounts {
    /// Replaces the overlay IDs and names that one source gives to an address.
    pub(super) fn replace(
        &mut self,
        network: &mut HostNetwork,
        address: Ipv4Addr,
        old: &[(String, String)],
        new: &[(String, String)],
    ) {
        for (overlay, name) in new {
            let name = name.to_ascii_lowercase();
            let known = network.names.get(overlay).and_then(|names| names.get(&name));
            if known.is_some_and(|addresses| addresses.contains(&address)) {
                *self.repeats.entry((address, overlay.clone(), name)).or_default() += 1;
            } else {
                modify_name(network, overlay, name, |addresses| _ = addresses.insert(address));
            }
        }
        for (overlay, name) in old {
            let key = (address, overlay.clone(), name.to_ascii_lowercase());
            match self.repeats.remove(&key) {
                None => modify_name(network, overlay, key.2, |addresses| _ = addresses.remove(&address)),
                Some(1) => {}
                Some(count) => _ = self.repeats.insert(key, count - 1),
            }
        }
    }
}

fn modify_name(network: &mut HostNetwork, overlay: &str, name: String, change: impl FnOnce(&mut BTreeSet<Ipv4Addr>)) {
    network
        .names
        .modify(overlay.to_owned(), |names| names.modify(name, change));
}

#[derive(Debug, Default)]
pub(super) struct ServiceTables {
    parts: BTreeMap<ServiceId, ServicePart>,
    by_address: Index<Ipv4Addr>,
    by_port: Index<(Transport, u16)>,
    by_id: Index<InputId>,
}

impl ServiceTables {
    /// The services whose parts may be outdated.
    pub(super) fn affected_by(&self, changes: &ChangedInputs) -> BTreeSet<ServiceId> {
        let by_address = changes
            .addresses
            .iter()
            .flat_map(|address| self.by_address.services(*address));
        let by_id = changes.ids.iter().flat_map(|id| self.by_id.services(id.clone()));
        changes
            .services
            .iter()
            .chain(by_address)
            .chain(by_id)
            .cloned()
            .collect()
    }

    fn parts_at(&self, address: Ipv4Addr) -> impl Iterator<Item = &ServicePart> {
        self.by_address.services(address).filter_map(|id| self.parts.get(id))
    }

    /// The first name of an address, among those of its claim and then those of services.
    pub(super) fn primary_name(&self, address: Ipv4Addr, claimed: &[(String, String)]) -> Option<String> {
        let of_services = self
            .parts_at(address)
            .filter_map(|part| part.names.get(&address))
            .flatten();
        let mut names = claimed.iter().chain(of_services).map(|(_, name)| name);
        names.find(|name| !is_owner_key(name)).cloned()
    }

    /// Replaces what the service `id` contributes to `network`: its names, task hosts, virtual addresses and ingress
    /// ports. Returns the addresses whose names have changed.
    pub(super) fn replace(
        &mut self,
        network: &mut HostNetwork,
        counts: &mut NameCounts,
        id: &ServiceId,
        new: ServicePart,
    ) -> Vec<Ipv4Addr> {
        let old = self.parts.remove(id).unwrap_or_default();

        let renamed: Vec<Ipv4Addr> = changed_keys(&old.names, &new.names).copied().collect();
        for address in &renamed {
            let [before, after] =
                [&old, &new].map(|part| part.names.get(address).map(Vec::as_slice).unwrap_or_default());
            counts.replace(network, *address, before, after);
        }

        let [old_ports, new_ports] =
            [&old, &new].map(|part| part.mesh.iter().map(|mesh| mesh.port.key()).collect::<BTreeSet<_>>());
        self.by_port.replace(id, &old_ports, &new_ports);
        self.by_address.replace(id, &old.addresses, &new.addresses);
        self.by_id.replace(id, &old.ids, &new.ids);

        // Another service may have the same address or port, so each changed one is looked up again in all parts.
        let mut changed_addresses = &old.addresses | &new.addresses;
        changed_addresses.retain(|address| {
            old.task_hosts.get(address) != new.task_hosts.get(address)
                || old.virtual_addresses.get(address) != new.virtual_addresses.get(address)
        });
        if new != ServicePart::default() {
            self.parts.insert(id.clone(), new);
        }
        for address in changed_addresses {
            let hosts = self.parts_at(address).filter_map(|part| part.task_hosts.get(&address));
            network.task_hosts.set(address, hosts.last().copied());
            let endpoints = self
                .parts_at(address)
                .find_map(|part| part.virtual_addresses.get(&address));
            network.virtual_addresses.set(address, endpoints.cloned());
        }

        // If several services publish one port, taking the minimum makes the choice independent of their order.
        for &key in old_ports.union(&new_ports) {
            let parts = self.by_port.services(key).filter_map(|id| self.parts.get(id));
            let publishers = parts.flat_map(|part| &part.mesh).filter(|mesh| mesh.port.key() == key);
            network.mesh.set(key, publishers.min().cloned());
        }
        renamed
    }
}
