//! Binds and serves the API's listeners: the unix socket and the TCP ports with TLS.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream as StdStream;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ::http::{HeaderValue, Request, Response, StatusCode, header};
use axum::body::Body;
use berth_futures::boxed;
use berth_tls::{TlsAcceptError, UnauthenticatedConnections};
use berth_wire::failure::chain;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::config::{AccessPortWatch, TcpConfig};
use crate::error::DaemonError;
use crate::http::websocket::is_same_origin;
use crate::http::{self, Api, DrainOnDrop, ForCluster, HangupHandle};
use crate::tls::{HandshakeError, Tls};

use disconnect::DisconnectWatch;
pub(crate) use file::SocketFile;
use repaired::RepairedStream;
use upgrade_barrier::UpgradeBarrier;

mod access_port;
mod disconnect;
mod file;
mod repaired;
mod upgrade_barrier;

/// Connection limit of the unix socket. The TCP ports share a separate limit of the same size, so they cannot
/// starve the socket. Further connections wait in the listen backlog.
pub(crate) const MAX_CONNECTIONS: usize = 1024;

/// Idle time before TCP keepalive probes start. Without them a vanished client would hold its connection slot forever.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Default group of the socket, if it exists; the same as Docker's.
const DEFAULT_GROUP: &str = "docker";

/// Timeout for reading the request headers.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Grace period for in-flight requests at shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay after a failed accept (too many open files), to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long to retry binding. After an engine is killed, its child process that accepts API connections holds
/// the listeners until it exits too.
const BIND_RETRY_TIMEOUT: Duration = Duration::from_secs(2);

const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Binds the unix socket, replacing a stale one but not a live one. Root and `group` may connect.
///
/// # Errors
/// If another process is listening there, or the path is unusable.
pub async fn bind(path: &Path, group: Option<&str>) -> Result<UnixListener, DaemonError> {
    let started = Instant::now();
    loop {
        match try_bind(path, group) {
            Err(DaemonError::SocketInUse(_)) if started.elapsed() < BIND_RETRY_TIMEOUT => {
                sleep(BIND_RETRY_INTERVAL).await
            }
            bound => return bound,
        }
    }
}

/// The ID of the group that may use the socket: the given one, or else Docker's if that exists.
///
/// # Errors
/// If the given group does not exist.
pub fn group_id(group: Option<&str>) -> Result<Option<u32>, DaemonError> {
    match group {
        Some(name) => find_group(name).map(Some),
        None => Ok(find_group(DEFAULT_GROUP).ok()),
    }
}

/// Wraps an error of `action` on the socket at `path`.
fn path_error(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> DaemonError {
    move |source| DaemonError::Path {
        path: path.to_owned(),
        action,
        source,
    }
}

/// One attempt of [`bind`].
fn try_bind(path: &Path, group: Option<&str>) -> Result<UnixListener, DaemonError> {
    let failed = |action| path_error(path, action);
    let gid = group_id(group)?;

    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(failed("creating the socket directory"))?;
    }
    remove_stale_socket(path)?;

    // Bind to a temporary name first, so that no client can connect before the mode is set.
    let hidden = path.with_extension("binding");
    drop(std::fs::remove_file(&hidden));
    let listener = UnixListener::bind(&hidden).map_err(failed("binding the socket"))?;
    std::os::unix::fs::chown(&hidden, None, gid).map_err(failed("setting the socket's group"))?;
    let mode = std::fs::Permissions::from_mode(0o660);
    std::fs::set_permissions(&hidden, mode).map_err(failed("setting the mode of the socket"))?;
    std::fs::rename(&hidden, path).map_err(failed("publishing the socket"))?;
    Ok(listener)
}

