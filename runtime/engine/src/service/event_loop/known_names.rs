//! Which names containers may know, and where they reach each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use super::{Entries, EventLoop};
use crate::host::dns::{Entry, NameTable, Place, View};
use crate::model::container::{Address, Container, NetworkState, PublishedAt, Status};
use crate::model::lifecycle::Phase;
use crate::model::names::{Names, SHORT_ID};
use crate::model::networks::{Network, Networks};

/// What the resolvers were told. Only changes reach them: a table made anew would cost each start of a thousand containers more
/// than its own work.
#[derive(Debug, Default)]
pub(crate) struct KnownNames {
    /// A container may ask.
    asks: bool,
    /// The state of the networks that it was made from.
    networks: u64,
    /// By the ids of containers.
    published: BTreeMap<String, PublishedNames>,
    /// Containers with links: what their targets do counts for them, too.
    linked: BTreeSet<String>,
}

/// The entry of a container, and what it was made from: as long as the pointer leads there, nothing in the container has changed.
#[derive(Debug)]
struct PublishedNames {
    source: Weak<Container>,
    entry: Entry,
}

/// What names are made from.
#[derive(Debug, Clone, Copy)]
struct Sources<'a> {
    containers: &'a Entries,
    networks: &'a Networks,
    names: &'a Names,
}

/// What has to change in the resolvers' table.
#[derive(Debug, Default)]
struct Changes {
    networks: bool,
    gone: Vec<Entry>,
    come: Vec<Entry>,
}

impl EventLoop {
    /// Has all resolvers answer by what is true now.
    pub(super) fn publish_names(&mut self) {
        let shared = &self.actions.shared;
        // Where there is nobody to ask, starts are not to pay for it.
        let asks = self.networks.has_users() || shared.resolvers.has_names();
        let touched = self.containers.take_for_names();
        let sources = Sources {
            containers: &self.containers,
            networks: &self.networks,
            names: &self.names,
        };
        let changes = self.known_names.update(sources, touched, asks);
        if changes.networks || !changes.gone.is_empty() || !changes.come.is_empty() {
            shared.resolvers.change(|table| {
                if changes.networks {
                    table.host = Some(shared.host.into());
                    tell_subnets(table, self.networks.ready().into_iter().filter(|_| asks));
                }
                changes.gone.iter().for_each(|entry| table.remove(entry));
                changes.come.iter().for_each(|entry| table.insert(entry));
            });
        }
    }
}

impl KnownNames {
    /// Takes note of the present state; `touched` has the containers that may have changed or gone since the last call.
    fn update(&mut self, sources: Sources<'_>, mut touched: BTreeSet<String>, asks: bool) -> Changes {
        let mut changes = Changes {
            networks: self.asks != asks || self.networks != sources.networks.changes(),
            ..Changes::default()
        };
        (self.asks, self.networks) = (asks, sources.networks.changes());
        touched.extend(self.linked.iter().cloned());
        if changes.networks {
            touched.extend(sources.containers.keys().cloned());
        }
        for id in touched {
            let present = sources
                .containers
                .get(&id)
                .filter(|entry| asks && is_present(entry));
            let placed =
                present.and_then(|entry| Some((&entry.container, entry.container.run.place.as_ref()?)));
            let Some((container, place)) = placed else {
                self.linked.remove(&id);
                changes
                    .gone
                    .extend(self.published.remove(&id).map(|before| before.entry));
                continue;
            };
            if !changes.networks
                && self
                    .published
                    .get(&id)
                    .is_some_and(|before| before.is_current(container))
            {
                continue;
            }
            if has_links(container) {
                self.linked.insert(id.clone());
            }
            let entry = sources.named(container, place);
            let now = PublishedNames {
                source: Arc::downgrade(container),
                entry: entry.clone(),
            };
            let before = self.published.insert(id, now).map(|before| before.entry);
            if before.as_ref() != Some(&entry) {
                changes.gone.extend(before);
                changes.come.push(entry);
            }
        }
        changes
    }
}

impl PublishedNames {
    /// Links lead to others, which may have changed.
    fn is_current(&self, container: &Arc<Container>) -> bool {
        std::ptr::eq(self.source.as_ptr(), Arc::as_ptr(container)) && !has_links(container)
    }
}

impl Sources<'_> {
    /// What a container that is at `place` adds to the table.
    fn named(&self, container: &Container, place: &NetworkState) -> Entry {
        let mut view = View::default();
        let mut named = Vec::new();
        for address in place.addresses() {
            let Some(network) = self.networks.get(&address.network) else {
                continue;
            };
            if !network.internal {
                view.servers = Some(container.spec.dns.servers.clone());
            }
            view.networks.push((network.id.clone(), network.name.clone()));
            if network.is_own() {
                continue;
            }
            named.push((network.id.clone(), names(container, &network.id)));
            self.add_links(&mut view, container, &network.id);
        }
        Entry {
            place: Arc::new(found_at(container, place)),
            names: named,
            called: container.name.clone(),
            view: Some(view).filter(|view| !view.networks.is_empty()),
        }
    }

    fn add_links(&self, view: &mut View, container: &Container, network: &str) {
        let links = container.attachment(network).into_iter();
        for link in links.flat_map(|attachment| &attachment.links) {
            let id = self.names.holder(&link.target).unwrap_or(&link.target);
            let target = self.containers.get(id);
            let places = target.and_then(|entry| entry.container.run.place.as_ref());
            let addresses = places.into_iter().flat_map(NetworkState::addresses);
            let mut there: BTreeSet<IpAddr> = addresses
                .filter(|address| address.network == network)
                .flat_map(Address::all)
                .collect();
            // A container that has come since goes before the service.
            if there.is_empty() {
                let service = link.service.iter();
                there.extend(service.map(|service| IpAddr::V4(service.address)));
            }
            if !there.is_empty() {
                view.own.insert(link.alias.to_lowercase(), there);
            }
        }
    }
}

fn tell_subnets<'a>(table: &mut NameTable, networks: impl Iterator<Item = &'a Network>) {
    (table.subnets, table.subnets6) = (Vec::new(), Vec::new());
    for network in networks {
        table.subnets.push(network.subnet);
        let subnet6 = network.ipv6.as_ref().map(|ipv6| ipv6.subnet);
        table.subnets6.extend(subnet6);
    }
}

fn has_links(container: &Container) -> bool {
    container.attachments.iter().any(|place| !place.links.is_empty())
}

/// Whether others may find it where it is.
fn is_present(entry: &super::Entry) -> bool {
    match entry.life.phase() {
        Phase::Starting => true,
        Phase::Running => entry.container.run.status == Status::Running,
        Phase::Idle | Phase::Cleaning | Phase::Waiting | Phase::Erasing | Phase::Gone => false,
    }
}

/// What a container is called in a network of users.
fn names(container: &Container, network: &str) -> BTreeSet<String> {
    let short = container.id.chars().take(SHORT_ID).collect();
    let own = [container.name.clone(), short, container.spec.hostname.clone()];
    let aliases = container.attachment(network).into_iter();
    let aliases = aliases.flat_map(|attachment| attachment.aliases.iter().cloned());
    own.into_iter().chain(aliases).collect()
}

fn found_at(container: &Container, state: &NetworkState) -> Place {
    let addresses = state.addresses().flat_map(|address| {
        let network = &address.network;
        address.all().map(move |found| (network.clone(), found))
    });
    let published = state.ports.iter().filter(|port| !port.host_ip.is_loopback());
    Place {
        container: container.id.clone(),
        addresses: addresses.collect(),
        published: published.flat_map(PublishedAt::each).collect(),
    }
}
