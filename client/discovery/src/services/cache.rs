//! A copy of the keys below the directory of services, in the form that answers need.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockWriteGuard};
use std::time::SystemTime;

use berth_sdk::KeyAnswer;
use berth_wire::etcd::Node;
use hickory_resolver::proto::rr::Name;
use tokio::sync::watch;

use super::claims::{Claim, LocalContainers, id_of};
use super::instances::{Instance, Instances, ReachabilityMap, parse_documents};
use crate::announce::{INSTANCES, parse_endpoint_key};

/// The copy that all answers come from, and that one task keeps up to date.
#[derive(Debug, Clone)]
pub struct SharedServices {
    directory: Arc<str>,
    services: Arc<RwLock<Services>>,
    changed: watch::Sender<()>,
    /// Goes up with each change.
    changes: Arc<AtomicU64>,
    /// Where this process has an engine.
    local_containers: Arc<OnceLock<LocalContainers>>,
}

/// The services by their names in small letters.
#[derive(Debug, Default)]
pub struct Services {
    /// The store was read once at least.
    is_loaded: bool,
    by_name: BTreeMap<Vec<u8>, Service>,
    instances: Instances,
    stale_since: Option<SystemTime>,
}

/// The ports of all instances of a service, by their keys. There is at least one.
#[derive(Debug, Default)]
pub struct Service(BTreeMap<String, Endpoint>);

/// One port of an instance, and where it is reached.
#[derive(Debug)]
pub struct Endpoint {
    /// The port inside the container.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Where it is reached.
    pub host: Host,
    /// The port at the host.
    pub host_port: u16,
    /// The container's own address, if it is on this host and `host` is where its port is published.
    pub(crate) direct: Option<SocketAddr>,
    /// The address is on a bridge of its host.
    pub(super) on_bridge: bool,
    /// Its key goes unless it is renewed, as those of engines do.
    expires: bool,
    pub(super) claim: Claim,
    /// Those of the lists that this one is the first of, by its key.
    pub round_robin: RoundRobinCounters,
}

/// How often lists were answered, so that each can begin with the next instance.
#[derive(Debug, Default)]
pub struct RoundRobinCounters {
    /// Lists of addresses.
    pub address_queries: AtomicUsize,
    /// Lists of ports.
    pub srv_queries: AtomicUsize,
}

/// The host of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// By its address.
    Address(IpAddr),
    /// What `--advertise-host` may be.
    Name(Name),
}

impl SharedServices {
    /// A copy of what is below `directory`, which has no slash at its end; nothing is known yet.
    pub fn new(directory: &str) -> Self {
        Self {
            directory: directory.into(),
            services: Arc::default(),
            changed: watch::Sender::default(),
            changes: Arc::default(),
            local_containers: Arc::default(),
        }
    }

    /// The containers of this process's own engine are these: an address of theirs leads to nobody else. It must run in a Tokio
    /// runtime.
    pub fn set_local_containers(&self, local_containers: LocalContainers) {
        let (services, mut container_changes) = (self.clone(), local_containers.changes.clone());
        // There is one engine in a process.
        if self.local_containers.set(local_containers).is_ok() {
            tokio::spawn(async move {
                while container_changes.changed().await.is_ok() {
                    drop(services.begin_change());
                }
            });
        }
    }

    /// The containers of this process's engine, if there is one.
    pub fn local_containers(&self) -> Option<&LocalContainers> {
        self.local_containers.get()
    }

    /// Tells of each change from here on.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The directory that it is a copy of.
    pub fn directory(&self) -> &str {
        &self.directory
    }

    /// Looks at the copy; there is none before the store was read.
    pub fn inspect<T>(&self, look: impl FnOnce(Option<&Services>) -> T) -> T {
        // Every change leaves whole entries behind.
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        look(Some(&*services).filter(|services| services.is_loaded))
    }

    /// A number that is another one after each change: what was made of the copy before is good as long as it stays.
    pub fn version(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    fn begin_change(&self) -> RwLockWriteGuard<'_, Services> {
        let services = self.services.write().unwrap_or_else(PoisonError::into_inner);
        // Whoever looks at the copy from here on waits for the change.
        self.changes.fetch_add(1, Ordering::Release);
        services
    }

    /// Notes since when the store cannot say whether the copy is up to date; none when it is. Returns whether that is news.
    pub fn set_stale(&self, since: Option<SystemTime>) -> bool {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        let changed = services.stale_since.is_some() != since.is_some();
        drop(services);
        if changed {
            self.begin_change().stale_since = since;
        }
        changed
    }