/// Frees `path` of a socket on which nothing listens. Fails if it has a live socket or any other file.
fn remove_stale_socket(path: &Path) -> Result<(), DaemonError> {
    let failed = |action| path_error(path, action);
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {}
        Ok(_) => return Err(DaemonError::SocketPath(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed("inspecting the socket")(error)),
    }

    match StdStream::connect(path) {
        Ok(_) => Err(DaemonError::SocketInUse(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(failed("removing the stale socket"))
        }
        Err(error) => Err(failed("checking whether the socket is in use")(error)),
    }
}

fn find_group(name: &str) -> Result<u32, DaemonError> {
    let missing = || DaemonError::NoSuchGroup(name.to_owned());
    let group = nix::unistd::Group::from_name(name).ok().flatten().ok_or_else(missing)?;
    Ok(group.gid.as_raw())
}

/// Bound TCP listeners and their TLS configuration.
#[derive(Debug)]
pub(crate) struct TcpPorts {
    listeners: Vec<TcpListener>,
    /// How many of the listeners serve the engine. Those after them serve the cluster.
    pub(crate) engine_ports: usize,
    tls: Tls,
}

impl TcpPorts {
    /// Wraps listeners bound by another process.
    pub(crate) fn from_std(ports: Vec<std::net::TcpListener>, engine_ports: usize, tls: Tls) -> io::Result<Self> {
        let listeners = ports.into_iter().map(TcpListener::from_std);
        let listeners = listeners.collect::<io::Result<_>>()?;
        Ok(Self {
            listeners,
            engine_ports,
            tls,
        })
    }

    /// The listeners' file descriptors, for passing to another process.
    pub(crate) fn into_descriptors(self) -> io::Result<Vec<OwnedFd>> {
        let ports = self.listeners.into_iter().map(TcpListener::into_std);
        ports.map(|port| port.map(OwnedFd::from)).collect()
    }

    /// The bound addresses, with port 0 resolved to the actual port.
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        let addresses = self.listeners.iter().map(TcpListener::local_addr);
        addresses.filter_map(Result::ok).collect()
    }
}

/// Loads the TLS certificates and binds the API's TCP ports, if any are configured.
pub(crate) async fn bind_tcp(config: Option<&TcpConfig>) -> Result<Option<TcpPorts>, DaemonError> {
    let Some(config) = config else {
        return Ok(None);
    };
    let tls = Tls::open(&config.tls)?;
    let mut listeners = Vec::new();
    for address in config.listen.iter().chain(&config.listen_cluster) {
        let listener = bind_port(*address).await;
        listeners.push(listener.map_err(|source| DaemonError::Listen {
            address: *address,
            source,
        })?);
    }
    Ok(Some(TcpPorts {
        listeners,
        engine_ports: config.listen.len(),
        tls,
    }))
}

async fn bind_port(address: SocketAddr) -> io::Result<TcpListener> {
    let started = Instant::now();
    loop {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && started.elapsed() < BIND_RETRY_TIMEOUT => {
                sleep(BIND_RETRY_INTERVAL).await;
            }
            bound => return bound,
        }
    }
}

/// An HTTP request handler.
pub(crate) trait RequestHandler: Clone + Send + Sync + 'static {
    /// Handles a request; `hangup` lets the handler close the connection.
    ///
    /// # Errors
    /// Fails if no response can be produced; the caller must then close the connection.
    fn handle(
        &self,
        request: Request<DrainOnDrop>,
        hangup: HangupHandle,
    ) -> impl Future<Output = io::Result<Response<Body>>> + Send;
}

impl RequestHandler for Arc<Api> {
    async fn handle(&self, mut request: Request<DrainOnDrop>, hangup: HangupHandle) -> io::Result<Response<Body>> {
        request.extensions_mut().insert(hangup);
        let handle = http::serve(Self::clone(self), request.map(Body::new)).await;
        Ok(handle.unwrap_or_else(|never| match never {}))
    }
}

/// CSRF protection: rejects cross-origin requests that modify state. Needed because a browser that has a
/// client certificate, e.g. for viewing logs, also presents it on cross-origin requests.
#[derive(Debug, Clone)]
struct SameOriginGuard<A>(A);

impl<A: RequestHandler> RequestHandler for SameOriginGuard<A> {
    async fn handle(&self, request: Request<DrainOnDrop>, hangup: HangupHandle) -> io::Result<Response<Body>> {
        if request.method().is_safe() || is_same_origin(request.headers()) {
            return self.0.handle(request, hangup).await;
        }
        let body = serde_json::json!({ "message": "cross-origin requests may not change anything" });
        let mut response = Response::new(Body::from(body.to_string()));
        *response.status_mut() = StatusCode::FORBIDDEN;
        let content_type = HeaderValue::from_static("application/json");
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        Ok(response)
    }
}

