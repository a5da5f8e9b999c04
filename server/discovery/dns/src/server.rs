//! Transport-independent query handling: service names come from the cache, and other names are forwarded to
//! the host's name servers.

use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use berth_dns_protocol::{error_response, nxdomain_for_local_ptr_query};
use berth_futures::boxed;
use berth_sdk::EtcdClient;
use berth_wire::access::CallingContainer;
use hickory_resolver::proto::op::ResponseCode;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::answer::{QueryContext, QueryOutcome, answer_query};
use super::forwarder::Forwarder;
use super::hosts::HostnameCache;
use super::zone::Zone;
use berth_services::catalog::{Reader, Who};
use berth_services::registrations::{SharedServiceCache, load_services_once, sync_service_cache};

/// Maximum query size in bytes. A larger datagram is truncated and fails to parse; a larger TCP query closes
/// the connection.
pub(crate) const MAX_QUERY_BYTES: usize = 4096;

/// How long the first query waits for the service cache to load. Later queries get SERVFAIL until it is loaded.
const INITIAL_LOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum rounds of hostname lookups per query. One is enough unless the services change meanwhile.
const MAX_LOOKUP_ROUNDS: usize = 3;

/// Returns whether an address belongs to a container network.
pub type NetworkMatcher = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// Provides the container networks of the local engine.
pub trait ContainerNetworks: Debug + Send + Sync {
    /// Returns a function that tests whether an IP address is in one of the engine's current container networks.
    fn current_matcher(&self) -> Pin<Box<dyn Future<Output = NetworkMatcher> + Send + '_>>;
}

/// Starts syncing the service cache on the first query, so that an unused DNS server puts no load on the store.
#[derive(Debug)]
pub(crate) struct LazyCacheSync {
    store: Option<EtcdClient>,
    started: OnceCell<()>,
    /// The sync task, aborted on drop.
    task: Mutex<JoinSet<()>>,
}

impl LazyCacheSync {
    /// Creates a `LazyCacheSync` that starts syncing the service cache from `store` on the first DNS query.
    pub(crate) fn on_first_query(store: EtcdClient) -> Self {
        Self {
            store: Some(store),
            started: OnceCell::new(),
            task: Mutex::default(),
        }
    }

    /// Creates a no-op `LazyCacheSync`, for a service cache that another task already keeps up to date.
    pub(crate) fn synced_externally() -> Self {
        Self {
            store: None,
            started: OnceCell::new_with(Some(())),
            task: Mutex::default(),
        }
    }

    async fn start(&self, services: &SharedServiceCache) {
        let begin = async || {
            let Some(store) = &self.store else { return };
            // Ignore errors: the sync task started below logs an unreachable store.
            let _ = timeout(INITIAL_LOAD_TIMEOUT, load_services_once(store, services)).await;
            let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
            task.spawn(boxed(sync_service_cache(store.clone(), services.clone())));
        };
        self.started.get_or_init(begin).await;
    }
}

/// Who sent a query to a DNS port.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    Host,
    Container(Arc<CallingContainer>),
    OtherMachine,
}

impl Sender {
    fn who(&self) -> Who<'_> {
        match self {
            Self::Host => Who::Host,
            Self::Container(container) => Who::Container(container),
            Self::OtherMachine => Who::OtherMachine,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) cache_sync: LazyCacheSync,
    pub(crate) services: SharedServiceCache,
    pub(crate) zone: Arc<Zone>,
    pub(crate) forwarder: Forwarder,
    pub(crate) hosts: Arc<HostnameCache>,
    pub(crate) runtime: Handle,
    /// The local container networks, used to recognize queries from containers.
    pub(crate) containers: Arc<OnceLock<Box<dyn ContainerNetworks>>>,
}

impl Server {
    /// Version of the service cache. Cached responses are valid until it changes.
    pub(crate) fn service_cache_version(&self) -> u64 {
        self.services.version()
    }

