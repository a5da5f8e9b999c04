//! Instance metadata published by engines: name, tags, attributes and address ownership. Missing or invalid
//! documents are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Instant;

use berth_wire::access::is_within;
use berth_wire::etcd::Node;
use berth_wire::maps::CollectMap as _;
use berth_wire::registration::details::{CheckState, CheckStatus, Details, STATE_CRITICAL, STATE_MAINTENANCE, Weights};

use super::cache::{DOCUMENT_TIMEOUT, Endpoint, Host, parse_endpoint};
use super::claims::{AddressClaim, AddressOwner};
use crate::announce::{InstanceDocument, PortDocument, STATE_HEALTHY, STATE_IGNORED};
use crate::network::Target;
use crate::reachability::{Reachability, own_network_namespace_id, reachability_of_each};

/// Starts the ID of the check that stands for a container's health check. An app cannot choose such an ID.
const HEALTH_CHECK_PREFIX: &str = "_container_health:";

/// The states of an instance that should serve, but cannot.
const FAILING_STATES: [&str; 2] = ["unhealthy", "refused"];

/// Who is behind a registered port, with that port's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstanceInfo {
    /// The name of its service.
    pub service: String,
    /// Its stack or Compose project.
    pub project: Option<String>,
    /// The container's name.
    pub container: String,
    /// The short container ID.
    pub id: String,
    /// The name of its host.
    pub host: String,
    /// Its service tags.
    pub tags: Vec<String>,
    /// What it has said through Consul's API.
    pub details: Details,
    /// The key of its document, which the document's ports share.
    key: String,
    /// The names under which Consul's lists have the port.
    listing: Listing,
    /// See [`InstanceDocument::deregistered_ports`].
    pub(crate) deregistered_ports: Vec<u16>,
    has_health_check: bool,
    /// See [`PortDocument::is_preferred`].
    pub(super) is_preferred: bool,
    /// Those in its document.
    pub(crate) attributes: BTreeMap<String, String>,
    /// False for a project's document that does not keep its private attributes apart.
    pub(crate) are_attributes_public: bool,
    pub(crate) has_private_attributes: bool,
    /// As [`InstanceDocument::is_confined`].
    pub(crate) is_confined: bool,
    /// Whether its addresses are on a bridge of this host.
    pub(crate) is_on_this_host: bool,
}

/// Under which of the names that lead to a port it can stand for its instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Listing {
    #[default]
    Always,
    OnlyAs(String),
    /// Its container has registered other ports itself.
    Never,
}

impl InstanceInfo {
    /// Takes from a document what lookups show of its main port.
    pub fn new(document: InstanceDocument) -> Self {
        let main_port = document.main_port().or(document.ports.first());
        Self::of_port(&document, "", main_port.unwrap_or(&PortDocument::default()))
    }

    /// What lookups show of one port of the document at `key`.
    fn of_port(document: &InstanceDocument, key: &str, port: &PortDocument) -> Self {
        let (tags, attributes) = match document.settings_of(port.port) {
            Some(settings) => (&settings.tags, &settings.attributes),
            None => (&document.tags, &document.attributes),
        };

        // A port that its container has registered has a document `ID.PORT-PROTOCOL`, and keys under one name only.
        let is_self_registered = key.rsplit('/').next().is_some_and(|name| name.contains('.'));
        let listing = if document.unlisted {
            Listing::Never
        } else if is_self_registered {
            Listing::OnlyAs(document.service.clone())
        } else if port.own_name.is_empty() {
            Listing::Always
        } else {
            Listing::OnlyAs(port.own_name.clone())
        };

        Self {
            service: document.service.clone(),
            project: Some(document.project.clone()).filter(|project| !project.is_empty()),
            container: document.name.clone(),
            id: document.id.clone(),
            host: document.host.clone(),
            tags: tags.clone(),
            details: document.details.clone(),
            key: key.to_owned(),
            listing,
            deregistered_ports: document.deregistered_ports.clone(),
            has_health_check: document.has_health_check,
            is_preferred: port.is_preferred,
            attributes: attributes.clone(),
            are_attributes_public: document.attributes_are_public || document.project.is_empty(),
            has_private_attributes: document.has_private_attributes,
            is_confined: document.is_confined,
            is_on_this_host: !document.network.is_empty() && document.network == own_network_namespace_id(),
        }
    }

