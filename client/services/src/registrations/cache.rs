//! In-memory cache of the keys under the services directory, indexed for DNS lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant, SystemTime};

use berth_sdk::KeyAnswer;
use berth_wire::etcd::Node;
use hickory_resolver::proto::rr::Name;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::claims::{AddressClaim, AddressOwner, LocalContainers, container_id_in_key};
use super::instances::{InstanceInfo, Instances, ReachabilityMap, parse_instances};
use super::journal::{Deletion, Journal, LastWrite};
use super::own_state::OwnState;
use crate::announce::{INSTANCES_SUBDIR, PrivateAttributes, parse_endpoint_key};
use crate::network::{self, Target};

/// A key and its instance document arrive through separate watches. After this long, a new read decides whether
/// the key has one.
pub(super) const DOCUMENT_TIMEOUT: Duration = Duration::from_millis(250);

/// A resolver waits 5 s for a response.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// Shared handle to the service cache, which one task keeps up to date.
#[derive(Debug, Clone)]
pub struct SharedServiceCache {
    directory: Arc<str>,
    services: Arc<RwLock<Services>>,
    changed: watch::Sender<()>,
    updated: watch::Sender<()>,
    /// The cache version, incremented whenever the cached services change.
    changes: Arc<AtomicU64>,
    /// The containers of the local engine; set only if this process runs one.
    local_containers: Arc<OnceLock<LocalContainers>>,
    /// Whether this process has learned enough since its start to answer containers.
    is_ready: watch::Sender<bool>,
    /// When another part of this process has last written to the store.
    pub(super) quorum_confirmed: watch::Sender<Option<tokio::time::Instant>>,
}

/// Services by lowercase name.
#[derive(Debug, Default)]
pub struct Services {
    /// The cache has been loaded from the store at least once.
    is_loaded: bool,
    /// So have the instance documents.
    has_documents: bool,
    pub(crate) directory: Arc<str>,
    by_name: BTreeMap<Vec<u8>, Service>,
    pub(crate) instances: Instances,
    /// By short container ID.
    pub(crate) private_attributes: BTreeMap<String, PrivateAttributes>,
    pub(crate) own_state: Option<Box<OwnState>>,
    pub(super) journal: Journal,
    /// Asks for a new read of the instance documents.
    pub(super) document_overdue: Arc<Notify>,
    stale_since: Option<SystemTime>,
}

/// The endpoints of all instances of a service, by key. Never empty.
#[derive(Debug, Default)]
pub struct Service(pub(super) BTreeMap<String, Endpoint>);

/// One port of a service instance and the address at which to connect to it.
#[derive(Debug)]
pub struct Endpoint {
    /// The port inside the container.
    pub port: u16,
    /// The transport protocol: `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The IP address or hostname to connect to.
    pub host: Host,
    /// The port to connect to on `host`.
    pub host_port: u16,
    /// The container's own bridge address. Set only if the container runs on this host and is registered by a
    /// published port.
    pub direct: Option<SocketAddr>,
    /// The container behind the endpoint, if a document names its own address.
    pub(crate) target: Option<Arc<Target>>,
    /// Outlives the instance document, so that a key never passes for one without a project.
    pub instance: Option<Arc<InstanceInfo>>,
    /// The address is on a bridge network of the instance's host.
    pub(super) on_bridge: bool,
    /// Whether the endpoint's store key has a TTL. Keys written by a Berth engine always do.
    pub(crate) expires: bool,
    pub(crate) written: LastWrite,
    pub(super) document: DocumentState,
    pub(super) claim: AddressClaim,
    /// Round-robin counters that rotate the order of DNS records. A response with several endpoints uses the
    /// counters of the one whose store key sorts first.
    pub round_robin: RoundRobinCounters,
}

/// Whether the cache has an endpoint's instance document, on which the choice of address depends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DocumentState {
    Present,
    /// The document, or the key's deletion, is expected before this time.
    Awaited(Instant),
    Absent,
}

/// Response counters that rotate which instance is listed first.
#[derive(Debug, Default)]
pub struct RoundRobinCounters {
    /// Round-robin position for A and AAAA responses.
    pub address_queries: AtomicUsize,
    /// Round-robin position for SRV responses.
    pub srv_queries: AtomicUsize,
}