    /// The directory of the documents about instances.
    pub(super) fn instances_directory(&self) -> String {
        format!("{}/{INSTANCES}", self.directory)
    }

    /// Takes over the whole directory of documents, or nothing where there is none.
    pub fn replace_instances(&self, directory: Option<&Node>) {
        let nodes = directory.iter().flat_map(|directory| &directory.nodes);
        let nodes = nodes.flat_map(|service| &service.nodes);
        let documents = parse_documents(&self.instances_directory(), nodes);
        let mut services = self.begin_change();
        services.instances.replace(documents);
        services.resolve_all_owners();
    }

    /// Takes over one change of a document.
    pub(super) fn apply_instance_event(&self, response: &KeyAnswer) {
        let directory = self.instances_directory();
        let node = &response.event.node;
        let document = parse_documents(
            &directory,
            Some(node).filter(|_| !is_deletion(response)).into_iter(),
        );
        let mut services = self.begin_change();
        let mut names = services.instances.remove(&directory, &node.key);
        for document in document {
            names.extend(services.instances.put(document));
        }
        for name in names {
            services.resolve_owners(name.as_bytes());
        }
    }

    /// The addresses on bridges of other hosts, with the names of their networks.
    pub(super) fn bridge_addresses(&self) -> BTreeSet<(String, Ipv4Addr)> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        services.instances.bridge_addresses()
    }

    /// Notes where these lead from here.
    pub(super) fn update_reachability(&self, routes: &ReachabilityMap) {
        let mut services = self.begin_change();
        if services.instances.update_reachability(routes) {
            services.resolve_all_owners();
            self.changed.send_replace(());
        }
    }

    /// Takes over a whole list: the directory, or nothing where there is none.
    pub fn replace(&self, directory: Option<&Node>) {
        let mut nodes = Vec::new();
        let listed = directory.iter().flat_map(|directory| &directory.nodes);
        for node in listed {
            nodes.extend(&node.nodes);
        }
        let keys: BTreeSet<&str> = nodes.iter().map(|node| node.key.as_str()).collect();
        let mut services = self.begin_change();
        services.is_loaded = true;
        services.retain(|key| keys.contains(key));
        for node in nodes {
            services.put(&self.directory, node);
        }
        services.resolve_all_owners();
        self.changed.send_replace(());
    }

    /// Takes over one change.
    pub fn apply_event(&self, response: &KeyAnswer) {
        let node = &response.event.node;
        let mut services = self.begin_change();
        services.is_loaded = true;
        if is_deletion(response) {
            let below = format!("{}/", node.key.trim_end_matches('/'));
            services.retain(|key| key != node.key && !key.starts_with(&below));
        } else if let Some(name) = services.put(&self.directory, node) {
            services.resolve_owners(&name);
        }
        self.changed.send_replace(());
    }
}

impl Services {
    /// Finds a service without regard to case.
    pub fn find(&self, name: &[u8]) -> Option<&Service> {
        self.by_name.get(&name.to_ascii_lowercase())
    }

