//! The store proxy of a host that is not a Raft member (a gateway): forwards each etcd client connection to a member.
//!
//! The gateway uses one member at a time. Its own lease renewals take the same path, so a partitioned or dead
//! member is noticed within one heartbeat. That member is then probed, and the others if it is not healthy.
//! If one is healthier, connections to the old one are closed and clients reconnect.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use berth_access::{Arrival, Connecting, StoreConnector, WebPages};
use berth_futures::pace::{Backoff, max_probe_pause};
use berth_futures::slack;
use berth_sdk::{Endpoint, EtcdClient};
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_wire::access::{ClientInfo, Identity};
use berth_wire::cluster::HOSTS_KEY;
use berth_wire::ids::HostId;
use http::{HeaderValue, Request, StatusCode, Uri};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_rustls::client::TlsStream;

use crate::error::ClusterError;
use crate::identity::random_id;
use crate::transport::client_frame;
use crate::transport::first_request::{FirstRequest, reject};
use crate::transport::http::send;
use crate::transport::tls::{Duplex, PeerService, PeerTransport, enable_fast_keepalive};

/// How long a member may take to report its health.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to retry binding an address that a just-stopped task may still hold.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);
/// When a member fails, 100 gateways open about ten connections each at once. A dropped SYN outlasts their timeout.
const LISTEN_BACKLOG: i32 = 2_048;
/// Pause after a failed bind, and the first one between probes.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// After this long without a reason to probe, in which two renewals have passed, the pauses start over.
const CALM_PERIOD: Duration = Duration::from_secs(6);
/// A gateway of a large cluster stays with a slow member for this long after its last renewal. That leaves time for
/// one through another member before the lease ends.
const SLOW_MEMBER_TIMEOUT: Duration = Duration::from_millis(5_500);
/// So the probe of that member begins this long after the last renewal at the latest, whatever the slack.
const MAX_PROBE_DELAY: Duration = SLOW_MEMBER_TIMEOUT.saturating_sub(HEALTH_TIMEOUT);
/// Without a renewal for this long the lease is gone, so a change is no longer urgent.
const LOST_LEASE_AGE: Duration = LEASE_HEARTBEAT_INTERVAL.saturating_mul(3);
/// The gateway then gives each member this long.
const MIN_STAY: Duration = Duration::from_secs(15);

tokio::task_local! {
    /// Set while a task renews the host's lease.
    static IS_RENEWAL: ();
}

/// Makes a request whose connection does not wait for the gateway's others.
pub(crate) async fn going_first<T>(request: impl Future<Output = T>) -> T {
    IS_RENEWAL.scope((), request).await
}

/// The proxy through which a non-member host reaches the cluster's store. Dropping it closes its connections.
#[derive(Debug)]
pub(crate) struct Relay {
    pub(crate) handle: RelayHandle,
    _supervisor: JoinSet<()>,
    _running: watch::Sender<()>,
}

/// Passes connections to the members, while this host is a gateway.
#[derive(Debug, Clone)]
pub struct RelayHandle {
    upstreams: Arc<Upstreams>,
    running: watch::Receiver<()>,
}

/// The store members that this host's proxy can forward to.
#[derive(Debug)]
pub(crate) struct Upstreams {
    transport: Arc<PeerTransport>,
    pub(crate) hosts_key: Arc<RwLock<HeaderValue>>,
    web_pages: WebPages,
    /// `HOST:PORT` of the member hosts.
    pub(crate) members: watch::Sender<Vec<String>>,
    /// The host ID and address that a Raft member sent directly to this host. Kept until the store shows the
    /// same address or that host is removed.
    pub(crate) announced: watch::Sender<Option<(HostId, String)>>,
    /// Address of the store member that the proxy currently forwards to; empty before the first connection.
    current: watch::Sender<String>,
    /// When the gateway has last changed its member, or else has started.
    changed_at: watch::Sender<Instant>,
    /// Random index of the first member to try, so that different hosts' proxies spread across the members.
    offset: usize,
    /// Notified when a request to the store has failed or is slow.
    pub(crate) probe_requested: Notify,
    /// When the host's lease was last renewed; initially the daemon's start time.
    pub(crate) renewed: watch::Sender<Instant>,
    /// Held while one of Berth's own connections is opened, in a large cluster. Otherwise those of all gateways would queue
    /// at a member until they time out.
    dialing: Mutex<()>,
}

/// A member's health, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MemberHealth {
    Healthy,
    Reachable,
    Unreachable,
}