/// The host part of a service endpoint's address: an IP address or a hostname.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// The endpoint is registered by IP address.
    Address(IpAddr),
    /// A hostname, as allowed by `--advertise-host`.
    Name(Name),
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(formatter),
            Self::Name(name) => formatter.write_str(name.to_ascii().trim_end_matches('.')),
        }
    }
}

impl SharedServiceCache {
    /// Creates an empty cache for `directory`, which must not end with a slash.
    pub fn new(directory: &str) -> Self {
        let services = Services {
            directory: directory.into(),
            ..Services::default()
        };
        Self {
            directory: directory.into(),
            services: Arc::new(services.into()),
            quorum_confirmed: watch::Sender::default(),
            is_ready: watch::Sender::default(),
            changed: watch::Sender::default(),
            updated: watch::Sender::default(),
            changes: Arc::default(),
            local_containers: Arc::default(),
        }
    }

    /// Gives the cache access to the local engine's containers, so that lookups can omit an instance whose
    /// address belongs to a different container on this host. Requires a Tokio runtime.
    pub fn set_local_containers(&self, local_containers: LocalContainers) {
        let (services, mut container_changes) = (self.clone(), local_containers.changes.clone());
        // The local containers are set only once, since a process has a single engine.
        if self.local_containers.set(local_containers).is_ok() {
            berth_futures::spawn(async move {
                while container_changes.changed().await.is_ok() {
                    services.lock_for_update().journal.touch_all();
                }
            });
        }
    }

    /// Lets containers have answers once the keys and documents are read and `routes` has resolved, or after a time.
    /// An app that starts with its host, or whose query has waited for this process, often asks only once.
    pub fn become_ready(&self, routes: Option<impl Future<Output = ()> + Send + 'static>) {
        let (cache, mut updates) = (self.clone(), self.updates());
        berth_futures::spawn(async move {
            let is_loaded = || cache.with_cached_services(|all| all.is_some_and(|all| all.has_documents));
            let known = async {
                if let Some(routes) = routes {
                    routes.await;
                }
                while !is_loaded() && updates.changed().await.is_ok() {}
            };
            drop(timeout(READY_TIMEOUT, known).await);
            cache.set_ready();
        });
    }

    /// Says that the registrations are loaded.
    pub fn set_ready(&self) {
        self.is_ready.send_replace(true);
    }

    /// Whether the registrations are loaded.
    pub fn is_ready(&self) -> bool {
        *self.is_ready.borrow()
    }

    /// See [`Self::become_ready`].
    pub async fn wait_until_ready(&self) {
        drop(self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await);
    }

    /// The containers of this process's engine, if there is one.
    pub fn local_containers(&self) -> Option<&LocalContainers> {
        self.local_containers.get()
    }

    /// Returns a receiver that is notified when the cached services change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Like [`Self::changes`], but also for instance documents and local containers.
    pub fn updates(&self) -> watch::Receiver<()> {
        self.updated.subscribe()
    }

    /// Reports a change that may concern every service.
    pub(super) fn notify(&self) {
        self.lock_for_update().journal.touch_all();
        self.changed.send_replace(());
    }

    /// The store directory that is cached.
    pub fn directory(&self) -> &str {
        &self.directory
    }

    /// Runs a closure on the cached services, passing `None` until the cache is first loaded.
    pub fn with_cached_services<T>(&self, look: impl FnOnce(Option<&Services>) -> T) -> T {
        // Lock poisoning is harmless: every update replaces whole entries.
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        look(Some(&*services).filter(|services| services.is_loaded))
    }

    /// A version that increases on every change. Data derived from the cache is valid until it changes.
    pub fn version(&self) -> u64 {
        self.changes.load(Ordering::Acquire) + network::version()
    }

