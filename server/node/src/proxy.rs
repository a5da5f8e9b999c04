//! A gateway without data: it hands the requests of clients to the members of a cluster, and keeps track of these.

mod forward;
mod health;
mod members;
mod tunnel;
mod upstream;

use crate::config::{InitialMember, SrvDiscovery};
use crate::error::NodeError;
use crate::listen::{BoundListener, listen};
use crate::tls::{self, ClientTlsSettings, Port, Tls, TlsSettings};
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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};

/// Connections of clients; more wait in the kernel's queue. Each may need another one to a member.
const MAX_CONNECTIONS: usize = 10_000;
/// The head of a request has to come in this time, counted from the answer before it.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest head of a request.
const MAX_HEADER_BYTES: usize = 40 << 10;
/// What was sent to a client has to arrive in this time.
const TCP_USER_TIMEOUT_MS: u32 = 120_000;
/// A client of which nothing is heard for so long is asked whether it is still there.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Pause after an accept that failed for want of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time for answering what is in flight at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// Where clients are served; port 0 takes a free one.
    pub listen: Vec<SocketAddr>,
    /// Where clients are served over TLS.
    pub listen_tls: Vec<SocketAddr>,
    /// TLS at both sides.
    pub tls: ProxyTls,
    /// Client URLs of members; the others are learned from them.
    pub endpoints: Vec<String>,
    /// Members of which only the addresses for other members are known.
    pub initial_cluster: Vec<InitialMember>,
    /// A domain whose SRV records name members.
    pub discovery_srv: Option<SrvDiscovery>,
    /// A directory in another store where the members that form the cluster find each other, and an HTTP proxy on the way to it.
    pub discovery: Option<(String, Option<String>)>,
    /// Only GET is let through.
    pub read_only: bool,
    /// How long a member that failed is not tried again.
    pub failure_wait: Duration,
    /// Time between two looks at the list of members.
    pub refresh_interval: Duration,
    /// Time for a connection to a member.
    pub dial_timeout: Duration,
    /// What was sent to a member has to arrive in this time; `None`: no limit.
    pub write_timeout: Option<Duration>,
    /// An answer of a member has to begin in this time; `None`: no limit.
    pub read_timeout: Option<Duration>,
    /// The members' addresses are kept here, and count before the settings at the next start.
    pub state_file: Option<PathBuf>,
}

/// TLS of a gateway.
#[derive(Clone, Debug, Default)]
pub struct ProxyTls {
    /// What clients are shown, and what is demanded of them.
    pub clients: TlsSettings,
    /// How members are called whose URLs for clients are https. All clients of the gateway are one client to them.
    pub members: ClientTlsSettings,
    /// How members are asked for the list at their URLs for each other, where these are https.
    pub peers: TlsSettings,
}

