//! Instance metadata published by engines: name, tags, attributes and address ownership. Missing or invalid
//! documents are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use berth_wire::etcd::Node;
use berth_wire::maps::CollectMap as _;

use super::cache::{Endpoint, Host, parse_endpoint};
use super::claims::{AddressClaim, AddressOwner};
use super::lookup::InstanceInfo;
use crate::announce::{InstanceDocument, PortDocument, STATE_HEALTHY};
use crate::network::Target;
use crate::reachability::{Reachability, bridge_reachability, own_network_namespace_id};

/// A healthy, discoverable instance of a service.
#[derive(Debug)]
pub struct Instance {
    /// The container name.
    pub name: String,
    /// The short container ID.
    pub id: String,
    /// The instance's tags.
    pub tags: Vec<String>,
    /// The instance's attributes.
    pub attributes: BTreeMap<String, String>,
    /// The service instance's ports, with their addresses.
    pub endpoints: Vec<Endpoint>,
    /// ID of the network namespace in which the instance's bridge addresses are valid; empty if its addresses
    /// are valid on all hosts.
    network: String,
}

/// Reachability of other hosts' bridge addresses, by network namespace ID and address.
pub(super) type ReachabilityMap = BTreeMap<(String, Ipv4Addr), Reachability>;

/// Cached instances of all services, indexed by service name and store key.
#[derive(Debug, Default)]
pub(super) struct Instances {
    by_service: BTreeMap<String, BTreeMap<String, Instance>>,
    /// Maps an instance name to the services it belongs to.
    by_name: BTreeMap<String, BTreeSet<String>>,
}

/// Parsed service instance metadata, as (service name, store key, instance).
pub(super) type ParsedInstances = Vec<(String, String, Instance)>;

impl Instances {
    /// The instances of a service, given its lowercase name.
    pub(super) fn of_service<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
        self.by_service.get(service).into_iter().flat_map(BTreeMap::values)
    }

    /// The instances whose own name or service name is `name`.
    pub(super) fn matching_name<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Instance> {
        let services = self.by_name.get(name).into_iter().flatten();
        let others = services.filter(move |service| *service != name);
        let others = others.flat_map(|service| self.of_service(service));
        self.of_service(name)
            .chain(others.filter(move |instance| instance.name.eq_ignore_ascii_case(name)))
    }

    pub(super) fn replace(&mut self, documents: ParsedInstances) {
        *self = Self::default();
        for document in documents {
            self.put(document);
        }
    }

    /// Inserts or updates an instance. Returns the affected service and instance names.
    pub(super) fn put(&mut self, (service, key, instance): (String, String, Instance)) -> Vec<String> {
        let name = instance.name.to_ascii_lowercase();
        let services = self.by_name.entry(name.clone()).or_default();
        services.insert(service.clone());
        let instances = self.by_service.entry(service.clone()).or_default();
        instances.insert(key, instance);
        vec![service, name]
    }

    /// Removes a key recursively. Returns the affected service and instance names.
    pub(super) fn remove(&mut self, directory: &str, key: &str) -> Vec<String> {
        let below = format!("{}/", key.trim_end_matches('/'));
        let is_removed = |stored_key: &str| stored_key == key || stored_key.starts_with(&below);
        let mut names = Vec::new();
        let only_service = service_name_in_key(directory, key).map(str::to_ascii_lowercase);
        let services = match &only_service {
            Some(service) => self.by_service.range_mut(service.clone()..=service.clone()),
            None => self.by_service.range_mut(String::new()..),
        };
        for (service, instances) in services {
            instances.retain(|stored_key, instance| {
                if is_removed(stored_key) {
                    names.extend([service.clone(), instance.name.to_ascii_lowercase()]);
                }
                !is_removed(stored_key)
            });
        }
        self.by_service.retain(|_, instances| !instances.is_empty());
        for name in &names {
            let Some(services) = self.by_name.get_mut(name) else {
                continue;
            };
            let has_instance = |service: &String| {
                let instances = self.by_service.get(service);
                let mut instances = instances.into_iter().flat_map(BTreeMap::values);
                instances.any(|instance| instance.name.eq_ignore_ascii_case(name))
            };
            services.retain(has_instance);
            if services.is_empty() {
                self.by_name.remove(name);
            }
        }
        names
    }

    /// All bridge addresses, with their network namespace IDs.
    pub(super) fn bridge_addresses(&self) -> BTreeSet<(String, Ipv4Addr)> {
        let instances = self.by_service.values().flat_map(BTreeMap::values);
        instances.flat_map(Instance::bridge_addresses).collect()
    }

    /// Updates the reachability of bridge addresses. Returns true if anything changed.
    pub(super) fn update_reachability(&mut self, routes: &ReachabilityMap) -> bool {
        let mut changed = false;
        for instance in self.by_service.values_mut().flat_map(BTreeMap::values_mut) {
            changed |= instance.update_reachability(routes);
        }
        changed
    }
}