    /// Identifies the document that describes the port.
    pub fn document_key(&self) -> &str {
        &self.key
    }

    /// Whether the port can stand for its instance under a stored name.
    pub(crate) fn is_listed_as(&self, stored: &str) -> bool {
        match &self.listing {
            Listing::Always => true,
            Listing::OnlyAs(name) => name.eq_ignore_ascii_case(stored),
            Listing::Never => false,
        }
    }

    /// The container's own health check, as a check of the service with this ID. Lookups have only containers that
    /// pass it, and its output may hold secrets.
    ///
    /// `None` beside other checks: fabio routes to an instance if any of its checks passes.
    pub fn health_check(&self, service_id: &str) -> Option<CheckState> {
        (self.has_health_check && self.details.checks.is_empty()).then(|| CheckState {
            id: format!("{HEALTH_CHECK_PREFIX}{service_id}"),
            name: "Container health check".to_owned(),
            status: CheckStatus::Passing,
            ..CheckState::default()
        })
    }

    /// The weights that it has registered, or else `SERVICE_WEIGHT`.
    pub fn weights(&self) -> Weights {
        let passing = self.attributes.get("weight").and_then(|text| text.parse().ok());
        self.details.weights.unwrap_or(Weights {
            passing: passing.unwrap_or(1),
            warning: 1,
        })
    }

    /// Its weight now.
    pub fn weight(&self) -> u16 {
        match self.details.status() {
            CheckStatus::Passing => self.weights().passing,
            CheckStatus::Warning | CheckStatus::Critical => self.weights().warning,
        }
    }
}

/// Which lookups have an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Serving,
    /// Only Consul's lists.
    Critical,
    /// None, but its project keeps the name.
    Hidden,
}

/// An instance of a service, by its document.
#[derive(Debug)]
pub(crate) struct Instance {
    /// With the settings of its first port.
    pub(crate) info: Arc<InstanceInfo>,
    standing: Standing,
    /// The document's reason, if it has one of the [`FAILING_STATES`].
    failure: Option<String>,
    /// Its ports, with their addresses.
    pub(crate) endpoints: Vec<Endpoint>,
    /// ID of the network namespace in which the instance's bridge addresses are valid; empty if its addresses
    /// are valid on all hosts.
    network: String,
    /// It or one of its keys has changed lately. Until this time, the rest of that change may be on its way.
    unsettled_until: Option<Instant>,
}

/// Reachability of other hosts' bridge addresses, by network namespace ID and address.
pub(super) type ReachabilityMap = BTreeMap<(String, Ipv4Addr), Reachability>;

/// Cached instances of all services, indexed by service name and store key.
#[derive(Debug, Default)]
pub(crate) struct Instances {
    by_service: BTreeMap<String, BTreeMap<String, Instance>>,
    /// For the name of a service or container: the keys of its documents, each with its service, by project.
    by_name: BTreeMap<String, BTreeMap<String, BTreeMap<String, String>>>,
    /// The keys of the failing instances, by service.
    failing: BTreeMap<String, BTreeMap<String, ()>>,
    /// Whether any document has announced private attributes.
    pub(super) has_private_attributes: bool,
}

/// Parsed service instance metadata, as (service name, store key, instance).
pub(super) type ParsedInstances = Vec<(String, String, Instance)>;

