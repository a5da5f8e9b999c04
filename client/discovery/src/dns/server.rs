//! What answers every question, however it came: the services from their copy, other names by the host's servers.

use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use berth_dns::{error_response, local_ptr_nxdomain};
use berth_sdk::EtcdClient;
use hickory_resolver::proto::op::ResponseCode;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::answer::{QueryContext, QueryOutcome, answer_query};
use super::forwarder::Forwarder;
use super::hosts::HostnameCache;
use super::zone::Zone;
use crate::services::{SharedServices, follow, read_once};

/// The longest question, in bytes: a longer datagram is cut, and cannot be read then; a connection ends with it.
pub(super) const MAX_QUERY_BYTES: usize = 4096;

/// How long the first question waits for the services; those after it are told that there are none yet.
const INITIAL_LOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a question is answered anew when addresses of hosts had to be looked up. Once is enough, unless services change.
const MAX_LOOKUP_ROUNDS: usize = 3;

/// Tells whether an address is in a network of containers.
pub type NetworkMatcher = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// The networks of the containers that run beside this server.
pub trait ContainerNetworks: Debug + Send + Sync {
    /// The networks as they are now.
    fn current(&self) -> Pin<Box<dyn Future<Output = NetworkMatcher> + Send + '_>>;
}

/// The copy of the services, which is kept from the first question on: a store that nobody asks by DNS has no work with it.
#[derive(Debug)]
pub(super) struct LazyCacheSync {
    store: Option<EtcdClient>,
    started: OnceCell<()>,
    /// Ends with this.
    task: Mutex<JoinSet<()>>,
}

impl LazyCacheSync {
    /// Begins with the first question.
    pub(super) fn on_first_query(store: EtcdClient) -> Self {
        Self {
            store: Some(store),
            started: OnceCell::new(),
            task: Mutex::default(),
        }
    }

    /// Somebody else keeps the copy.
    pub(super) fn external() -> Self {
        Self {
            store: None,
            started: OnceCell::new_with(Some(())),
            task: Mutex::default(),
        }
    }

    async fn start(&self, services: &SharedServices) {
        let begin = async || {
            let Some(store) = &self.store else { return };
            // One that does not answer is told of by what follows it.
            let _ = timeout(INITIAL_LOAD_TIMEOUT, read_once(store, services)).await;
            let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
            task.spawn(follow(store.clone(), services.clone()));
        };
        self.started.get_or_init(begin).await;
    }
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) cache_sync: LazyCacheSync,
    pub(super) services: SharedServices,
    pub(super) zone: Arc<Zone>,
    pub(super) forwarder: Forwarder,
    pub(super) hosts: Arc<HostnameCache>,
    pub(super) runtime: Handle,
    /// Knows who is a container.
    pub(super) containers: Arc<OnceLock<Box<dyn ContainerNetworks>>>,
}

impl Server {
    /// What own answers are made of: they are good as long as it stays.
    pub(super) fn version(&self) -> u64 {
        self.services.version()
    }

    /// Whether a question comes from this host, or from a container of its engine, to this address.
    pub(super) fn is_local(&self, from: IpAddr, local_ip: IpAddr) -> bool {
        let from = from.to_canonical();
        let is_local_container = || {
            self.services
                .local_containers()
                .is_some_and(|home| home.has_address(from))
        };
        from.is_loopback() || from == local_ip.to_canonical() || is_local_container()
    }

    fn reply(
        &self,
        query: &[u8],
        (is_tcp, is_local): (bool, bool),
        rotation: Option<usize>,
        hosts: Option<&HostnameCache>,
    ) -> QueryOutcome {
        let context = QueryContext {
            zone: &self.zone,
            is_tcp,
            rotation,
            reach: None,
            is_local,
            local_containers: self.services.local_containers(),
            hosts,
        };
        self.services
            .inspect(|services| answer_query(services, query, &context))
    }

    /// The answer by UDP if nobody else has to be asked; none for what is no question, too.
    pub(super) fn local_response(
        &self,
        query: &[u8],
        is_local: bool,
        rotation: Option<usize>,
    ) -> Option<Vec<u8>> {
        match self.reply(query, (false, is_local), rotation, None) {
            QueryOutcome::Answer(answer) => Some(answer),
            QueryOutcome::Forward | QueryOutcome::ResolveHosts(_) | QueryOutcome::Ignore => None,
        }
    }

    /// The services are known, as far as they can be.
    pub(super) fn is_ready(&self) -> bool {
        self.cache_sync.started.initialized()
    }

    /// Answers when that may take its time. Others are asked only for those on this host and in containers of its engine: for
    /// the world this is no resolver. `asked` is the address of this host that the question came to.
    pub(super) async fn answer(
        &self,
        query: &[u8],
        is_tcp: bool,
        (from, local_ip): (IpAddr, IpAddr),
    ) -> Option<Vec<u8>> {
        self.cache_sync.start(&self.services).await;
        match self
            .reply_with_hosts(query, (is_tcp, self.is_local(from, local_ip)))
            .await
        {
            QueryOutcome::Answer(answer) => return Some(answer),
            QueryOutcome::Ignore => return None,
            QueryOutcome::ResolveHosts(_) => return error_response(query, ResponseCode::ServFail),
            QueryOutcome::Forward => {}
        }
        let is_inside = self.networks().await;
        let from = from.to_canonical();
        if !from.is_loopback() && !is_inside(from) {
            return error_response(query, ResponseCode::Refused);
        }
        if let Some(answer) = local_ptr_nxdomain(query, &is_inside) {
            return Some(answer);
        }
        let answer = self.forwarder.forward(query, is_tcp).await;
        answer.or_else(|| error_response(query, ResponseCode::ServFail))
    }

    /// The same, with the addresses of all hosts.
    async fn reply_with_hosts(&self, query: &[u8], context: (bool, bool)) -> QueryOutcome {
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

    /// Tells the addresses in the networks of this process's containers.
    async fn networks(&self) -> NetworkMatcher {
        match self.containers.get() {
            Some(networks) => networks.current().await,
            None => Box::new(|_| false),
        }
    }

    /// Keeps the copy of the services no more: the store is about to go.
    pub(super) fn stop(&self) {
        let mut task = self
            .cache_sync
            .task
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        task.abort_all();
    }

    /// Does what has to wait for others.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(work);
    }
}
