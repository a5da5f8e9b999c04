//! Connections to servers outside the cluster, such as the CA and the receivers of alerts.
//!
//! Not every host reaches the internet, and not over both address families. So a host tries each address, and then
//! asks other hosts to connect for it. TLS to the server runs through such a host from end to end.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_dns_protocol::lookup_addresses;
use berth_tls::{CaServerVerifier, Pem, SUPPORTED_TLS_VERSIONS, TrustedCas, provider, system_ca_bundle};
use berth_wire::ids::HostId;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls_pki_types::CertificateDer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::tls::{Duplex, PeerService, PeerTransport, peer_has_host_id};
use crate::state::view::{View, host_port};

/// After this time, an address counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// After this time the next address is tried too, as RFC 8305 advises.
const ADDRESS_INTERVAL: Duration = Duration::from_millis(250);
/// After this time the next host is asked too.
const HOST_INTERVAL: Duration = Duration::from_millis(500);
/// A host that takes longer to connect or to resolve a name for another is of no help.
const HELP_TIMEOUT: Duration = Duration::from_secs(6);
/// A connection for another host carries one request, and is closed after this time.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(60);
/// No further hosts are asked, so that a server's outage costs a large cluster little. The next attempt picks others.
const MAX_OTHER_HOSTS: usize = 8;
/// At this many targets, the hosts that have reached them are forgotten.
const MAX_REMEMBERED_TARGETS: usize = 1_024;

/// A server outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Target {
    /// The host that connects resolves the name, which may also be an address.
    Name {
        name: String,
        port: u16,
    },
    Addresses(Vec<SocketAddr>),
}

/// Why there is no connection. Of several failures the greatest is shown, since it came closest to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ConnectFailure {
    /// There was no address to try, or the host that was asked is down.
    Untried,
    Unresolved,
    Unreachable,
    Refused,
}

impl ConnectFailure {
    /// The rest of a sentence whose subject is the server.
    pub(crate) fn predicate(self) -> &'static str {
        match self {
            Self::Unresolved => "has a name that does not resolve",
            Self::Untried | Self::Unreachable => "cannot be reached",
            Self::Refused => "refuses the connection",
        }
    }
}

/// No host has connected.
#[derive(Debug, thiserror::Error)]
#[error("it {} (hosts asked: {})", .failure.predicate(), .host_names.join(", "))]
pub(crate) struct ConnectError {
    pub(crate) failure: ConnectFailure,
    host_names: Vec<String>,
}

/// The first frame on a connection to [`PeerService::Outbound`].
#[derive(Debug, Serialize, Deserialize)]
enum HelpRequest {
    /// The response is a `Result<(), ConnectFailure>`, after which the connection leads to the target.
    Connect(Target),
    /// The response is a `Result<BTreeSet<IpAddr>, ConnectFailure>`.
    Resolve(String),
}

type Attempt<T> = Pin<Box<dyn Future<Output = Result<T, ConnectFailure>> + Send>>;

/// Reaches outside servers from this host, or through another.
#[derive(Debug)]
pub(crate) struct Outbound {
    /// This host.
    pub(crate) id: HostId,
    transport: Arc<PeerTransport>,
    view: watch::Receiver<Arc<View>>,
    /// The host that last reached each target. It goes first, so that not every request waits for the others to fail.
    proven_hosts: Mutex<HashMap<Target, HostId>>,
}

impl Outbound {
    pub(crate) fn new(id: &HostId, transport: Arc<PeerTransport>, view: watch::Receiver<Arc<View>>) -> Self {
        Self {
            id: id.clone(),
            transport,
            view,
            proven_hosts: Mutex::default(),
        }
    }

    /// Returns the first connection that any host makes. The caller limits the time, since this host's resolver may
    /// hang.
    pub(crate) async fn connect(self: &Arc<Self>, target: Target) -> Result<Box<dyn Duplex>, ConnectError> {
        let proven = self.proven_hosts().get(&target).cloned();
        let hosts = self.choose_hosts(proven.as_ref());
        let attempts = hosts.iter().map(|host| -> Attempt<(HostId, Box<dyn Duplex>)> {
            let (outbound, host, target) = (Arc::clone(self), host.clone(), target.clone());
            Box::pin(async move {
                let stream = outbound.connect_from(&host, target).await?;
                Ok((host, stream))
            })
        });
        let attempts = Vec::from_iter(attempts);

        let (host, stream) = race(attempts, HOST_INTERVAL).await.map_err(|failure| {
            let view = self.view.borrow();
            let mut host_names = Vec::from_iter(hosts.iter().map(|host| view.host_name(host).to_owned()));
            host_names.sort();
            ConnectError { failure, host_names }
        })?;

        let mut proven_hosts = self.proven_hosts();
        if proven_hosts.len() >= MAX_REMEMBERED_TARGETS {
            proven_hosts.clear();
        }
        proven_hosts.insert(target, host);
        Ok(stream)
    }