    pub(super) fn lock_for_update(&self) -> RwLockWriteGuard<'_, Services> {
        let services = self.services.write().unwrap_or_else(PoisonError::into_inner);
        // Bump the version under the write lock, so that readers who see it also see the change.
        self.changes.fetch_add(1, Ordering::Release);
        self.updated.send_replace(());
        services
    }

    /// Notes that the store has just acknowledged a write, so its quorum needs no check for a while.
    pub fn confirm_quorum(&self) {
        self.quorum_confirmed.send_replace(Some(tokio::time::Instant::now()));
    }

    /// Marks the cache as stale since the given time, or as current for `None`. Returns whether that state changed.
    pub fn set_stale(&self, since: Option<SystemTime>) -> bool {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        let changed = services.stale_since.is_some() != since.is_some();
        drop(services);
        if changed {
            self.lock_for_update().stale_since = since;
        }
        changed
    }

    /// The store directory that holds each service instance's JSON metadata.
    pub(super) fn instances_directory(&self) -> String {
        format!("{}/{INSTANCES_SUBDIR}", self.directory)
    }

    /// Replaces all cached service instance metadata with the contents of a store listing; `None` clears it.
    pub fn replace_instances(&self, directory: Option<&Node>) {
        let nodes = directory.iter().flat_map(|directory| &directory.nodes);
        let nodes = nodes.flat_map(|service| &service.nodes);
        let documents = parse_instances(&self.instances_directory(), nodes);
        let mut services = self.lock_for_update();
        services.instances.replace(documents);
        services.has_documents = true;
        services.journal.touch_all();
        services.resolve_all_owners();
    }

    /// Updates the cache from watch events on service instances' metadata keys.
    pub(super) fn apply_instance_events(&self, responses: &[KeyAnswer]) {
        if responses.is_empty() {
            return;
        }
        let directory = self.instances_directory();
        let parse = |response: &KeyAnswer| {
            let node = Some(&response.event.node).filter(|_| !is_deletion(response));
            parse_instances(&directory, node.into_iter())
        };
        let documents: Vec<_> = responses.iter().map(parse).collect();

        let mut services = self.lock_for_update();
        let mut names = BTreeSet::<String>::new();
        for (response, document) in responses.iter().zip(documents) {
            names.extend(services.instances.remove(&directory, &response.event.node.key));
            for document in document {
                let info = Arc::clone(&document.2.info);
                names.extend(services.instances.put(document));
                services.instances.unsettle(&info);
            }
        }

        for name in names {
            services.resolve_owners(name.as_bytes());
            // A document without a key can change what the name means, and what Consul's lists have.
            services.journal.touch(&format!("{}/{name}/", self.directory));
        }
    }

    /// The bridge addresses of remote instances, with their network namespace IDs.
    pub(super) fn bridge_addresses(&self) -> BTreeSet<(String, Ipv4Addr)> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        services.instances.bridge_addresses()
    }

    /// Records which bridge addresses are reachable from this host.
    pub(super) fn update_reachability(&self, routes: &ReachabilityMap) {
        let mut services = self.lock_for_update();
        if services.instances.update_reachability(routes) {
            services.resolve_all_owners();
            self.changed.send_replace(());
        }
    }

    /// Replaces all cached services with those in a store listing; `None` clears them.
    pub fn replace_from_listing(&self, directory: Option<&Node>) {
        self.replace_at_index(directory, 0);
    }

    /// Like [`Self::replace_from_listing`], with the store index of the listing.
    pub(super) fn replace_at_index(&self, directory: Option<&Node>, index: u64) {
        let mut nodes = Vec::new();
        let listed = directory.iter().flat_map(|directory| &directory.nodes);
        for node in listed {
            nodes.extend(&node.nodes);
        }
        let keys: BTreeSet<&str> = nodes.iter().map(|node| node.key.as_str()).collect();

        let mut services = self.lock_for_update();
        let was_loaded = std::mem::replace(&mut services.is_loaded, true);
        if index < services.journal.index {
            // The cached indexes are another store's.
            services.by_name.clear();
        }
        let has_missed_deletions = services.retain(|key| keys.contains(key)) || !was_loaded;
        services.journal.record_listing(index, has_missed_deletions);

        for node in nodes {
            services.put(&self.directory, node, None);
        }
        services.resolve_all_owners();
        self.changed.send_replace(());
    }

    /// Applies a watch event for a service key.
    pub fn apply_event(&self, response: &KeyAnswer) {
        self.apply_events(std::slice::from_ref(response));
    }

    /// Applies watch events for service keys, and visits each of their services once.
    pub(super) fn apply_events(&self, responses: &[KeyAnswer]) {
        if responses.is_empty() {
            return;
        }

        let mut services = self.lock_for_update();
        let mut names = BTreeSet::<Vec<u8>>::new();
        services.is_loaded = true;
        for response in responses {
            let node = &response.event.node;
            services.journal.index = node.modified_index;
            if !is_deletion(response) {
                names.extend(services.put(&self.directory, node, Some(&response.event.action)));
            } else if services.remove(&self.directory, &node.key) {
                services.journal.record_deletion(Deletion::new(&response.event));
            }
        }
        for name in names {
            services.resolve_owners(&name);
        }
        self.changed.send_replace(());
    }
}