impl Instances {
    /// The instances of a service in any state, given its lowercase name.
    pub(crate) fn of_service<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
        self.by_service.get(service).into_iter().flat_map(BTreeMap::values)
    }

    /// The instances that some lookup may show.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Instance> {
        let instances = self.by_service.values().flat_map(BTreeMap::values);
        instances.filter(|instance| instance.standing != Standing::Hidden)
    }

    /// The instances of each project's service that has only failing ones, with their reasons.
    pub(super) fn failing_entirely(&self) -> Vec<(&InstanceInfo, &str)> {
        let mut found = Vec::new();
        for service in self.failing.keys() {
            let working = self.of_service(service).filter(|one| one.failure.is_none());
            let served_projects: BTreeSet<_> = working.map(|one| &one.info.project).collect();

            let instances = self.of_service(service);
            let unserved = instances.filter(|one| !served_projects.contains(&one.info.project));
            found.extend(unserved.filter_map(|one| Some((&*one.info, one.failure.as_deref()?))));
        }
        found
    }

    /// The projects that have an instance of this name, in any state.
    pub(crate) fn projects<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let projects = self.by_name.get(name).into_iter().flat_map(BTreeMap::keys);
        projects.map(String::as_str).filter(|project| !project.is_empty())
    }

    /// The ports of this name's instances that have no project, in any state.
    pub(crate) fn endpoints_without_project<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Endpoint> + use<'a> {
        let keys = self.by_name.get(name).and_then(|projects| projects.get(""));
        let instances = keys.into_iter().flatten();
        instances
            .filter_map(|(key, service)| self.by_service.get(service)?.get(key))
            .flat_map(|instance| &instance.endpoints)
    }

    /// The ports of the instances whose own name or service name is `name`.
    fn endpoints<'a>(&'a self, name: &str, standing: Standing) -> impl Iterator<Item = &'a Endpoint> + use<'a> {
        let keys = self.by_name.get(name).into_iter().flat_map(BTreeMap::values).flatten();
        keys.filter_map(|(key, service)| self.by_service.get(service)?.get(key))
            .filter(move |instance| instance.standing == standing)
            .flat_map(|instance| &instance.endpoints)
    }

    /// Records that a document or one of its keys has just changed.
    pub(super) fn unsettle(&mut self, info: &InstanceInfo) {
        let instances = self.by_service.get_mut(&info.service.to_ascii_lowercase());
        if let Some(instance) = instances.and_then(|instances| instances.get_mut(&info.key)) {
            instance.unsettled_until = Some(Instant::now() + DOCUMENT_TIMEOUT);
        }
    }

    #[cfg(test)]
    pub(super) fn prolong_waits(&mut self) {
        let instances = self.by_service.values_mut().flat_map(BTreeMap::values_mut);
        for until in instances.filter_map(|instance| instance.unsettled_until.as_mut()) {
            *until += std::time::Duration::from_secs(3600);
        }
    }

    /// The serving instances of a service whose last change may be incomplete, each with until when.
    pub(super) fn unsettled<'a>(&'a self, service: &str) -> impl Iterator<Item = (&'a Instance, Instant)> + use<'a> {
        let now = Instant::now();
        let serving = self.of_service(service).filter(|one| one.standing == Standing::Serving);
        serving.filter_map(move |one| Some((one, one.unsettled_until.filter(|until| now < *until)?)))
    }

    /// The documented ports of a name that should have a key.
    pub(super) fn serving_endpoints<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Endpoint> + use<'a> {
        self.endpoints(name, Standing::Serving)
    }

    /// Those that are in maintenance or fail a check.
    pub(crate) fn critical_endpoints(&self, name: &str) -> Vec<&Endpoint> {
        self.endpoints(name, Standing::Critical).collect()
    }

    pub(super) fn replace(&mut self, documents: ParsedInstances) {
        *self = Self::default();
        for document in documents {
            self.put(document);
        }
    }

    /// Inserts an instance under a new key. Returns the affected service and instance names.
    pub(super) fn put(&mut self, (service, key, instance): (String, String, Instance)) -> Vec<String> {
        let names = vec![service.clone(), instance.info.container.to_ascii_lowercase()];
        for name in &names {
            let projects = self.by_name.entry(name.clone()).or_default();
            let keys = projects.entry(instance.info.project.clone().unwrap_or_default());
            keys.or_default().insert(key.clone(), service.clone());
        }
        self.has_private_attributes |= instance.info.has_private_attributes;
        if instance.failure.is_some() {
            self.failing.entry(service.clone()).or_default().insert(key.clone(), ());
        }
        self.by_service.entry(service).or_default().insert(key, instance);
        names
    }

    /// Removes a key recursively. Returns the affected service and instance names.
    pub(super) fn remove(&mut self, directory: &str, key: &str) -> Vec<String> {
        if let Some(service) = service_name_in_key(directory, key) {
            return self.remove_document(service.to_ascii_lowercase(), key);
        }
        let mut removed = Vec::new();
        for (service, instances) in &self.by_service {
            let keys = instances
                .keys()
                .filter(|own| is_within(own.as_bytes(), key.trim_end_matches('/').as_bytes()));
            removed.extend(keys.map(|own| (service.clone(), own.clone())));
        }
        let removed = removed.into_iter();
        removed
            .flat_map(|(service, key)| self.remove_document(service, &key))
            .collect()
    }

    fn remove_document(&mut self, service: String, key: &str) -> Vec<String> {
        let Some(instance) = take(&mut self.by_service, &service, key) else {
            return Vec::new();
        };
        take(&mut self.failing, &service, key);
        let names = vec![service, instance.info.container.to_ascii_lowercase()];
        for name in &names {
            if let Some(projects) = self.by_name.get_mut(name) {
                take(projects, instance.info.project.as_deref().unwrap_or_default(), key);
                if projects.is_empty() {
                    self.by_name.remove(name);
                }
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

/// Removes a value from a map of maps, and leaves no empty one.
fn take<V>(maps: &mut BTreeMap<String, BTreeMap<String, V>>, outer: &str, inner: &str) -> Option<V> {
    let map = maps.get_mut(outer)?;
    let value = map.remove(inner);
    if map.is_empty() {
        maps.remove(outer);
    }
    value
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
    let pairs = Vec::from_iter(
        bridge_addresses
            .iter()
            .map(|(network, address)| (network.as_str(), *address)),
    );
    let reachability = reachability_of_each(&pairs);
    bridge_addresses.into_iter().zip(reachability).collect_map()
}

/// Parses the JSON metadata of service instances from store nodes, and checks whether this host can
/// reach their addresses.
pub(super) fn parse_instances<'a>(directory: &str, nodes: impl Iterator<Item = &'a Node>) -> ParsedInstances {
    let mut documents: ParsedInstances = nodes
        .filter_map(|node| {
            let service = service_name_in_key(directory, &node.key)?.to_ascii_lowercase();
            let instance = parse_instance(&node.key, node.value.as_deref()?)?;
            Some((service, node.key.clone(), instance))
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

fn parse_instance(key: &str, text: &str) -> Option<Instance> {
    let document: InstanceDocument = berth_wire::json::from_str(text).ok()?;
    let standing = match document.state.as_str() {
        STATE_IGNORED => return None,
        STATE_HEALTHY => Standing::Serving,
        STATE_MAINTENANCE | STATE_CRITICAL => Standing::Critical,
        _ => Standing::Hidden,
    };

    let no_port = PortDocument::default();
    let first = document.ports.first().unwrap_or(&no_port);
    let info = Arc::new(InstanceInfo::of_port(&document, key, first));

    // Ports with the same name and settings share one description, since a document may have a thousand.
    let kind_of = |port: &PortDocument| {
        (
            document.settings_of(port.port).map(|own| own.port),
            port.own_name.clone(),
            port.is_preferred,
        )
    };
    let mut descriptions = BTreeMap::from([(kind_of(first), Arc::clone(&info))]);
    let mut endpoints = Vec::new();
    for port in &document.ports {
        let Some(mut endpoint) = endpoint_for_port(&document, port) else {
            continue;
        };
        let describe = || Arc::new(InstanceInfo::of_port(&document, key, port));
        endpoint.instance = Some(Arc::clone(descriptions.entry(kind_of(port)).or_insert_with(describe)));
        endpoints.push(endpoint);
    }

    Some(Instance {
        info,
        standing,
        failure: FAILING_STATES
            .contains(&document.state.as_str())
            .then_some(document.reason),
        endpoints,
        network: document.network,
        unsettled_until: None,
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