impl Relay {
    pub(crate) fn start(upstreams: &Arc<Upstreams>) -> Self {
        let (sender, running) = watch::channel(());
        Self {
            handle: RelayHandle {
                upstreams: Arc::clone(upstreams),
                running,
            },
            _supervisor: JoinSet::from_iter([Arc::clone(upstreams).supervise()]),
            _running: sender,
        }
    }
}

impl RelayHandle {
    /// Forwards a client's connection until it closes.
    pub async fn forward(self, stream: impl AsyncRead + AsyncWrite + Send + Unpin, client: ClientInfo) {
        let goes_first = false;
        self.forward_until_stopped(stream, client, goes_first).await;
    }

    async fn forward_until_stopped(mut self, mut stream: impl Duplex, client: ClientInfo, goes_first: bool) {
        tokio::select! {
            biased;
            _ = self.running.changed() => {}
            result = self.upstreams.forward(&mut stream, &client, goes_first) => if let Err(error) = result {
                tracing::debug!(%error, "a connection to the cluster's store ended");
            },
        }
    }
}

impl StoreConnector for RelayHandle {
    fn connect(&self, client: ClientInfo) -> Connecting<'_> {
        Box::pin(async move {
            let (ours, theirs) = UnixStream::pair()?;
            let goes_first = IS_RENEWAL.try_get().is_ok();
            berth_futures::spawn(self.clone().forward_until_stopped(ours, client, goes_first));
            Ok(theirs)
        })
    }
}

/// Until when a gateway of a large cluster waits for a member that is not healthy.
fn stay_until(renewed_at: Instant, changed_at: Instant, now: Instant) -> Instant {
    if now < renewed_at + LOST_LEASE_AGE {
        renewed_at + SLOW_MEMBER_TIMEOUT
    } else {
        changed_at + MIN_STAY
    }
}

/// When a probe begins that would like to wait until `wanted`: sooner, if that can still save the lease.
fn probe_time(wanted: Instant, renewed_at: Instant, now: Instant) -> Instant {
    let latest = renewed_at + MAX_PROBE_DELAY;
    if now < latest { wanted.min(latest) } else { wanted }
}

/// Fails if a client of this process has given up. Unlike a read, an empty write passes one that has only ended its
/// request, and it leaves that request in place.
async fn require_waiting(client: &mut dyn Duplex) -> io::Result<()> {
    client.write(&[]).await.map(drop)
}

/// A client for Berth's own parts. `address` only names the store, in errors and in the `Host` header.
#[must_use]
pub fn in_process_client(connector: Arc<dyn StoreConnector>, address: SocketAddr) -> EtcdClient {
    let host = if address.is_ipv6() {
        format!("[{}]", address.ip())
    } else {
        address.ip().to_string()
    };
    let client = EtcdClient::new(vec![Endpoint::Tcp {
        host,
        port: address.port(),
        tls: false,
    }]);
    client.expect("the list is not empty").with_connector(move || {
        let connector = Arc::clone(&connector);
        async move { connector.connect(ClientInfo::host()).await }
    })
}

/// Binds an address, retrying while another part of this process still holds it.
pub(crate) async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let started = Instant::now();
    loop {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && started.elapsed() < BIND_TIMEOUT => {
                sleep(RETRY_INTERVAL).await;
            }
            bound => {
                let listener = bound?;
                rustix::net::listen(&listener, LISTEN_BACKLOG)?;
                return Ok(listener);
            }
        }
    }
}

impl Upstreams {
    pub(crate) fn new(
        transport: Arc<PeerTransport>,
        members: Vec<String>,
        hosts_key: Arc<RwLock<HeaderValue>>,
        web_pages: WebPages,
    ) -> Result<Self, ClusterError> {
        Ok(Self {
            transport,
            hosts_key,
            web_pages,
            members: watch::Sender::new(members),
            announced: watch::Sender::default(),
            current: watch::Sender::default(),
            changed_at: watch::Sender::new(Instant::now()),
            offset: random_id()?.bytes().map(usize::from).sum(),
            probe_requested: Notify::new(),
            renewed: watch::Sender::new(Instant::now()),
            dialing: Mutex::default(),
        })
    }

    /// Uses only these members from now on, and closes the connections to any other.
    pub(crate) fn replace_members(&self, members: Vec<String>) {
        let current = members.iter().find(|member| **member == *self.current.borrow());
        let current = current.or(members.first()).cloned().unwrap_or_default();
        self.announced.send_replace(None);
        self.members.send_replace(members);
        self.current.send_replace(current);
    }