/// State shared by the listeners.
#[derive(Debug, Clone)]
struct ServerContext<A> {
    service: A,
    is_cluster_port: bool,
    permits: Arc<Semaphore>,
    stop: watch::Receiver<bool>,
    /// Each connection holds a clone of this sender, so that shutdown can wait for the channel to close.
    _drain_guard: mpsc::Sender<()>,
}

/// Serves connections until stopped, then briefly drains in-flight requests. Each of `new_listeners` replaces the
/// `unix` listener.
pub(crate) async fn serve<A: RequestHandler>(
    unix: UnixListener,
    new_listeners: mpsc::Receiver<UnixListener>,
    tcp: Option<TcpPorts>,
    access_port: AccessPortWatch,
    service: A,
    stop: watch::Receiver<bool>,
) {
    let (drain_guard, mut all_closed) = mpsc::channel::<()>(1);
    let server_context = ServerContext {
        service,
        is_cluster_port: false,
        permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        stop,
        _drain_guard: drain_guard,
    };

    // The access port and the TCP ports share one connection limit, apart from that of the unix socket.
    let mut listeners = JoinSet::new();
    let tcp_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let for_people = ServerContext {
        permits: Arc::clone(&tcp_permits),
        ..server_context.clone()
    };
    listeners.spawn(boxed(access_port::serve(access_port, for_people)));
    if let Some(ports) = tcp {
        for (index, listener) in ports.listeners.into_iter().enumerate() {
            let server_context = ServerContext {
                service: SameOriginGuard(server_context.service.clone()),
                is_cluster_port: index >= ports.engine_ports,
                permits: Arc::clone(&tcp_permits),
                stop: server_context.stop.clone(),
                _drain_guard: server_context._drain_guard.clone(),
            };
            listeners.spawn(boxed(serve_tcp(listener, ports.tls.clone(), server_context)));
        }
    }

    serve_unix(unix, new_listeners, server_context).await;
    drop(listeners.join_all().await);
    if tokio::time::timeout(DRAIN_TIMEOUT, all_closed.recv()).await.is_err() {
        tracing::debug!("requests were still open when the engine stopped");
    }
}

async fn serve_unix<A: RequestHandler>(
    mut listener: UnixListener,
    mut new_listeners: mpsc::Receiver<UnixListener>,
    server_context: ServerContext<A>,
) {
    loop {
        let accepted = tokio::select! {
            accepted = accept_next(&server_context, |context| listener.poll_accept(context)) => accepted,
            Some(new) = new_listeners.recv() => {
                listener = new;
                continue;
            }
        };
        let Some(((stream, _), permit)) = accepted else {
            return;
        };
        let server_context = server_context.clone();
        berth_futures::spawn(async move {
            let disconnect = DisconnectWatch::new(&stream);
            serve_connection(UpgradeBarrier::new(stream), disconnect, &server_context).await;
            drop((permit, server_context));
        });
    }
}

/// Accepts connections on one TCP port until shutdown, and serves those that complete the TLS handshake.
async fn serve_tcp<A: RequestHandler>(listener: TcpListener, tls: Tls, server_context: ServerContext<A>) {
    let mut unidentified = UnauthenticatedConnections::new(MAX_CONNECTIONS / 2, MAX_CONNECTIONS);
    while let Some(((stream, client), permit)) =
        accept_next(&server_context, |context| listener.poll_accept(context)).await
    {
        // Do not count a client towards the connection limit until it has presented its certificate.
        drop(permit);
        let probation = unidentified.admit(client.ip());

        let tls = tls.clone();
        let server_context = server_context.clone();
        berth_futures::spawn(async move {
            set_socket_options(&stream);
            let disconnect = DisconnectWatch::new(&stream);
            let Some(accepted) = probation.run(tls.accept(stream)).await else {
                return;
            };

            match accepted {
                Ok(stream) => {
                    let _connection_slot = server_context.permits.acquire().await;
                    serve_connection(stream, disconnect, &server_context).await;
                }
                // Log connections that never start TLS, such as port probes, only at debug level.
                Err(refused @ HandshakeError::NoTls(TlsAcceptError::Io(_))) => {
                    tracing::debug!(%client, %refused, "no TLS")
                }
                Err(refused) => {
                    tracing::warn!(%client, refused = chain(&refused), "client rejected");
                }
            }
            drop(server_context);
        });
    }
}