    /// A name's addresses in DNS, or `None` if no host gets an answer. Name servers may differ, so other hosts are
    /// asked only once this one has failed.
    pub(crate) async fn resolve(self: &Arc<Self>, name: &str) -> Option<BTreeSet<IpAddr>> {
        if let Some(addresses) = Box::pin(lookup_addresses(name)).await {
            return Some(addresses);
        }

        let others = self.choose_hosts(None).into_iter().filter(|host| *host != self.id);
        let attempts = others.map(|host| -> Attempt<BTreeSet<IpAddr>> {
            let (outbound, request) = (Arc::clone(self), HelpRequest::Resolve(name.to_owned()));
            Box::pin(async move { Ok(outbound.ask(&host, &request).await?.0) })
        });
        let attempts = Vec::from_iter(attempts);
        race(attempts, HOST_INTERVAL).await.ok()
    }

    fn proven_hosts(&self) -> MutexGuard<'_, HashMap<Target, HostId>> {
        self.proven_hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The proven host, this one, and then other running hosts in random order.
    fn choose_hosts(&self, proven: Option<&HostId>) -> Vec<HostId> {
        let view = Arc::clone(&self.view.borrow());
        let others = view.hosts.keys().filter(|host| **host != self.id);
        let mut hosts = Vec::from_iter(others.filter(|host| view.is_host_ready(host)).cloned());
        hosts.push(self.id.clone());

        let random = RandomState::new();
        hosts.sort_by_key(|host| (Some(host) != proven, *host != self.id, random.hash_one(host)));
        hosts.truncate(1 + MAX_OTHER_HOSTS);
        hosts
    }

    async fn connect_from(&self, host: &HostId, target: Target) -> Result<Box<dyn Duplex>, ConnectFailure> {
        if *host == self.id {
            return Ok(Box::new(connect_to_any(target.addresses().await?).await?));
        }
        let ((), stream) = self.ask(host, &HelpRequest::Connect(target)).await?;
        Ok(stream)
    }

    /// Returns another host's response, and the connection to it.
    async fn ask<T: DeserializeOwned>(
        &self,
        host: &HostId,
        request: &HelpRequest,
    ) -> Result<(T, Box<dyn Duplex>), ConnectFailure> {
        let document = self.view.borrow().hosts.get(host).cloned();
        let document = document.ok_or(ConnectFailure::Untried)?;
        let endpoint = host_port(&document.address, document.port);

        let exchange = async {
            let mut stream = self.transport.dial(&endpoint, PeerService::Outbound).await.ok()?;
            if !peer_has_host_id(&stream, host) {
                return None;
            }
            write_frame(&mut stream, request).await.ok()?;
            let response: Result<T, ConnectFailure> = read_frame(&mut stream).await.ok()?;
            Some((response, stream))
        };
        let exchanged = timeout(HELP_TIMEOUT, exchange).await.ok().flatten();
        let (response, stream) = exchanged.ok_or(ConnectFailure::Untried)?;
        Ok((response?, Box::new(stream)))
    }
}

impl Target {
    async fn addresses(self) -> Result<Vec<SocketAddr>, ConnectFailure> {
        match self {
            Self::Addresses(addresses) => Ok(addresses),
            Self::Name { name, port } => match lookup_host((name, port)).await {
                Ok(found) => Ok(found.collect()),
                Err(_) => Err(ConnectFailure::Unresolved),
            },
        }
    }
}

/// Serves another host's request. The peer server has checked that it comes from a host of the cluster.
pub(crate) async fn serve(mut caller: &mut dyn Duplex) -> io::Result<()> {
    let serving = async move {
        let target = match read_frame(caller).await? {
            HelpRequest::Connect(target) => target,
            HelpRequest::Resolve(name) => {
                let response = lookup_addresses(&name).await.ok_or(ConnectFailure::Unresolved);
                return write_frame(caller, &response).await;
            }
        };

        let connected = connect_for_another_host(target).await;
        let response = connected.as_ref().map(drop).map_err(|failure| *failure);
        write_frame(caller, &response).await?;
        if let Ok(mut server) = connected {
            copy_bidirectional(&mut caller, &mut server).await?;
        }
        Ok(())
    };
    timeout(FORWARD_TIMEOUT, serving).await?
}

async fn connect_for_another_host(target: Target) -> Result<TcpStream, ConnectFailure> {
    let mut addresses = target.addresses().await?;
    addresses.retain(|address| !is_local(address.ip()));
    connect_to_any(addresses).await
}

/// Whether an address means something else on each machine, as loopback and link-local ones do.
pub(crate) fn is_local(address: IpAddr) -> bool {
    // Linux connects the unspecified address to loopback.
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_link_local() || address.is_unspecified(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local() || address.is_unspecified(),
    }
}