impl Instance {
    fn bridge_addresses(&self) -> impl Iterator<Item = (String, Ipv4Addr)> {
        let endpoints = self.endpoints.iter().filter(|_| !self.network.is_empty());
        endpoints.filter_map(|endpoint| match endpoint.host {
            Host::Address(IpAddr::V4(address)) if endpoint.on_bridge => Some((self.network.clone(), address)),
            Host::Address(_) | Host::Name(_) => None,
        })
    }

    fn update_reachability(&mut self, routes: &ReachabilityMap) -> bool {
        let mut changed = false;
        for endpoint in self.endpoints.iter_mut().filter(|endpoint| endpoint.on_bridge) {
            let Host::Address(IpAddr::V4(address)) = endpoint.host else {
                continue;
            };
            if let Some(reachability) = routes.get(&(self.network.clone(), address)) {
                changed |= std::mem::replace(&mut endpoint.claim.reachability, *reachability) != *reachability;
            }
        }
        changed
    }
}

/// Looks up each bridge address in this host's routing table.
pub(super) fn check_reachability(bridge_addresses: BTreeSet<(String, Ipv4Addr)>) -> ReachabilityMap {
    let mut networks: BTreeMap<String, Vec<Ipv4Addr>> = BTreeMap::new();
    for (network, address) in bridge_addresses {
        networks.entry(network).or_default().push(address);
    }
    let routes = networks.into_iter().flat_map(|(network, addresses)| {
        let reachability = bridge_reachability(&network, &addresses);
        let routes = addresses.into_iter().zip(reachability);
        routes
            .map(move |(address, reachability)| ((network.clone(), address), reachability))
            .collect::<Vec<_>>()
    });
    routes.collect_map()
}

/// Parses the JSON metadata of healthy service instances from store nodes, and checks whether this host can
/// reach their addresses.
pub(super) fn parse_healthy_instances<'a>(directory: &str, nodes: impl Iterator<Item = &'a Node>) -> ParsedInstances {
    let mut documents: ParsedInstances = nodes
        .filter_map(|node| {
            let service = service_name_in_key(directory, &node.key)?.to_ascii_lowercase();
            Some((service, node.key.clone(), parse_instance(node.value.as_deref()?)?))
        })
        .collect();
    let bridge_addresses = documents
        .iter()
        .flat_map(|(_, _, instance)| instance.bridge_addresses());
    let routes = check_reachability(bridge_addresses.collect());
    for (_, _, instance) in &mut documents {
        instance.update_reachability(&routes);
    }
    documents
}

/// Extracts `SERVICE` from a key of the form `DIRECTORY/SERVICE/ID`.
fn service_name_in_key<'a>(directory: &str, key: &'a str) -> Option<&'a str> {
    let (service, id) = key.strip_prefix(directory)?.strip_prefix('/')?.split_once('/')?;
    (!id.contains('/')).then_some(service)
}

fn parse_instance(text: &str) -> Option<Instance> {
    let document: InstanceDocument = berth_wire::json::from_str(text).ok()?;
    let ports = document.ports.iter();
    let mut endpoints: Vec<Endpoint> = ports.filter_map(|port| endpoint_for_port(&document, port)).collect();
    let info = Arc::new(InstanceInfo {
        project: Some(document.project).filter(|project| !project.is_empty()),
        container: document.name.clone(),
        id: document.id.clone(),
        tags: document.tags.clone(),
    });
    for endpoint in &mut endpoints {
        endpoint.instance = Some(Arc::clone(&info));
    }
    (document.state == STATE_HEALTHY).then_some(Instance {
        endpoints,
        name: document.name,
        id: document.id,
        tags: document.tags,
        attributes: document.attributes,
        network: document.network,
    })
}

fn endpoint_for_port(document: &InstanceDocument, port: &PortDocument) -> Option<Endpoint> {
    let place = format!("{}-{}", port.port, port.protocol);
    let mut endpoint = parse_endpoint(&place, Some(port.address.as_str()))?;
    // An instance without an image is a non-container process, so its address is trusted rather than matched
    // to a container.
    let owner = if document.image.is_empty() {
        AddressOwner::Trusted
    } else {
        AddressOwner::Containers(vec![document.id.clone()])
    };
    endpoint.claim = AddressClaim::new(owner, Reachability::Reachable, &document.host);
    endpoint.on_bridge = port.bridge;
    let own = if port.bridge { &port.address } else { &port.direct };
    endpoint.target = own.parse().ok().map(|own: SocketAddrV4| {
        Arc::new(Target {
            id: document.id.clone(),
            address: *own.ip(),
            is_on_this_host: document.network == own_network_namespace_id(),
        })
    });
    endpoint.direct = port
        .direct
        .parse()
        .ok()
        .filter(|_| document.network == own_network_namespace_id());
    Some(endpoint)
}
