//! Answers containers on their sockets until the task is aborted.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use berth_dns::{
    HostServers, ServiceAnswer, ServiceNames, error_response, local_ptr_nxdomain, read_message,
    truncate_forwarded, write_message,
};
use berth_exec::DnsSockets;
use hickory_resolver::proto::op::ResponseCode;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::resolve::{Outcome, resolve_local};
use super::round_robin::RoundRobin;
use super::table::NameTable;

/// Questions of one container that are being answered; further ones are dropped, and asked again by whoever asks.
const MAX_CONCURRENT_QUERIES: usize = 1024;

/// Streams of one container; further ones wait to be accepted, or are closed where several containers ask.
const MAX_CONNECTIONS_PER_CONTAINER: usize = 64;

/// Streams of all containers that ask at one place; further ones wait to be accepted.
const MAX_SHARED_CONNECTIONS: usize = 1024;

/// Containers that are counted each for itself; beyond that, those that ask nothing are forgotten.
const MAX_TRACKED_CLIENTS: usize = 1024;

/// How long a stream may say nothing, or take nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest question, in bytes: a longer datagram is cut, and no question then; a stream ends with it.
const MAX_QUERY_BYTES: usize = 4096;

/// How often a question is asked again when something had to be found out for it. Once is enough, unless services change.
const MAX_LOOKUP_ATTEMPTS: usize = 3;

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// Who asks.
#[derive(Debug, Clone)]
pub(super) enum DnsClient {
    /// A container, by its id.
    Container(Arc<str>),
    /// Those of the engine's own network, known by their addresses.
    Neighbours,
}

impl DnsClient {
    /// Whose share a question from this address takes. A container alone has one, whichever of its addresses it asks from.
    fn quota_key(&self, from: IpAddr) -> IpAddr {
        match self {
            Self::Container(_) => Ipv4Addr::UNSPECIFIED.into(),
            Self::Neighbours => from,
        }
    }
}

/// Who asks, and by what it is answered.
#[derive(Debug, Clone)]
pub(super) struct Resolver {
    pub(super) client: DnsClient,
    pub(super) table: watch::Receiver<NameTable>,
    pub(super) names: Option<Arc<dyn ServiceNames>>,
    pub(super) servers: Arc<HostServers>,
    pub(super) round_robin: Arc<RoundRobin>,
}

/// What each container may have at once, so that one keeps no other out.
#[derive(Debug)]
struct Quotas {
    per_client: usize,
    taken: BTreeMap<IpAddr, Arc<Semaphore>>,
}

impl Quotas {
    fn new(per_client: usize) -> Self {
        Self {
            per_client,
            taken: BTreeMap::new(),
        }
    }

    /// None when it has all of its share.
    fn take(&mut self, from: IpAddr) -> Option<OwnedSemaphorePermit> {
        if self.taken.len() >= MAX_TRACKED_CLIENTS {
            let per_client = self.per_client;
            self.taken
                .retain(|_, quota| quota.available_permits() < per_client);
        }
        let quota = self.taken.entry(from);
        let quota = quota.or_insert_with(|| Arc::new(Semaphore::new(self.per_client)));
        Arc::clone(quota).try_acquire_owned().ok()
    }
}

pub(super) async fn serve(resolver: Resolver, sockets: DnsSockets) {
    let opened = UdpSocket::from_std(sockets.udp)
        .and_then(|datagrams| Ok((datagrams, TcpListener::from_std(sockets.tcp)?)));
    match opened {
        Ok((socket, listener)) => {
            tokio::join!(
                serve_udp(resolver.clone(), Arc::new(socket)),
                serve_tcp(resolver, listener)
            );
        }
        Err(error) => {
            tracing::error!(asker = ?resolver.client, %error, "the resolver of containers cannot be served");
        }
    }
}

