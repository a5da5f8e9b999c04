//! What engines tell of each instance beside its keys: its name, tags and attributes, and whose addresses are its own. Stores
//! without such documents, and documents that cannot be read, are as good as none.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use berth_wire::etcd::Node;

use super::claims::{Claim, Holder};
use super::copy::{Endpoint, Host, endpoint};
use crate::announce::{HEALTHY, InstanceDocument, PortDocument};
use crate::reach::{Leads, on_bridges_of, own_network};

/// An instance of a service that is found.
#[derive(Debug)]
pub struct Instance {
    /// The container's own name.
    pub name: String,
    /// Its short id.
    pub id: String,
    /// Its tags.
    pub tags: Vec<String>,
    /// Its attributes.
    pub attributes: BTreeMap<String, String>,
    /// Its ports.
    pub endpoints: Vec<Endpoint>,
    /// The network with the bridge that its addresses are on; empty where they count everywhere.
    network: String,
}

/// Where addresses on bridges of other hosts lead, by the name of their network and by address.
pub(super) type Ways = BTreeMap<(String, Ipv4Addr), Leads>;

/// The instances of all services, by key.
#[derive(Debug, Default)]
pub(super) struct Instances {
    by_service: BTreeMap<String, BTreeMap<String, Instance>>,
    /// The services that something of this name is an instance of.
    by_name: BTreeMap<String, BTreeSet<String>>,
}

/// Documents that have been read, by service and key.
pub(super) type Documents = Vec<(String, String, Instance)>;

impl Instances {
    /// Those of a service, whose name is in small letters.
    pub(super) fn of<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
        self.by_service
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// Those that have a name, be it their own or that of their service.
    pub(super) fn called<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Instance> {
        let services = self.by_name.get(name).into_iter().flatten();
        let others = services.filter(move |service| *service != name);
        let others = others.flat_map(|service| self.of(service));
        self.of(name)
            .chain(others.filter(move |instance| instance.name.eq_ignore_ascii_case(name)))
    }

    pub(super) fn replace(&mut self, documents: Documents) {
        *self = Self::default();
        for document in documents {
            self.put(document);
        }
    }

    /// Notes what a key says now. Returns the names that this is about.
    pub(super) fn put(&mut self, (service, key, instance): (String, String, Instance)) -> Vec<String> {
        let name = instance.name.to_ascii_lowercase();
        let services = self.by_name.entry(name.clone()).or_default();
        services.insert(service.clone());
        let instances = self.by_service.entry(service.clone()).or_default();
        instances.insert(key, instance);
        vec![service, name]
    }

    /// Forgets a key and all below it. Returns the names that this is about.
    pub(super) fn remove(&mut self, directory: &str, key: &str) -> Vec<String> {
        let below = format!("{}/", key.trim_end_matches('/'));
        let goes = |known: &str| known == key || known.starts_with(&below);
        let mut names = Vec::new();
        let one = service_of(directory, key).map(str::to_ascii_lowercase);
        let services = match &one {
            Some(service) => self.by_service.range_mut(service.clone()..=service.clone()),
            None => self.by_service.range_mut(String::new()..),
        };
        for (service, instances) in services {
            instances.retain(|known, instance| {
                if goes(known) {
                    names.extend([service.clone(), instance.name.to_ascii_lowercase()]);
                }
                !goes(known)
            });
        }
        self.by_service.retain(|_, instances| !instances.is_empty());
        for name in &names {
            let Some(services) = self.by_name.get_mut(name) else {
                continue;
            };
            let is_left = |service: &String| {
                let instances = self.by_service.get(service);
                let mut instances = instances.into_iter().flat_map(BTreeMap::values);
                instances.any(|instance| instance.name.eq_ignore_ascii_case(name))
            };
            services.retain(is_left);
            if services.is_empty() {
                self.by_name.remove(name);
            }
        }
        names
    }

    /// All addresses on bridges, with the names of the networks that these are in.
    pub(super) fn bridged(&self) -> BTreeSet<(String, Ipv4Addr)> {
        let instances = self.by_service.values().flat_map(BTreeMap::values);
        instances.flat_map(Instance::bridged).collect()
    }