impl Services {
    /// The instances of each service of which all are unhealthy or refused, with their reasons.
    pub fn failing_instances(&self) -> Vec<(&InstanceInfo, &str)> {
        // A key without a document was written by hand or by another program, and counts as healthy.
        let has_plain_key = |info: &InstanceInfo| {
            let service = self.by_name.get(info.service.to_ascii_lowercase().as_bytes());
            service.is_some_and(|service| service.0.values().any(|endpoint| endpoint.instance.is_none()))
        };
        let mut failing = self.instances.failing_entirely();
        failing.retain(|(info, _)| !has_plain_key(info));
        failing
    }

    /// Finds a service by name, ignoring case.
    pub fn find(&self, name: &[u8]) -> Option<&Service> {
        self.by_name.get(&name.to_ascii_lowercase())
    }

    /// All services with their names.
    pub fn all(&self) -> impl Iterator<Item = (&[u8], &Service)> {
        self.by_name.iter().map(|(name, service)| (name.as_slice(), service))
    }

    /// The time since which the cache may be stale; `None` if it is current.
    pub fn stale_since(&self) -> Option<SystemTime> {
        self.stale_since
    }

    /// What has changed recently.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Stops waiting for the documents that a listing at this store index did not have.
    pub(super) fn confirm_absent_documents(&mut self, index: u64) {
        for (key, endpoint) in self.by_name.values_mut().flat_map(|service| &mut service.0) {
            if endpoint.has_unknown_project() && endpoint.written.modified <= index {
                endpoint.document = DocumentState::Absent;
                self.journal.touch(key);
            }
        }
    }

    /// Removes a key or directory, and returns whether it had a registration.
    fn remove(&mut self, directory: &str, key: &str) -> bool {
        let Some((name, _)) = split_key(directory, key) else {
            let below = format!("{}/", key.trim_end_matches('/'));
            return self.retain(|key| !key.starts_with(&below));
        };
        let name = name.to_ascii_lowercase().into_bytes();
        let Some(service) = self.by_name.get_mut(&name) else {
            return false;
        };
        let removed = service.0.remove(key);
        if service.0.is_empty() {
            self.by_name.remove(&name);
        }
        if let Some(info) = removed.as_ref().and_then(|endpoint| endpoint.instance.as_deref()) {
            self.instances.unsettle(info);
        }
        self.journal.touch(key);
        removed.is_some()
    }

    /// Returns whether a key was removed.
    fn retain(&mut self, keep: impl Fn(&str) -> bool) -> bool {
        let before = self.journal.position();
        self.by_name.retain(|_, service| {
            service.0.retain(|key, _| {
                let is_kept = keep(key);
                if !is_kept {
                    self.journal.touch(key);
                }
                is_kept
            });
            !service.0.is_empty()
        });
        self.journal.position() != before
    }

    /// Stores a key's current value and returns its service name. A value that is not a valid endpoint
    /// removes the entry. `action` is `None` for a listing.
    fn put(&mut self, directory: &str, node: &Node, action: Option<&str>) -> Option<Vec<u8>> {
        let key = node.key.as_str();
        let (name, key_name) = split_key(directory, key)?;
        let name = name.to_ascii_lowercase().into_bytes();
        let Some(mut endpoint) = parse_endpoint(key_name, node.value.as_deref()) else {
            self.remove(directory, key);
            return Some(name);
        };

        self.journal.touch(key);
        endpoint.expires = node.expires();
        endpoint.written = LastWrite::new(action.unwrap_or("set"), node);
        // Engines never write a primary key unconditionally.
        if endpoint.expires && (action != Some("set") || container_id_in_key(key_name).is_some()) {
            endpoint.document = DocumentState::Awaited(Instant::now() + DOCUMENT_TIMEOUT);
        }

        let service = self.by_name.entry(name.clone()).or_default();
        // Replace the cached endpoint only if it changed, to preserve its round-robin counters.
        match service
            .0
            .get_mut(key)
            .filter(|known| known.has_same_registration(&endpoint))
        {
            Some(known) if action.is_some() => known.written = endpoint.written,
            // A listing also shows the indexes of refreshes, which are not events.
            Some(_) => {}
            None => drop(service.0.insert(key.to_owned(), endpoint)),
        }
        Some(name)
    }