    /// Identifies the sender of a query that was sent to `local_ip`.
    pub(crate) fn sender(&self, from: IpAddr, local_ip: IpAddr) -> Sender {
        let address = from.to_canonical();
        if address.is_loopback() || address == local_ip.to_canonical() {
            return Sender::Host;
        }
        let local = self.services.local_containers();
        let container = local.and_then(|local| local.engine.describe(&local.engine.container_at(address)?));
        container.map_or(Sender::OtherMachine, Sender::Container)
    }

    fn reply(
        &self,
        query: &[u8],
        (is_tcp, sender): (bool, &Sender),
        rotation: Option<usize>,
        hosts: Option<&HostnameCache>,
    ) -> QueryOutcome {
        let context = QueryContext {
            zone: &self.zone,
            is_tcp,
            rotation,
            caller: &self.services.caller(sender.who(), Reader::Dns),
            hosts,
        };
        self.services
            .with_cached_services(|services| answer_query(services, query, &context))
    }

    /// Builds a UDP response from the cache alone. Returns `None` if a lookup or forwarding is needed, or the
    /// message is not a query.
    pub(crate) fn response_from_cache(
        &self,
        query: &[u8],
        sender: &Sender,
        rotation: Option<usize>,
    ) -> Option<Vec<u8>> {
        match self.reply(query, (false, sender), rotation, None) {
            QueryOutcome::Answer(answer) => Some(answer),
            QueryOutcome::Forward | QueryOutcome::ResolveHosts(_) | QueryOutcome::Ignore => None,
        }
    }

    /// Whether the initial attempt to load the services has finished.
    pub(crate) fn is_ready(&self) -> bool {
        self.cache_sync.started.initialized()
    }

    /// The slow path, which may resolve hostnames or forward the query. Only queries from this host and its
    /// containers are forwarded, so this is not an open resolver. `local_ip` is the query's destination
    /// address.
    pub(crate) async fn answer(
        &self,
        query: &[u8],
        is_tcp: bool,
        (from, local_ip): (IpAddr, IpAddr),
    ) -> Option<Vec<u8>> {
        self.cache_sync.start(&self.services).await;
        match self
            .resolve_hostnames_and_reply(query, (is_tcp, &self.sender(from, local_ip)))
            .await
        {
            QueryOutcome::Answer(answer) => return Some(answer),
            QueryOutcome::Ignore => return None,
            QueryOutcome::ResolveHosts(_) => return error_response(query, ResponseCode::ServFail),
            QueryOutcome::Forward => {}
        }
        let is_inside = self.container_network_matcher().await;
        let from = from.to_canonical();
        if !from.is_loopback() && !is_inside(from) {
            return error_response(query, ResponseCode::Refused);
        }
        if let Some(answer) = nxdomain_for_local_ptr_query(query, &is_inside) {
            return Some(answer);
        }
        let answer = self.forwarder.forward(query, is_tcp).await;
        answer.or_else(|| error_response(query, ResponseCode::ServFail))
    }

    /// Like `reply`, but first resolves any hostnames that the response needs.
    async fn resolve_hostnames_and_reply(&self, query: &[u8], context: (bool, &Sender)) -> QueryOutcome {
        let mut reply = self.reply(query, context, None, Some(&self.hosts));
        for _ in 0..MAX_LOOKUP_ROUNDS {
            let QueryOutcome::ResolveHosts(names) = reply else {
                break;
            };
            Arc::clone(&self.hosts).look_up(names).await;
            reply = self.reply(query, context, None, Some(&self.hosts));
        }
        reply
    }

    /// Returns a matcher for addresses in the local container networks.
    async fn container_network_matcher(&self) -> NetworkMatcher {
        match self.containers.get() {
            Some(networks) => networks.current_matcher().await,
            None => Box::new(|_| false),
        }
    }

    /// Stops syncing the service cache before the store shuts down.
    pub(crate) fn stop(&self) {
        let mut task = self.cache_sync.task.lock().unwrap_or_else(PoisonError::into_inner);
        task.abort_all();
    }

    /// Spawns query handling that has to wait, such as forwarding or a hostname lookup, on the Tokio runtime.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(boxed(work));
    }
}