    /// See [`PeerTransport::is_large`].
    pub(crate) fn is_large(&self) -> bool {
        self.transport.is_large()
    }

    /// When to probe the member, instead of at `wanted`, so that there is time for a renewal through another one.
    pub(crate) fn probe_time(&self, wanted: Instant) -> Instant {
        probe_time(wanted, *self.renewed.borrow(), Instant::now())
    }

    /// All members in the order in which they are tried: the current one first.
    fn candidates(&self) -> Vec<String> {
        let mut members = self.members.borrow().clone();
        let announced = self.announced.borrow().clone().map(|(_, address)| address);
        members.extend(announced.filter(|member| !members.contains(member)));
        let current = members.iter().position(|member| *member == *self.current.borrow());
        let first = current.or(self.offset.checked_rem(members.len()));
        members.rotate_left(first.unwrap_or(0));
        members
    }

    fn shared_secret_header(&self) -> HeaderValue {
        self.hosts_key.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps other sites' pages out, and returns the bytes that it has read for that. The first request suffices for
    /// `Host`, since browsers use a connection for one name. The member checks the origin of the later ones.
    async fn reject_other_site(&self, mut client: &mut dyn Duplex, arrival: Arrival) -> io::Result<Vec<u8>> {
        let request = FirstRequest::read(&mut client).await?;
        let header = |name: &str| Some(request.header(name)).filter(|value| !value.is_empty());
        let is_host = || Sha256::digest(request.header(HOSTS_KEY)) == Sha256::digest(self.shared_secret_header());

        match self.web_pages.check(arrival, header) {
            Err(error) if !request.is_http2() && !is_host() => {
                let status = StatusCode::from_u16(error.status()).map_err(io::Error::other)?;
                reject(&mut client, status, error.text()).await?;
                Err(io::ErrorKind::PermissionDenied.into())
            }
            _ => Ok(request.bytes),
        }
    }

    /// Connects a client of this gateway to the first member of the store that accepts it, and copies in both
    /// directions. `info` says who the client is. Returns when either side closes, or the gateway changes to another
    /// member, so that the client reconnects.
    async fn forward(&self, mut client: &mut dyn Duplex, info: &ClientInfo, goes_first: bool) -> io::Result<()> {
        // The check consumes the start of the request, so the member must get these bytes first.
        let is_anonymous_http = info.identity == Identity::Anonymous && info.url.starts_with("http:");
        let consumed_bytes = match info.address.filter(|_| is_anonymous_http) {
            Some(address) => {
                self.reject_other_site(client, Arrival::new(address, !is_anonymous_http))
                    .await?
            }
            None => Vec::new(),
        };

        let is_own = info.identity == Identity::Host;
        let turn = if is_own && !goes_first && self.transport.is_large() {
            Some(self.dialing.lock().await)
        } else {
            None
        };
        let mut current = self.current.subscribe();
        // A frozen member would otherwise hold up the lease's connection for all of the slack.
        let (address, mut member) = loop {
            tokio::select! {
                dialed = self.dial_any_member(client) => break dialed?,
                Ok(()) = current.changed() => {}
            }
        };
        drop(turn);
        enable_fast_keepalive(member.get_ref().0)?;

        member.write_all(&client_frame::encode(info)?).await?;
        member.write_all(&consumed_bytes).await?;
        member.flush().await?;

        // Record the first member chosen without notifying watchers, because a notification makes them
        // close their connections.
        self.current.send_if_modified(|current| {
            if current.is_empty() {
                current.clone_from(&address);
            }
            false
        });

        let member_changed = async { while current.changed().await.is_ok() && *current.borrow() == address {} };
        tokio::select! {
            copied = copy_bidirectional(&mut client, &mut member) => copied.map(drop),
            () = member_changed => Ok(()),
        }
    }

    /// Tries the members in turn, for as long as `client` waits.
    async fn dial_any_member(&self, client: &mut dyn Duplex) -> io::Result<(String, TlsStream<TcpStream>)> {
        let mut last_error = io::Error::new(io::ErrorKind::NotFound, "no member of the store is known");
        for address in self.candidates() {
            require_waiting(client).await?;
            match self.transport.dial(&address, PeerService::IdentifiedStore).await {
                Ok(member) => return Ok((address, member)),
                Err(error) => {
                    self.probe_requested.notify_one();
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    /// Switches to the healthiest member whenever a request to the current one fails or is slow.
    async fn supervise(self: Arc<Self>) {
        let mut backoff = Backoff::new(RETRY_INTERVAL, RETRY_INTERVAL);
        loop {
            let calm_since = Instant::now();
            self.probe_requested.notified().await;
            if calm_since.elapsed() >= CALM_PERIOD {
                backoff.reset();
            }

            let waits_for_renewal = self.transport.is_large();
            self.choose_member(waits_for_renewal).await;
            backoff.set_max_delay(max_probe_pause(self.transport.hosts()));
            let pause = backoff.next_delay() + slack::current() / 4;
            sleep_until(self.probe_time(Instant::now() + pause)).await;
        }
    }

    /// Stays with a healthy member, or else switches to the best. Returns whether that one is healthy.
    pub(crate) async fn use_healthiest(self: &Arc<Self>) -> bool {
        let waits_for_renewal = false;
        self.choose_member(waits_for_renewal).await
    }

    /// Like [`Self::use_healthiest`]. With `waits_for_renewal`, a slow member first gets the time that the lease allows.
    async fn choose_member(self: &Arc<Self>, waits_for_renewal: bool) -> bool {
        let mut candidates = self.candidates().into_iter().enumerate();
        let Some((order, first)) = candidates.next() else {
            return false;
        };

        // Among equally healthy members the earlier candidate wins, and the first is the current one.
        let mut renewed = self.renewed.subscribe();
        let first_health = self.health(&first).await;
        if first_health != MemberHealth::Healthy && waits_for_renewal {
            // The member may only be busy with the other gateways, and a change would add ten handshakes to that.
            let deadline = stay_until(*renewed.borrow(), *self.changed_at.borrow(), Instant::now());
            if timeout_at(deadline, renewed.changed()).await.is_ok() && first_health == MemberHealth::Reachable {
                return false;
            }
        }

        let mut best = (first_health, order, first);
        let mut probes = JoinSet::new();
        for (order, address) in candidates.filter(|_| best.0 != MemberHealth::Healthy) {
            let upstreams = Arc::clone(self);
            probes.spawn(async move { (upstreams.health(&address).await, order, address) });
        }
        while best.0 != MemberHealth::Healthy
            && let Some(Ok(probed)) = probes.join_next().await
        {
            best = best.min(probed);
        }

        let (health, _, address) = best;
        // A change costs a handshake for each connection, so under overload only a healthy member is worth it.
        let is_worth_it = match health {
            MemberHealth::Healthy => true,
            MemberHealth::Reachable => slack::current() < HEALTH_TIMEOUT,
            MemberHealth::Unreachable => false,
        };
        let is_change = address != *self.current.borrow();
        if is_worth_it && is_change {
            tracing::info!(member = address, "the gateway uses another member of the store");
            self.current.send_replace(address);
            self.changed_at.send_replace(Instant::now());
        }
        health == MemberHealth::Healthy
    }

    async fn health(&self, address: &str) -> MemberHealth {
        let Ok(member) = self.transport.dial(address, PeerService::Store).await else {
            return MemberHealth::Unreachable;
        };
        let mut request = Request::default();
        *request.uri_mut() = Uri::from_static("/health");
        request.headers_mut().insert(HOSTS_KEY, self.shared_secret_header());
        match send(member, request, HEALTH_TIMEOUT).await {
            Ok(response) if response.status.is_success() => MemberHealth::Healthy,
            Ok(_) | Err(_) => MemberHealth::Reachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_leaves_a_member_in_time_for_its_lease_and_otherwise_rarely() {
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);
        for (renewed, changed, now, until) in [(60_000, 59_000, 64_500, 65_500), (0, 59_000, 64_500, 74_000)] {
            assert_eq!(stay_until(at(renewed), at(changed), at(now)), at(until));
        }
    }

    #[test]
    fn slack_delays_no_probe_that_can_save_the_lease() {
        let renewed = Instant::now();
        let at = |millis: u64| renewed + Duration::from_millis(millis);
        for (now, wanted, expected) in [(3_000, 3_700, 3_700), (3_000, 7_000, 4_500), (6_000, 8_500, 8_500)] {
            assert_eq!(probe_time(at(wanted), renewed, at(now)), at(expected));
        }
    }

    #[tokio::test]
    async fn client_waits_until_it_closes_both_directions() {
        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        theirs.shutdown().await.unwrap();
        require_waiting(&mut ours).await.unwrap();

        drop(theirs);
        require_waiting(&mut ours).await.unwrap_err();
    }
}