    fn resolve_all_owners(&mut self) {
        let names: Vec<Vec<u8>> = self.by_name.keys().cloned().collect();
        for name in names {
            self.resolve_owners(&name);
        }
    }

    /// Uses the cached instance metadata to determine which container owns each of a service's addresses.
    fn resolve_owners(&mut self, name: &[u8]) {
        let Some(Service(endpoints)) = self.by_name.get_mut(name) else {
            return;
        };
        let name = String::from_utf8_lossy(name);

        let mut by_address: BTreeMap<(&Host, u16, &str), Vec<&Endpoint>> = BTreeMap::new();
        for endpoint in self.instances.serving_endpoints(&name) {
            let address = (&endpoint.host, endpoint.host_port, &*endpoint.protocol);
            by_address.entry(address).or_default().push(endpoint);
        }

        // Containers that share an address cannot both own the key without an ID.
        let is_shared = by_address.values().any(|documented| documented.len() > 1);
        let keys: BTreeSet<String> = endpoints.keys().filter(|_| is_shared).cloned().collect();

        for (key, endpoint) in endpoints {
            let before = endpoint.owner_state();
            let documented = by_address.get(&(&endpoint.host, endpoint.host_port, &*endpoint.protocol));
            let documented = documented.into_iter().flatten();
            let id = key.rsplit('/').next().and_then(container_id_in_key);
            let claims: Vec<&AddressClaim> = documented.clone().map(|candidate| &candidate.claim).collect();

            let has_secondary_key = |candidate: &Endpoint| {
                let instance = candidate.instance.as_ref();
                is_shared && instance.is_some_and(|instance| keys.contains(&format!("{key}.{}", instance.id)))
            };
            let owner = documented
                .filter(|candidate| candidate.claim.applies_to(id))
                .min_by_key(|candidate| (candidate.claim.reachability, has_secondary_key(candidate)));

            endpoint.direct = owner.and_then(|owner| owner.direct);
            endpoint.target = owner.and_then(|owner| owner.target.clone());
            if let Some(owner) = owner {
                endpoint.instance.clone_from(&owner.instance);
                endpoint.document = DocumentState::Present;
            } else if endpoint.document == DocumentState::Present {
                endpoint.document = DocumentState::Awaited(Instant::now() + DOCUMENT_TIMEOUT);
            }

            let claim = AddressClaim::merge(&claims, id, endpoint.expires.then_some(&name));
            let has_new_claim = !claim.has_same_owner_and_route(&endpoint.claim);
            if has_new_claim {
                endpoint.claim = claim;
            }
            if has_new_claim || endpoint.owner_state() != before {
                self.journal.touch(key);
            }
        }
    }
}

impl Service {
    /// The service's endpoints, in key order.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> + Clone {
        self.0.values()
    }
}

impl Endpoint {
    /// Whether connecting to this endpoint from this host reaches its service instance, rather than nothing
    /// or another container.
    pub fn is_reachable(&self, local_containers: Option<&LocalContainers>) -> bool {
        match &self.host {
            Host::Address(address) => self.claim.reaches_owner(*address, local_containers),
            Host::Name(_) => true,
        }
    }

    /// Returns why the endpoint is unreachable, plus a flag that is true only on the first call, so that
    /// callers log it once.
    pub fn unreachable_reason(&self) -> Option<(String, bool)> {
        match &self.host {
            Host::Address(address) => Some(self.claim.unreachable_reason(SocketAddr::new(*address, self.host_port))),
            Host::Name(_) => None,
        }
    }

