//! The gateway: a stateless proxy that forwards client requests to cluster members and tracks the member list.

mod forward;
mod health;
mod member_list;
mod members;
mod tunnel;
mod upstream;

use crate::api::client_urls::FORWARDED_PROTO;
use crate::config::InitialMember;
use crate::error::NodeError;
use crate::listen::{BoundListener, Listener, listen};
use crate::tls::{self, ClientTlsSettings, Port, Tls, TlsSettings};
use berth_access::Arrival;
use berth_dns_protocol::SrvDiscovery;
use forward::Gateway;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use members::Members;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};

/// Maximum client connections; further ones wait in the listen backlog. Each may also need an upstream connection.
const MAX_CONNECTIONS: usize = 10_000;
/// Timeout for reading request headers, measured from the previous response.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit for the request line and headers.
const MAX_HEADER_BYTES: usize = 40 << 10;
/// How long data sent to a client may remain unacknowledged.
const TCP_USER_TIMEOUT_MS: u32 = 120_000;
/// Idle time before TCP keepalive probes are sent to a client.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Backoff after `accept` fails for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long shutdown waits for in-flight requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Configuration of the proxy.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// Plaintext listen addresses. Port 0 picks a free port.
    pub listen: Vec<SocketAddr>,
    /// TLS listen addresses.
    pub listen_tls: Vec<SocketAddr>,
    /// TLS settings for clients and for upstream members.
    pub tls: ProxyTls,
    /// Initial client URLs of members; the rest are discovered through them.
    pub endpoints: Vec<String>,
    /// The members from `--initial-cluster`. Only their peer URLs are known, not their client URLs.
    pub initial_cluster: Vec<InitialMember>,
    /// DNS SRV settings for discovering members.
    pub discovery_srv: Option<SrvDiscovery>,
    /// The cluster's discovery URL, and an optional HTTP proxy for reaching it.
    pub discovery: Option<(String, Option<String>)>,
    /// As [`crate::NodeConfig::host_whitelist`]. The members cannot tell that a client has come from loopback.
    pub host_whitelist: Vec<String>,
    /// Forward only GET requests.
    pub read_only: bool,
    /// How long to skip a member after a failure.
    pub failure_wait: Duration,
    /// How often to refresh the member list.
    pub refresh_interval: Duration,
    /// Timeout for connecting to a member.
    pub dial_timeout: Duration,
    /// How long data sent to a member may remain unacknowledged; `None` for no limit.
    pub write_timeout: Option<Duration>,
    /// Timeout for a member's response headers; `None` for no limit.
    pub read_timeout: Option<Duration>,
    /// File that caches the members' peer URLs. On the next start it overrides the configured ones.
    pub state_file: Option<PathBuf>,
}

/// TLS settings of the proxy.
#[derive(Clone, Debug, Default)]
pub struct ProxyTls {
    /// The server certificate and client certificate requirements.
    pub clients: TlsSettings,
    /// Client TLS settings for the members' HTTPS client URLs. Members see all of the proxy's clients as one
    /// TLS identity.
    pub members: ClientTlsSettings,
    /// TLS settings for fetching the member list from HTTPS peer URLs.
    pub peers: TlsSettings,
}

/// A running proxy. Dropping it stops the proxy without waiting.
#[derive(Debug)]
pub struct Proxy {
    addrs: Vec<SocketAddr>,
    /// Set once at shutdown: connections then close after their current request.
    draining: watch::Sender<bool>,
    /// Channel that closes when the last server task exits, so that shutdown can wait for them all.
    alive: mpsc::Receiver<()>,
    tracking: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// Starts the proxy and returns once it is serving clients. Must be called in a Tokio runtime.
    ///
    /// # Errors
    /// Fails if an address is in use, a certificate is unusable, or the SRV lookup fails.
    pub async fn start(config: ProxyConfig) -> Result<Proxy, NodeError> {
        let settings = &config.tls.clients;
        tls::validate_settings(Port::Clients, settings, !config.listen_tls.is_empty())?;
        let tls = match settings.cert {
            Some(_) => Some(Arc::new(Tls::open(Port::Clients, settings.clone())?)),
            None => None,
        };

        let members = Arc::new(Members::new(&config).await?);
        let listeners = listen("--listen-client", &config.listen, &config.listen_tls)?;
        let addrs = listeners.iter().filter_map(BoundListener::address).collect();
        let gateway = Arc::new(Gateway::new(Arc::clone(&members), &config));

        let (draining, watched) = watch::channel(false);
        // Nothing is sent on this channel. Each server task holds a sender, so the channel closes when all have exited.
        let (alive_sender, alive) = mpsc::channel(1);
        let connection_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        for (listener, secure) in listeners.into_iter().map(BoundListener::into_parts) {
            berth_futures::spawn(accept_loop(
                listener,
                tls.clone().filter(|_| secure),
                Arc::clone(&gateway),
                Arc::clone(&connection_slots),
                watched.clone(),
                alive_sender.clone(),
            ));
        }

        let tracking = berth_futures::spawn(async move {
            tokio::join!(
                members::refresh_periodically(Arc::clone(&members)),
                health::monitor(members)
            );
        });
        Ok(Proxy {
            addrs,
            draining,
            alive,
            tracking,
        })
    }

    /// The addresses that clients are served on.
    #[must_use]
    pub fn addrs(&self) -> &[SocketAddr] {
        &self.addrs
    }