    /// What is told of the instances of a service, without regard to case; nothing by older engines.
    pub fn instances<'a>(&'a self, service: &[u8]) -> impl Iterator<Item = &'a Instance> + use<'a> {
        let name = String::from_utf8_lossy(service).to_ascii_lowercase();
        self.instances.of_service(&name)
    }

    /// All services with their names.
    pub fn all(&self) -> impl Iterator<Item = (&[u8], &Service)> {
        self.by_name
            .iter()
            .map(|(name, service)| (name.as_slice(), service))
    }

    /// Since when the store cannot say whether all this is up to date; none when it is.
    pub fn stale_since(&self) -> Option<SystemTime> {
        self.stale_since
    }

    fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.by_name.retain(|_, service| {
            service.0.retain(|key, _| keep(key));
            !service.0.is_empty()
        });
    }

    /// Notes what a key says now, and returns the name of its service. One that says nothing of a service is not there.
    fn put(&mut self, directory: &str, node: &Node) -> Option<Vec<u8>> {
        let key = node.key.as_str();
        let (name, key_name) = split_key(directory, key)?;
        let name = name.to_ascii_lowercase().into_bytes();
        if let Some(mut endpoint) = endpoint(key_name, node.value.as_deref()) {
            endpoint.expires = node.ttl.is_some();
            let service = self.by_name.entry(name.clone()).or_default();
            // One that stays as it is keeps its turns.
            if service.0.get(key).is_none_or(|known| !known.is_same(&endpoint)) {
                service.0.insert(key.to_owned(), endpoint);
            }
        } else if let Some(service) = self.by_name.get_mut(&name) {
            service.0.remove(key);
            if service.0.is_empty() {
                self.by_name.remove(&name);
            }
        }
        Some(name)
    }

    fn resolve_all_owners(&mut self) {
        let names: Vec<Vec<u8>> = self.by_name.keys().cloned().collect();
        for name in names {
            self.resolve_owners(&name);
        }
    }

    /// Finds out whose the addresses of a service are.
    fn resolve_owners(&mut self, name: &[u8]) {
        let Some(Service(endpoints)) = self.by_name.get_mut(name) else {
            return;
        };
        let name = String::from_utf8_lossy(name);
        let mut claims_by_address: BTreeMap<(&Host, u16), Vec<&Claim>> = BTreeMap::new();
        let mut direct = BTreeMap::new();
        for endpoint in self
            .instances
            .named(&name)
            .flat_map(|instance| &instance.endpoints)
        {
            let claims = claims_by_address
                .entry((&endpoint.host, endpoint.host_port))
                .or_default();
            claims.push(&endpoint.claim);
            direct.extend(
                endpoint
                    .direct
                    .map(|address| ((&endpoint.host, endpoint.host_port), address)),
            );
        }
        for (key, endpoint) in endpoints {
            let claims = claims_by_address.get(&(&endpoint.host, endpoint.host_port));
            endpoint.direct = direct.get(&(&endpoint.host, endpoint.host_port)).copied();
            let id = key.rsplit('/').next().and_then(id_of);
            let claims = claims.map_or(&[][..], Vec::as_slice);
            let claim = Claim::merge(claims, id, endpoint.expires.then_some(&name));
            if !claim.is_same(&endpoint.claim) {
                endpoint.claim = claim;
            }
        }
    }
}

impl Service {
    /// Its endpoints, in the order of their keys.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> + Clone {
        self.0.values()
    }
}

impl Endpoint {
    /// Whether its address leads to the instance, and to nobody else, from this host, where these containers are at home.
    pub fn is_reachable(&self, local_containers: Option<&LocalContainers>) -> bool {
        match &self.host {
            Host::Address(address) => self.claim.reaches_owner(*address, local_containers),
            Host::Name(_) => true,
        }
    }

    /// Why it is not reached, and whether nobody has been told before.
    pub fn unreachable_reason(&self) -> Option<(String, bool)> {
        match &self.host {
            Host::Address(address) => Some(
                self.claim
                    .unreachable_reason(SocketAddr::new(*address, self.host_port)),
            ),
            Host::Name(_) => None,
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        let parts = |endpoint: &Self| (endpoint.port, endpoint.host_port, endpoint.expires);
        parts(self) == parts(other) && self.protocol == other.protocol && self.host == other.host
    }
}

fn is_deletion(response: &KeyAnswer) -> bool {
    ["delete", "expire", "compareAndDelete"].contains(&response.event.action.as_str())
}

/// The name of the service and what stands behind it. Hidden keys are no services, nor are names that DNS cannot ask for.
fn split_key<'a>(directory: &str, key: &'a str) -> Option<(&'a str, &'a str)> {
    let (name, key_name) = key.strip_prefix(directory)?.strip_prefix('/')?.split_once('/')?;
    let is_label = !name.starts_with('_') && !name.contains('.') && (1..=63).contains(&name.len());
    is_label.then_some((name, key_name))
}

pub(super) fn endpoint(key_name: &str, value: Option<&str>) -> Option<Endpoint> {
    let (port, protocol, _) = parse_endpoint_key(key_name).filter(|_| !key_name.contains('/'))?;
    let value = value?;
    let (host, host_port) = match value.parse::<SocketAddr>() {
        Ok(address) => (Host::Address(address.ip().to_canonical()), address.port()),
        Err(_) => {
            let (host, port) = value.rsplit_once(':')?;
            (Host::Name(host_name(host)?), port.parse().ok()?)
        }
    };
    Some(Endpoint {
        port,
        protocol: protocol.to_owned(),
        host,
        host_port,
        direct: None,
        on_bridge: false,
        expires: false,
        claim: Claim::default(),
        round_robin: RoundRobinCounters::default(),
    })
}