    /// Whether the registered address is the container's own, and not a published port.
    pub fn is_at_own_address(&self) -> bool {
        let own = self.target.as_ref().map(|target| Host::Address(target.address.into()));
        own.as_ref() == Some(&self.host)
    }

    /// Orders the ports that can stand for an instance: those that name their service come first, then lower ones.
    pub fn rank(&self) -> impl Ord + use<> {
        let is_preferred = self.instance.as_ref().is_some_and(|instance| instance.is_preferred);
        (!is_preferred, self.port)
    }

    /// Its instance, if that is a container.
    pub(crate) fn container(&self) -> Option<&InstanceInfo> {
        let is_container = matches!(self.claim.owner, AddressOwner::Containers(_));
        self.instance.as_deref().filter(|_| is_container)
    }

    /// Whether it is known to have no document, as a key that was written by hand.
    pub(crate) fn lacks_document(&self) -> bool {
        self.instance.is_none() && self.document == DocumentState::Absent
    }

    /// Whether this port of an own container is the one that the store has as `stored`.
    pub(crate) fn replaces(&self, stored: &Self) -> bool {
        let instances = self.instance.as_ref().zip(stored.instance.as_ref());
        (self.port, &self.protocol, &self.host, self.host_port)
            == (stored.port, &stored.protocol, &stored.host, stored.host_port)
            && instances.is_none_or(|(own, other)| own.id == other.id)
    }

    pub(super) fn has_unknown_project(&self) -> bool {
        self.instance.is_none() && matches!(self.document, DocumentState::Awaited(_))
    }

    /// What a lookup takes from the instance document, apart from the claim.
    fn owner_state(&self) -> impl PartialEq + use<> {
        (self.direct, self.document, self.target.clone(), self.instance.clone())
    }

    fn has_same_registration(&self, other: &Self) -> bool {
        let parts = |endpoint: &Self| (endpoint.port, endpoint.host_port, endpoint.expires);
        parts(self) == parts(other) && self.protocol == other.protocol && self.host == other.host
    }
}

pub(super) fn is_deletion(response: &KeyAnswer) -> bool {
    ["delete", "expire", "compareAndDelete"].contains(&response.event.action.as_str())
}

/// Splits a key into service name and remainder. Rejects hidden keys and names that are not valid DNS labels.
pub(super) fn split_key<'a>(directory: &str, key: &'a str) -> Option<(&'a str, &'a str)> {
    let (name, key_name) = key.strip_prefix(directory)?.strip_prefix('/')?.split_once('/')?;
    is_service_name(name).then_some((name, key_name))
}

/// Whether lookups find this name: it is one DNS label, and not hidden.
pub fn is_service_name(name: &str) -> bool {
    !name.starts_with('_') && !name.contains('.') && (1..=63).contains(&name.len())
}

pub(super) fn parse_endpoint(key_name: &str, value: Option<&str>) -> Option<Endpoint> {
    let (port, protocol, _) = parse_endpoint_key(key_name).filter(|_| !key_name.contains('/'))?;
    let value = value?;
    let (host, host_port) = match value.parse::<SocketAddr>() {
        Ok(address) => (Host::Address(address.ip().to_canonical()), address.port()),
        Err(_) => {
            let (host, port) = value.rsplit_once(':')?;
            (Host::Name(parse_hostname(host)?), port.parse().ok()?)
        }
    };
    Some(Endpoint {
        port,
        protocol: protocol.to_owned(),
        host,
        host_port,
        direct: None,
        target: None,
        instance: None,
        on_bridge: false,
        expires: false,
        written: LastWrite::default(),
        document: DocumentState::Absent,
        claim: AddressClaim::default(),
        round_robin: RoundRobinCounters::default(),
    })
}