/// Enables `TCP_NODELAY` and keepalive.
fn set_socket_options(stream: &TcpStream) {
    let set = stream.set_nodelay(true).and_then(|()| {
        rustix::net::sockopt::set_socket_keepalive(stream, true)?;
        rustix::net::sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_IDLE)?;
        Ok(())
    });
    if let Err(error) = set {
        tracing::debug!(%error, "cannot set socket options");
    }
}

/// Serves HTTP/1 until the connection ends or is upgraded. At shutdown, the current request may finish.
async fn serve_connection<S, A>(stream: S, disconnect: DisconnectWatch, server_context: &ServerContext<A>)
where
    A: RequestHandler,
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let hangup = HangupHandle::default();
    let client_socket = disconnect.client_socket();
    let (busy_sender, busy) = watch::channel(false);
    let service = service_fn(|request: Request<Incoming>| {
        let mut request = request.map(DrainOnDrop::new);
        request.extensions_mut().insert(client_socket.clone());
        if server_context.is_cluster_port {
            request.extensions_mut().insert(ForCluster);
        }

        let service = server_context.service.clone();
        let hangup = hangup.clone();
        let busy_sender = busy_sender.clone();
        async move {
            busy_sender.send_replace(true);
            let response = service.handle(request, hangup).await;
            busy_sender.send_replace(false);
            response
        }
    });

    let mut connection = pin!(
        http1::Builder::new()
            // A client may half-close after its request and still wait for the response.
            .half_close(true)
            // Send header names in title case, because legacy scripts match `Api-Version`, not `api-version`.
            .title_case_headers(true)
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT)
            .serve_connection(TokioIo::new(RepairedStream::new(stream)), service)
            .with_upgrades()
    );

    let mut stop = server_context.stop.clone();
    let result = tokio::select! {
        // Poll the connection first, so that a received request runs even if its client has disconnected.
        biased;
        result = connection.as_mut() => Some(result),
        _ = stop.wait_for(|stop| *stop) => None,
        // The client has stopped reading, so close without writing anything more.
        () = hangup.requested() => return,
        // Close the connection when the client disconnects. An idle streaming response would otherwise stay
        // open forever.
        () = disconnect.disconnected_and_idle(busy) => return,
    };

    let result = match result {
        Some(result) => result,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended");
    }
}

/// Accepts the next connection once the connection limit allows, and returns it with its semaphore permit;
/// `None` at shutdown.
async fn accept_next<T, A>(
    server_context: &ServerContext<A>,
    mut accept: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>,
) -> Option<(T, OwnedSemaphorePermit)> {
    let mut stop = server_context.stop.clone();
    let accepted = async {
        let permit = Arc::clone(&server_context.permits).acquire_owned().await.ok()?;
        loop {
            match poll_fn(&mut accept).await {
                Ok(connection) => return Some((connection, permit)),
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    };
    tokio::select! {
        accepted = accepted => accepted,
        _ = stop.wait_for(|stop| *stop) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stale_socket_is_replaced_but_live_socket_is_not() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("sub/berth.sock");
        let listener = bind(&path, None).await.expect("bound");
        assert_eq!(
            std::fs::metadata(&path).expect("there").permissions().mode() & 0o777,
            0o660
        );
        assert!(matches!(bind(&path, None).await, Err(DaemonError::SocketInUse(_))));
        drop(listener);
        drop(bind(&path, None).await.expect("bound again"));
    }

    #[tokio::test]
    async fn non_socket_path_and_unknown_group_are_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("file");
        std::fs::write(&path, "x").expect("written");
        assert!(matches!(bind(&path, None).await, Err(DaemonError::SocketPath(_))));
        assert_eq!(std::fs::read(&path).expect("still there"), b"x");
        let other = directory.path().join("other");
        let error = bind(&other, Some("no-such-group-here")).await.expect_err("refused");
        assert_eq!(error.to_string(), "group \"no-such-group-here\" does not exist");
    }
}
