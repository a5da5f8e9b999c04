//! The tables that have entries for each address of the cluster. They are a function of [`Inputs`]. An update
//! compares those with the previous ones, so it needs no events and may skip views or go back to older ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::network::owner::is_owner_key;
use berth_wire::network::{Cidr, OverlayAddress, OverlayNames, SharedMap};

use super::Claim;
use crate::model::Stored;

/// The overlay IDs and names that services give to each address.
pub(super) type ServiceNames = SharedMap<Ipv4Addr, Vec<(String, String)>>;

/// The inputs that concern all addresses, and rarely change.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) own_number: u8,
    /// By host ID: its number, and whether it is lost.
    pub(super) hosts: BTreeMap<String, (u8, bool)>,
    /// By overlay ID.
    pub(super) subnets: BTreeMap<String, Cidr>,
}

#[derive(Debug, Default)]
pub(super) struct Inputs {
    pub(super) layout: Layout,
    pub(super) claims: SharedMap<Ipv4Addr, Stored<Claim>>,
    pub(super) local_addresses: BTreeSet<Ipv4Addr>,
    pub(super) service_names: ServiceNames,
}

/// What the tables hold for one address.
#[derive(Default, PartialEq, Eq)]
struct Entry<'a> {
    route: Option<u8>,
    /// Overlay IDs and names, starting with the primary one.
    names: Vec<(&'a String, &'a String)>,
    container: Option<(&'a String, OverlayAddress)>,
}

impl Inputs {
    fn entry(&self, address: Ipv4Addr) -> Entry<'_> {
        let mut entry = Entry::default();
        if let Some(claim) = self.claims.get(&address).filter(|claim| !claim.is_virtual())
            && let Some(&subnet) = self.layout.subnets.get(&claim.network)
            && let Some(&(host, is_lost)) = self.layout.hosts.get(&claim.host)
        {
            entry.container = Some((&claim.container, OverlayAddress { address, subnet, host }));
            if subnet.contains(address) && host != self.layout.own_number && !self.local_addresses.contains(&address) {
                // Stopped containers and lost hosts stay routed, so that traffic and restarts need no store.
                entry.route = Some(host);
                let names = claim
                    .names
                    .iter()
                    .filter(|name| claim.running && !is_lost || is_owner_key(name));
                entry.names.extend(names.map(|name| (&claim.network, name)));
            }
        }
        let of_services = self.service_names.get(&address).into_iter().flatten();
        entry.names.extend(of_services.map(|(overlay, name)| (overlay, name)));
        entry
    }

    /// The addresses whose entries may differ.
    fn changes_since(&self, old: &Self) -> BTreeSet<Ipv4Addr> {
        let Self {
            layout,
            claims,
            local_addresses,
            service_names,
        } = self;
        let mut addresses = local_addresses ^ &old.local_addresses;
        addresses.extend(claims.changes_since(&old.claims).map(|(address, _)| address));
        addresses.extend(
            service_names
                .changes_since(&old.service_names)
                .map(|(address, _)| address),
        );
        if *layout != old.layout {
            addresses.extend(claims.keys());
        }
        addresses
    }
}

/// The routes and names of one host. Keeping them between views makes a changed address cost O(log n).
#[derive(Debug, Default)]
pub struct AddressTables {
    inputs: Inputs,
    pub(super) routes: SharedMap<Ipv4Addr, u8>,
    pub(super) names: SharedMap<String, OverlayNames>,
    pub(super) reverse_names: SharedMap<Ipv4Addr, String>,
    pub(super) containers: SharedMap<String, Vec<OverlayAddress>>,
    pub(super) addresses: SharedMap<Ipv4Addr, OverlayAddress>,
}

impl AddressTables {
    pub(super) fn update(&mut self, inputs: Inputs) {
        let previous = std::mem::take(&mut self.inputs);
        for address in inputs.changes_since(&previous) {
            let (old, new) = (previous.entry(address), inputs.entry(address));
            if old != new {
                self.replace(address, old, new);
            }
        }
        self.inputs = inputs;
    }

    fn replace(&mut self, address: Ipv4Addr, old: Entry<'_>, new: Entry<'_>) {
        self.routes.set(address, new.route);
        let primary = new.names.iter().find(|(_, name)| !is_owner_key(name));
        self.reverse_names.set(address, primary.map(|&(_, name)| name.clone()));
        for (overlay, name) in old.names {
            self.modify_name(overlay, name, |addresses| _ = addresses.remove(&address));
        }
        for (overlay, name) in new.names {
            self.modify_name(overlay, name, |addresses| _ = addresses.insert(address));
        }
        if let Some((id, _)) = old.container {
            self.addresses.remove(&address);
            self.containers
                .modify(id.clone(), |all| all.retain(|one| one.address != address));
        }
        if let Some((id, own)) = new.container {
            self.addresses.insert(address, own.clone());
            self.containers.modify(id.clone(), |all| {
                all.push(own);
                all.sort();
            });
        }
    }

    fn modify_name(&mut self, overlay: &str, name: &str, change: impl FnOnce(&mut BTreeSet<Ipv4Addr>)) {
        self.names.modify(overlay.to_owned(), |names| {
            names.modify(name.to_ascii_lowercase(), change)
        });
    }
}