impl Resolver {
    async fn resolve(&self, from: IpAddr, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let by_address = || self.table.borrow().container_at(from).map(str::to_owned);
        let container = match &self.client {
            DnsClient::Container(id) => Some(id.to_string()),
            DnsClient::Neighbours => by_address(),
        };
        let Some(container) = container else {
            // Somebody else who reaches the bridge, as the host does.
            return error_response(query, ResponseCode::Refused);
        };
        let local = resolve_local(
            (&self.table.borrow(), &self.round_robin),
            &container,
            query,
            is_tcp,
        );
        match local {
            Outcome::Answer(bytes) => return Some(bytes),
            Outcome::Ignore => return None,
            Outcome::Ask => {}
        }
        if let Some(response) = self.resolve_service(&container, query, is_tcp).await {
            return Some(response);
        }
        if let Some(response) = local_ptr_nxdomain(query, |address| {
            self.table.borrow().is_in_container_subnet(address)
        }) {
            return Some(response);
        }
        let servers = self.table.borrow().servers(&container).map(<[IpAddr]>::to_vec);
        let response = match servers.as_deref() {
            None => None,
            Some([]) => self.servers.forward(query, is_tcp, &[]).await,
            Some(configured) => {
                let response = berth_dns::forward_query(configured, query, is_tcp).await;
                response.and_then(|response| truncate_forwarded(response, query, is_tcp))
            }
        };
        response.or_else(|| error_response(query, ResponseCode::ServFail))
    }

    async fn resolve_service(&self, container: &str, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let names = self.names.as_ref()?;
        for _ in 0..MAX_LOOKUP_ATTEMPTS {
            let result = names.resolve(query, is_tcp, &|address| {
                self.table.borrow().reachable_address(container, address)
            });
            match result {
                ServiceAnswer::Message(response) => return Some(response),
                ServiceAnswer::Unknown => return None,
                ServiceAnswer::Later(lookup) => lookup.await,
            }
        }
        error_response(query, ResponseCode::ServFail)
    }
}

async fn serve_udp(resolver: Resolver, socket: Arc<UdpSocket>) {
    let mut quotas = Quotas::new(MAX_CONCURRENT_QUERIES);
    // Ends with this future: no answer outlives its container.
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        let (length, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                back_off(&resolver, &error).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        let Some(permit) = quotas.take(resolver.client.quota_key(from.ip())) else {
            continue;
        };
        let (resolver, socket, query) = (resolver.clone(), Arc::clone(&socket), buffer[..length].to_vec());
        tasks.spawn(async move {
            if let Some(response) = resolver.resolve(from.ip(), &query, false).await {
                send(&socket, &response, from).await;
            }
            drop(permit);
        });
    }
}

async fn send(socket: &UdpSocket, response: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(response, to).await {
        tracing::debug!(%error, "an answer was not sent");
    }
}

async fn serve_tcp(resolver: Resolver, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(match &resolver.client {
        DnsClient::Container(_) => MAX_CONNECTIONS_PER_CONTAINER,
        DnsClient::Neighbours => MAX_SHARED_CONNECTIONS,
    }));
    let mut quotas = Quotas::new(MAX_CONNECTIONS_PER_CONTAINER);
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, from)) => {
                let Some(quota) = quotas.take(resolver.client.quota_key(from.ip())) else {
                    continue;
                };
                let resolver = resolver.clone();
                connections.spawn(async move {
                    if let Err(error) = serve_connection(&resolver, from.ip(), stream).await {
                        tracing::debug!(%error, "a stream of questions ended");
                    }
                    drop(quota);
                    drop(permit);
                });
            }
            Err(error) => back_off(&resolver, &error).await,
        }
    }
}

async fn serve_connection(resolver: &Resolver, from: IpAddr, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let Ok(query) = timeout(IDLE_TIMEOUT, read_message(&mut stream, MAX_QUERY_BYTES)).await else {
            return Ok(());
        };
        let Some(response) = resolver.resolve(from, &query?, true).await else {
            return Ok(());
        };
        // Who does not take its answer has no place here either.
        timeout(IDLE_TIMEOUT, write_message(&mut stream, &response)).await??;
    }
}

async fn back_off(resolver: &Resolver, error: &io::Error) {
    tracing::debug!(asker = ?resolver.client, %error, "a socket of a resolver failed");
    tokio::time::sleep(ERROR_BACKOFF).await;
}
