//! Which names containers may know, and where they reach each other.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use super::EventLoop;
use crate::host::dns::{Entry, NameTable, Place, View};
use crate::model::container::{Address, Container, NetworkState, PublishedAt, Status};
use crate::model::lifecycle::Phase;
use crate::model::names::SHORT_ID;

/// What the resolvers were told, beside what each container has of it. A table made anew would cost each start of a thousand
/// containers more than its own work.
#[derive(Debug, Default)]
pub(crate) struct KnownNames {
    /// There is somebody who may ask.
    asks: bool,
    /// The state of the networks that it was made from.
    networks: u64,
    /// What was told of containers that have gone since.
    left: Vec<Entry>,
    /// Containers with links: what their targets do counts for them, too.
    linked: BTreeSet<String>,
}

/// What was told of a container, and of which: as long as the pointer leads there, nothing in it has changed.
#[derive(Debug)]
pub(crate) struct ToldNames(Weak<Container>, Entry);

impl ToldNames {
    /// Links lead to others, which may have changed.
    fn is_current(&self, container: &Arc<Container>) -> bool {
        std::ptr::eq(self.0.as_ptr(), Arc::as_ptr(container)) && !has_links(container)
    }
}

impl KnownNames {
    /// A container is gone.
    pub(super) fn leave(&mut self, told: Option<ToldNames>) {
        self.left.extend(told.map(|ToldNames(_, told)| told));
    }
}

impl EventLoop {
    /// Has all resolvers answer by what is true now.
    pub(super) fn publish_names(&mut self) {
        // Where there is nobody to ask, starts are not to pay for it.
        let asks = self.networks.has_users() || self.actions.shared.resolvers.has_names();
        let is_new = self.known_names.asks != asks || self.known_names.networks != self.networks.changes();
        let is_there =
            |entry: &super::Entry| asks && is_present(entry) && entry.container.run.place.is_some();
        let mut touched = self.containers.take_for_names();
        touched.extend(self.known_names.linked.iter().cloned());
        if is_new {
            touched.extend(self.containers.keys().cloned());
        }
        let (mut gone, mut come) = (std::mem::take(&mut self.known_names.left), Vec::new());
        for id in touched {
            let Some(entry) = self.containers.get(&id) else {
                self.known_names.linked.remove(&id);
                continue;
            };
            let is_changed = match &entry.told_names {
                None => is_there(entry),
                Some(told) => is_new || !is_there(entry) || !told.is_current(&entry.container),
            };
            if !is_changed {
                continue;
            }
            if has_links(&entry.container) {
                self.known_names.linked.insert(id.clone());
            }
            let entry = &self.containers[&id];
            let place = entry.container.run.place.as_ref().filter(|_| is_there(entry));
            let now = place.map(|place| self.named(&entry.container, place));
            let of = Arc::downgrade(&entry.container);
            let Some(entry) = self.containers.published(&id) else {
                continue;
            };
            let told = now.clone().map(|now| ToldNames(of, now));
            let before = std::mem::replace(&mut entry.told_names, told).map(|ToldNames(_, before)| before);
            if before != now {
                gone.extend(before);
                come.extend(now);
            }
        }
        (self.known_names.asks, self.known_names.networks) = (asks, self.networks.changes());
        if is_new || !gone.is_empty() || !come.is_empty() {
            self.actions.shared.resolvers.change(|table| {
                if is_new {
                    self.tell_networks(table);
                }
                gone.iter().for_each(|entry| table.remove(entry));
                come.iter().for_each(|entry| table.insert(entry));
            });
        }
    }

    fn tell_networks(&self, table: &mut NameTable) {
        table.host = Some(self.actions.shared.host.into());
        let networks = self
            .networks
            .ready()
            .into_iter()
            .filter(|_| self.known_names.asks);
        (table.subnets, table.subnets6) = (Vec::new(), Vec::new());
        for network in networks {
            table.subnets.push(network.subnet);
            let subnet6 = network.ipv6.as_ref().map(|ipv6| ipv6.subnet);
            table.subnets6.extend(subnet6);
        }
    }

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