    /// Notes where these lead. True when that is news.
    pub(super) fn lead(&mut self, ways: &Ways) -> bool {
        let mut is_news = false;
        for instance in self.by_service.values_mut().flat_map(BTreeMap::values_mut) {
            is_news |= instance.lead(ways);
        }
        is_news
    }
}

impl Instance {
    fn bridged(&self) -> impl Iterator<Item = (String, Ipv4Addr)> {
        let endpoints = self.endpoints.iter().filter(|_| !self.network.is_empty());
        endpoints.filter_map(|endpoint| match endpoint.host {
            Host::Address(IpAddr::V4(address)) if endpoint.on_bridge => Some((self.network.clone(), address)),
            Host::Address(_) | Host::Name(_) => None,
        })
    }

    fn lead(&mut self, ways: &Ways) -> bool {
        let mut is_news = false;
        for endpoint in self.endpoints.iter_mut().filter(|endpoint| endpoint.on_bridge) {
            let Host::Address(IpAddr::V4(address)) = endpoint.host else {
                continue;
            };
            if let Some(leads) = ways.get(&(self.network.clone(), address)) {
                is_news |= std::mem::replace(&mut endpoint.claim.leads, *leads) != *leads;
            }
        }
        is_news
    }
}

/// Asks this host where such addresses lead.
pub(super) fn survey(bridged: BTreeSet<(String, Ipv4Addr)>) -> Ways {
    let mut networks: BTreeMap<String, Vec<Ipv4Addr>> = BTreeMap::new();
    for (network, address) in bridged {
        networks.entry(network).or_default().push(address);
    }
    let ways = networks.into_iter().flat_map(|(network, addresses)| {
        let leads = on_bridges_of(&network, &addresses);
        let ways = addresses.into_iter().zip(leads);
        ways.map(move |(address, leads)| ((network.clone(), address), leads))
            .collect::<Vec<_>>()
    });
    ways.collect()
}

/// What some keys say of instances that are found, with where their addresses lead.
pub(super) fn read<'a>(directory: &str, nodes: impl Iterator<Item = &'a Node>) -> Documents {
    let mut documents: Documents = nodes
        .filter_map(|node| {
            let service = service_of(directory, &node.key)?.to_ascii_lowercase();
            Some((service, node.key.clone(), instance(node.value.as_deref()?)?))
        })
        .collect();
    let bridged = documents.iter().flat_map(|(_, _, instance)| instance.bridged());
    let ways = survey(bridged.collect());
    for (_, _, instance) in &mut documents {
        instance.lead(&ways);
    }
    documents
}

/// The service of a key `DIRECTORY/SERVICE/ID`.
fn service_of<'a>(directory: &str, key: &'a str) -> Option<&'a str> {
    let (service, id) = key.strip_prefix(directory)?.strip_prefix('/')?.split_once('/')?;
    (!id.contains('/')).then_some(service)
}

fn instance(text: &str) -> Option<Instance> {
    let document: InstanceDocument = serde_json::from_str(text).ok()?;
    let ports = document.ports.iter();
    let endpoints = ports.filter_map(|port| place(&document, port)).collect();
    (document.state == HEALTHY).then_some(Instance {
        endpoints,
        name: document.name,
        id: document.id,
        tags: document.tags,
        attributes: document.attributes,
        network: document.network,
    })
}

fn place(document: &InstanceDocument, port: &PortDocument) -> Option<Endpoint> {
    let place = format!("{}-{}", port.port, port.protocol);
    let mut endpoint = endpoint(&place, Some(port.address.as_str()))?;
    // A process that is no container has no image.
    let holder = if document.image.is_empty() {
        Holder::Believed
    } else {
        Holder::Containers(vec![document.id.clone()])
    };
    endpoint.claim = Claim::new(holder, Leads::ToIt, &document.host);
    endpoint.on_bridge = port.bridge;
    endpoint.direct = port
        .direct
        .parse()
        .ok()
        .filter(|_| document.network == own_network());
    Some(endpoint)
}