/// A name that hosts have: letters, digits, dashes, and no number at the end, which an address would have.
fn host_name(text: &str) -> Option<Name> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_valid = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
    let last = text.rsplit('.').next()?;
    if !text.bytes().all(is_valid) || last.bytes().all(|c| c.is_ascii_digit()) {
        return None;
    }
    Name::from_labels(text.split('.').map(str::as_bytes)).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(document: serde_json::Value) -> Node {
        serde_json::from_value(document).expect("a node")
    }

    fn change(services: &SharedServices, action: &str, changed: serde_json::Value) {
        let event = json!({"action": action, "node": changed});
        services.apply_event(&KeyAnswer {
            event: serde_json::from_value(event).expect("an event"),
            index: 0,
            document: String::new(),
        });
    }

    /// All that is known, in a line.
    fn dump(services: &SharedServices) -> String {
        services.inspect(|services| {
            let services = services.expect("a copy");
            let all = services.by_name.iter().flat_map(|(name, service)| {
                let name = String::from_utf8_lossy(name);
                service.endpoints().map(move |endpoint| {
                    let host = match &endpoint.host {
                        Host::Address(address) => address.to_string(),
                        Host::Name(name) => name.to_string(),
                    };
                    format!("{name}:{}={host}:{}", endpoint.port, endpoint.host_port)
                })
            });
            all.collect::<Vec<_>>().join(" ")
        })
    }

    #[test]
    fn cache_applies_watch_events() {
        let services = SharedServices::new("/a/services");
        assert!(services.inspect(|services| services.is_none()));
        services.replace(None);
        assert_eq!(dump(&services), "");
        let file = |key: &str, value: &str| json!({"key": format!("/a/services/{key}"), "value": value});
        change(&services, "set", file("Web/80-tcp", "10.0.0.2:80"));
        change(&services, "create", file("web/80-tcp.0123", "10.0.0.3:80"));
        change(&services, "set", file("db/1-tcp", "[fd00::1]:2"));
        assert_eq!(
            dump(&services),
            "db:1=fd00::1:2 web:80=10.0.0.2:80 web:80=10.0.0.3:80"
        );
        change(&services, "compareAndSwap", file("db/1-tcp", "secret"));
        change(
            &services,
            "update",
            json!({"key": "/a/services/web", "dir": true}),
        );
        change(&services, "expire", json!({"key": "/a/services/Web/80-tcp"}));
        assert_eq!(dump(&services), "web:80=10.0.0.3:80");
        services.replace(Some(&node(json!({"key": "/a/services", "dir": true, "nodes": [
            {"key": "/a/services/api", "dir": true, "nodes": [file("api/80-tcp", "10.0.0.4:80")]},
            file("note", "10.0.0.5:80"),
        ]}))));
        assert_eq!(dump(&services), "api:80=10.0.0.4:80");
        change(&services, "set", file("apis/80-tcp", "10.0.0.6:80"));
        change(
            &services,
            "delete",
            json!({"key": "/a/services/api", "dir": true}),
        );
        assert_eq!(dump(&services), "apis:80=10.0.0.6:80");
        change(&services, "delete", json!({"key": "/a", "dir": true}));
        assert_eq!(dump(&services), "");
    }

    #[test]
    fn invalid_endpoints_are_ignored() {
        let services = SharedServices::new("");
        let long = "a".repeat(64);
        for (key, value) in [
            ("/web/80-tcp", "10.0.0.2"),
            ("/web/80-tcp", "10.0.0.2:80000"),
            ("/web/80-tcp", "10.0.0.256:80"),
            ("/web/80-tcp", ":80"),
            ("/web/80-tcp", "a b:80"),
            ("/web/80-tcp", "a..b:80"),
            ("/web/80-tcp", "a\\046b:80"),
            ("/web/80-http", "10.0.0.2:80"),
            ("/web/80-tcp.a/b", "10.0.0.2:80"),
            ("/web/notes", "10.0.0.2:80"),
            ("/a.b/80-tcp", "10.0.0.2:80"),
            ("/_json/80-tcp", "10.0.0.2:80"),
            ("/80-tcp", "10.0.0.2:80"),
            (&format!("/{long}/80-tcp"), "10.0.0.2:80"),
        ] {
            change(&services, "set", json!({"key": key, "value": value}));
            assert_eq!(dump(&services), "", "{key} {value}");
        }
        for (value, wanted) in [
            ("a.example:8000", "web:80=a.example.:8000"),
            ("[::ffff:10.0.0.2]:80", "web:80=10.0.0.2:80"),
        ] {
            change(&services, "set", json!({"key": "/web/80-tcp", "value": value}));
            assert_eq!(dump(&services), wanted);
        }
    }
}