/// Parses a hostname: letters, digits and dashes, with a non-numeric last label to rule out IP addresses.
fn parse_hostname(text: &str) -> Option<Name> {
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

    fn node_from_json(document: serde_json::Value) -> Node {
        serde_json::from_value(document).expect("a node")
    }

    fn apply_test_event(services: &SharedServiceCache, action: &str, changed: serde_json::Value) {
        let event = json!({"action": action, "node": changed});
        services.apply_event(&KeyAnswer {
            event: serde_json::from_value(event).expect("an event"),
            index: 0,
            document: String::new(),
        });
    }

    #[test]
    fn instances_fail_only_where_none_of_their_project_serves() {
        let cache = SharedServiceCache::new("/s");
        cache.replace_from_listing(None);
        let set = |id: &str, project: &str, state: &str| {
            let document = json!({ "service": "db", "id": id, "project": project, "state": state });
            let node = json!({ "key": format!("/s/_instances/db/{id}"), "value": document.to_string() });
            cache.apply_instance_events(&[KeyAnswer {
                event: serde_json::from_value(json!({ "action": "set", "node": node })).expect("an event"),
                index: 0,
                document: String::new(),
            }]);
        };
        let failing = || {
            cache.with_cached_services(|all| {
                let instances = all.expect("a loaded cache").failing_instances();
                Vec::from_iter(instances.iter().map(|(instance, _)| instance.id.clone()))
            })
        };

        set("a", "shop", "unhealthy");
        set("b", "blog", "healthy");
        assert_eq!(failing(), ["a"]);
        set("c", "shop", "starting");
        assert_eq!(failing(), [""; 0]);
        set("c", "shop", "refused");
        assert_eq!(failing(), ["a", "c"]);

        apply_test_event(&cache, "set", json!({ "key": "/s/db/80-tcp", "value": "192.0.2.1:80" }));
        assert_eq!(failing(), [""; 0]);
    }

    /// Formats the cache contents as one line.
    fn format_cache(services: &SharedServiceCache) -> String {
        services.with_cached_services(|services| {
            let services = services.expect("a loaded cache");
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
        let services = SharedServiceCache::new("/a/services");
        assert!(services.with_cached_services(|services| services.is_none()));
        services.replace_from_listing(None);
        assert_eq!(format_cache(&services), "");
        let file = |key: &str, value: &str| json!({"key": format!("/a/services/{key}"), "value": value});
        apply_test_event(&services, "set", file("Web/80-tcp", "10.0.0.2:80"));
        apply_test_event(&services, "create", file("web/80-tcp.0123", "10.0.0.3:80"));
        apply_test_event(&services, "set", file("db/1-tcp", "[fd00::1]:2"));
        assert_eq!(
            format_cache(&services),
            "db:1=fd00::1:2 web:80=10.0.0.2:80 web:80=10.0.0.3:80"
        );
        apply_test_event(&services, "compareAndSwap", file("db/1-tcp", "secret"));
        apply_test_event(&services, "update", json!({"key": "/a/services/web", "dir": true}));
        apply_test_event(&services, "expire", json!({"key": "/a/services/Web/80-tcp"}));
        assert_eq!(format_cache(&services), "web:80=10.0.0.3:80");
        services.replace_from_listing(Some(&node_from_json(
            json!({"key": "/a/services", "dir": true, "nodes": [
                {"key": "/a/services/api", "dir": true, "nodes": [file("api/80-tcp", "10.0.0.4:80")]},
                file("note", "10.0.0.5:80"),
            ]}),
        )));
        assert_eq!(format_cache(&services), "api:80=10.0.0.4:80");
        apply_test_event(&services, "set", file("apis/80-tcp", "10.0.0.6:80"));
        apply_test_event(&services, "delete", json!({"key": "/a/services/api", "dir": true}));
        assert_eq!(format_cache(&services), "apis:80=10.0.0.6:80");
        apply_test_event(&services, "delete", json!({"key": "/a", "dir": true}));
        assert_eq!(format_cache(&services), "");
    }

    #[test]
    fn invalid_endpoints_are_ignored() {
        let services = SharedServiceCache::new("");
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
            apply_test_event(&services, "set", json!({"key": key, "value": value}));
            assert_eq!(format_cache(&services), "", "{key} {value}");
        }
        for (value, wanted) in [
            ("a.example:8000", "web:80=a.example.:8000"),
            ("[::ffff:10.0.0.2]:80", "web:80=10.0.0.2:80"),
        ] {
            apply_test_event(&services, "set", json!({"key": "/web/80-tcp", "value": value}));
            assert_eq!(format_cache(&services), wanted);
        }
    }
}