async fn connect_to_any(addresses: Vec<SocketAddr>) -> Result<TcpStream, ConnectFailure> {
    let attempts = alternate_families(addresses)
        .into_iter()
        .map(|address| -> Attempt<TcpStream> {
            Box::pin(async move {
                match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                    Ok(Ok(stream)) => Ok(stream),
                    Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Err(ConnectFailure::Refused),
                    Ok(Err(_)) | Err(_) => Err(ConnectFailure::Unreachable),
                }
            })
        });
    let attempts = Vec::from_iter(attempts);
    race(attempts, ADDRESS_INTERVAL).await
}

/// Keeps the first address first, so that a family that drops packets costs one interval, however many it has.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let starts_with_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|one| one.is_ipv6() == starts_with_ipv6);
    let pairs = (0..preferred.len().max(others.len())).flat_map(|index| [preferred.get(index), others.get(index)]);
    pairs.flatten().copied().collect()
}

/// Starts the next attempt after `interval`, or as soon as one fails. The first success cancels the others.
async fn race<T: Send + 'static>(attempts: Vec<Attempt<T>>, interval: Duration) -> Result<T, ConnectFailure> {
    let mut waiting = attempts.into_iter();
    let mut running = JoinSet::new();
    let mut closest = ConnectFailure::Untried;
    loop {
        if let Some(attempt) = waiting.next() {
            running.spawn(attempt);
        }
        let has_more = waiting.len() > 0;
        tokio::select! {
            ended = running.join_next() => match ended {
                Some(Ok(Ok(value))) => return Ok(value),
                Some(Ok(Err(failure))) => closest = closest.max(failure),
                Some(Err(_)) => {}
                None => return Err(closest),
            },
            () = sleep(interval), if has_more => {}
        }
    }
}

/// A frame is JSON after its length in two bytes.
async fn write_frame(stream: &mut dyn Duplex, value: &(impl Serialize + Sync)) -> io::Result<()> {
    let json = serde_json::to_vec(value)?;
    let length = u16::try_from(json.len()).map_err(io::Error::other)?;
    let frame = [&length.to_be_bytes()[..], &json].concat();
    stream.write_all(&frame).await?;
    stream.flush().await
}

async fn read_frame<T: DeserializeOwned>(stream: &mut dyn Duplex) -> io::Result<T> {
    let mut json = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

/// Reads the system's CAs, and so blocks. `None` if it has none.
pub(crate) fn read_system_cas() -> Option<Vec<CertificateDer<'static>>> {
    Pem::read(&system_ca_bundle()?).ok()?.certificates().ok()
}

/// TLS to a server that one of `cas` has certified.
pub(crate) fn tls_trusting(cas: Vec<CertificateDer<'static>>) -> Result<ClientConfig, rustls::Error> {
    let cas = TrustedCas::from_parsable(cas, Arc::new(provider()));
    tls_with_verifier(Arc::new(CaServerVerifier::new(Arc::new(cas))))
}

pub(crate) fn tls_with_verifier(verifier: Arc<dyn ServerCertVerifier>) -> Result<ClientConfig, rustls::Error> {
    let config = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(SUPPORTED_TLS_VERSIONS)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    Ok(config.with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn families_take_turns() {
        let parse = |list: &str| Vec::<SocketAddr>::from_iter(list.split(' ').map(|one| one.parse().unwrap()));
        assert_eq!(
            alternate_families(parse("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4")),
            parse("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3")
        );
    }

    #[tokio::test]
    async fn silent_attempt_does_not_hold_up_the_next() {
        let failing = |failure| -> Attempt<u8> { Box::pin(ready(Err(failure))) };
        let attempts: Vec<Attempt<u8>> = vec![
            Box::pin(pending()),
            failing(ConnectFailure::Refused),
            Box::pin(ready(Ok(3))),
        ];
        assert_eq!(race(attempts, Duration::from_millis(1)).await, Ok(3));

        let attempts = vec![failing(ConnectFailure::Unresolved), failing(ConnectFailure::Untried)];
        assert_eq!(race(attempts, Duration::MAX).await, Err(ConnectFailure::Unresolved));
    }

    #[tokio::test]
    async fn host_does_not_connect_to_its_own_loopback_for_another() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = Target::Addresses(vec![listener.local_addr().unwrap()]);
        let (mut caller, mut helper) = tokio::io::duplex(1_024);
        write_frame(&mut caller, &HelpRequest::Connect(target)).await.unwrap();
        serve(&mut helper).await.unwrap();
        let response: Result<(), ConnectFailure> = read_frame(&mut caller).await.unwrap();
        assert_eq!(response, Err(ConnectFailure::Untried));
    }
}