/// A running gateway. Dropping it ends it without waiting.
#[derive(Debug)]
pub struct Proxy {
    addrs: Vec<SocketAddr>,
    /// Rises once: connections end with the request they are at.
    draining: watch::Sender<bool>,
    /// Closed when the last task that serves is gone.
    alive: mpsc::Receiver<()>,
    tracking: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// Starts a gateway; when it returns, clients are served. It must run in a Tokio runtime.
    ///
    /// # Errors
    /// When an address is in use, when certificates cannot be used, or when the records of a domain cannot be had.
    pub async fn start(config: ProxyConfig) -> Result<Proxy, NodeError> {
        let settings = &config.tls.clients;
        tls::check(Port::Clients, settings, !config.listen_tls.is_empty())?;
        let tls = match settings.cert {
            Some(_) => Some(Arc::new(Tls::open(Port::Clients, settings.clone())?)),
            None => None,
        };
        let members = Arc::new(Members::new(&config).await?);
        let listeners = listen("--listen-client", &config.listen, &config.listen_tls)?;
        let addrs = listeners.iter().filter_map(BoundListener::address).collect();
        let gateway = Arc::new(Gateway::new(Arc::clone(&members), &config));
        let (draining, watched) = watch::channel(false);
        // Nothing is ever sent: what counts is when all senders are gone.
        let (alive_sender, alive) = mpsc::channel(1);
        let connection_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        for (listener, secure) in listeners.into_iter().map(BoundListener::parts) {
            tokio::spawn(accept_loop(
                listener,
                tls.clone().filter(|_| secure),
                Arc::clone(&gateway),
                Arc::clone(&connection_slots),
                watched.clone(),
                alive_sender.clone(),
            ));
        }
        let tracking = tokio::spawn(async move {
            tokio::join!(members::track(Arc::clone(&members)), health::monitor(members));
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

    /// Ends in order: no new connections, what is in flight is answered; watches are cut after some seconds.
    pub async fn shutdown(mut self) {
        self.draining.send_replace(true);
        let shutdown = async { while self.alive.recv().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, shutdown).await.is_err() {
            tracing::debug!("cutting connections that did not end");
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.tracking.abort();
    }
}

async fn accept_loop(
    listener: TcpListener,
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
        let (gateway, draining, alive) = (Arc::clone(&gateway), draining.clone(), alive.clone());
        let tls = tls.clone();
        tokio::spawn(async move {
            serve(socket, tls.as_ref(), address, &gateway, draining).await;
            drop((permit, alive));
        });
    }
}

type Accepted = (TcpStream, SocketAddr, tokio::sync::OwnedSemaphorePermit);

/// The next connection, taken when there is a place for it; none if that failed.
async fn accept(listener: &TcpListener, connection_slots: &Arc<Semaphore>) -> Option<Accepted> {
    let permit = Arc::clone(connection_slots).acquire_owned().await.ok()?;
    match listener.accept().await {
        Ok((socket, address)) => Some((socket, address, permit)),
        Err(error) => {
            tracing::warn!(%error, "accept failed");
            None
        }
    }
}

/// Serves a connection to its end.
async fn serve(
    socket: TcpStream,
    tls: Option<&Arc<Tls>>,
    client: SocketAddr,
    gateway: &Arc<Gateway>,
    mut draining: watch::Receiver<bool>,
) {
    if let Err(error) = configure_socket(&socket, KEEPALIVE_IDLE, Some(TCP_USER_TIMEOUT_MS)) {
        tracing::debug!(%error, "client left");
        return;
    }
    let Some(tls) = tls else {
        return serve_stream(socket, client, gateway, draining).await;
    };
    let accepted = tokio::select! {
        biased;
        accepted = tls.accept(socket) => accepted,
        _ = draining.wait_for(|draining| *draining) => return,
    };
    // Who was refused was told, as was the log.
    if let Ok(stream) = accepted {
        Box::pin(serve_stream(stream, client, gateway, draining)).await;
    }
}

async fn serve_stream<S: AsyncRead + AsyncWrite + Send + Unpin>(
    socket: S,
    client: SocketAddr,
    gateway: &Arc<Gateway>,
    mut draining: watch::Receiver<bool>,
) {
    let sniffed = tokio::select! {
        sniffed = tokio::time::timeout(HEADER_TIMEOUT, tunnel::sniff(socket)) => sniffed.ok().flatten(),
        _ = draining.wait_for(|draining| *draining) => None,
    };
    let Some((is_grpc, socket)) = sniffed else { return };
    if is_grpc {
        return tokio::select! {
            () = Box::pin(gateway.tunnel(socket)) => {}
            _ = draining.wait_for(|draining| *draining) => {}
        };
    }
    let service = service_fn(|request| {
        let gateway = Arc::clone(gateway);
        async move { Ok::<_, Infallible>(gateway.respond(request, client).await) }
    });
    let connection = http1::Builder::new()
        .title_case_headers(true)
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(socket), service);
    let mut connection = pin!(connection);
    let shutdown = async { drop(draining.wait_for(|draining| *draining).await) };
    let served = tokio::select! {
        served = connection.as_mut() => served,
        () = shutdown => {
            connection.as_mut().graceful_shutdown();
            // A watch may never end.
            match tokio::time::timeout(DRAIN_TIMEOUT, connection).await {
                Ok(served) => served,
                Err(_) => return,
            }
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "connection ended");
    }
}

/// Lets the kernel find out that the other side is gone without a word.
fn configure_socket(
    socket: &TcpStream,
    keepalive_idle: Duration,
    user_timeout_ms: Option<u32>,
) -> std::io::Result<()> {
    use rustix::net::sockopt;
    // Small answers are written whole: waiting for more to send would only delay them.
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