    /// Shuts down gracefully: stops accepting connections, finishes in-flight requests, and closes watches
    /// after a few seconds.
    pub async fn shutdown(mut self) {
        self.draining.send_replace(true);
        let shutdown = async { while self.alive.recv().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, shutdown).await.is_err() {
            tracing::debug!("drain timed out; closing the remaining connections");
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.tracking.abort();
    }
}

/// Accepts connections until `draining` is set, and serves each on a task of its own. Each task holds a clone of
/// `alive`, so that shutdown can wait for it.
async fn accept_loop(
    listener: Listener,
    tls: Option<Arc<Tls>>,
    gateway: Arc<Gateway>,
    connection_slots: Arc<Semaphore>,
    draining: watch::Receiver<bool>,
    alive: mpsc::Sender<()>,
) {
    let mut shutdown = draining.clone();
    let mut shutdown = pin!(shutdown.wait_for(|draining| *draining));
    loop {
        let accepted = tokio::select! {
            biased;
            _ = shutdown.as_mut() => return,
            accepted = accept(&listener, &connection_slots) => accepted,
        };
        let Some((socket, address, permit)) = accepted else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        let gateway = Arc::clone(&gateway);
        let draining = draining.clone();
        let alive = alive.clone();
        let tls = tls.clone();
        berth_futures::spawn(async move {
            serve(socket, tls.as_ref(), address, &gateway, draining).await;
            drop((permit, alive));
        });
    }
}

type AcceptedConnection = (TcpStream, SocketAddr, tokio::sync::OwnedSemaphorePermit);

/// Waits for a free connection slot, then accepts. `None` on failure.
async fn accept(listener: &Listener, connection_slots: &Arc<Semaphore>) -> Option<AcceptedConnection> {
    let permit = Arc::clone(connection_slots).acquire_owned().await.ok()?;
    match listener.accept().await {
        Ok((socket, address)) => Some((socket, address, permit)),
        Err(error) => {
            tracing::warn!(%error, "accept failed");
            None
        }
    }
}

/// Serves a connection until it closes.
async fn serve(
    socket: TcpStream,
    tls: Option<&Arc<Tls>>,
    client: SocketAddr,
    gateway: &Arc<Gateway>,
    mut draining: watch::Receiver<bool>,
) {
    if let Err(error) = configure_socket(&socket, KEEPALIVE_IDLE, Some(TCP_USER_TIMEOUT_MS)) {
        tracing::debug!(%error, "client disconnected");
        return;
    }
    let Some(tls) = tls else {
        return serve_stream(socket, client, "http", gateway, draining).await;
    };
    let accepted = tokio::select! {
        biased;
        accepted = tls.accept(socket) => accepted,
        _ = draining.wait_for(|draining| *draining) => return,
    };
    // Ignore a failed TLS handshake: it has already been logged and reported to the client.
    if let Ok(stream) = accepted {
        let serve = |stream, _| serve_stream(stream, client, "https", gateway, draining);
        Box::pin(tls.serve_until_revoked(stream, serve)).await;
    }
}

/// Tunnels a gRPC connection, or forwards HTTP/1 requests. `scheme` is the one that the client used.
async fn serve_stream<S: AsyncRead + AsyncWrite + Send + Unpin>(
    socket: S,
    client: SocketAddr,
    scheme: &'static str,
    gateway: &Arc<Gateway>,
    mut draining: watch::Receiver<bool>,
) {
    let sniffed = tokio::select! {
        sniffed = tokio::time::timeout(HEADER_TIMEOUT, tunnel::detect_http2_preface(socket)) => sniffed.ok().flatten(),
        _ = draining.wait_for(|draining| *draining) => None,
    };
    let Some((is_grpc, mut socket)) = sniffed else { return };
    if is_grpc {
        return tokio::select! {
            () = Box::pin(gateway.tunnel(socket)) => {}
            _ = draining.wait_for(|draining| *draining) => {}
        };
    }

    let arrival = Arrival::new(client.ip(), scheme == "https");
    let service = service_fn(|mut request: http::Request<_>| {
        request
            .headers_mut()
            .entry(FORWARDED_PROTO)
            .or_insert(http::HeaderValue::from_static(scheme));
        let gateway = Arc::clone(gateway);
        async move { Ok::<_, Infallible>(gateway.respond(request, client, arrival).await) }
    });
    let connection = http1::Builder::new()
        .title_case_headers(true)
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(MAX_HEADER_BYTES)
        .max_buf_size(crate::http::timeouts::MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(&mut socket), service);

    let served = {
        let mut connection = pin!(connection);
        let shutdown = async { drop(draining.wait_for(|draining| *draining).await) };
        tokio::select! {
            served = connection.as_mut() => served,
            () = shutdown => {
                connection.as_mut().graceful_shutdown();
                // Limit how long shutdown waits for this connection, because a watch may never end.
                return drop(tokio::time::timeout(DRAIN_TIMEOUT, connection).await);
            }
        }
    };
    match served {
        Ok(()) => berth_tls::close_lingering(socket).await,
        Err(error) => tracing::debug!(%error, "connection ended"),
    }
}

/// Sets `TCP_NODELAY`, and enables keepalive and `TCP_USER_TIMEOUT` to detect dead peers.
fn configure_socket(socket: &TcpStream, keepalive_idle: Duration, user_timeout_ms: Option<u32>) -> std::io::Result<()> {
    use rustix::net::sockopt;
    // Disable Nagle's algorithm: small responses are written at once, so it would only add latency.
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, keepalive_idle)?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(15))?;
    sockopt::set_tcp_keepcnt(socket, 4)?;
    if let Some(time) = user_timeout_ms {
        sockopt::set_tcp_user_timeout(socket, time)?;
    }
    Ok(())
}
