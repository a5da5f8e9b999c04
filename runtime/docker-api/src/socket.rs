//! The listeners of the API: the unix socket and TCP ports with TLS. Takes them and serves their connections.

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

use crate::config::TcpConfig;
use crate::error::DaemonError;
use crate::http::websocket::is_same_origin;
use crate::http::{self, Api, DrainOnDrop, Hangup};
use crate::tls::{HandshakeError, Tls};

use disconnect::DisconnectWatch;
pub(crate) use file::SocketFile;
use repaired::RepairedStream;
use upgrade_barrier::UpgradeBarrier;

mod disconnect;
mod file;
mod repaired;
mod upgrade_barrier;

/// Connections at once on the socket, and as many on all TCP ports together: whoever fills these does not shut out the
/// socket. Further ones wait in the listener's queue.
pub(crate) const MAX_CONNECTIONS: usize = 1024;

/// How long a TCP connection may be silent before the kernel asks whether the other side is still there. A client that
/// vanished would hold its place for ever otherwise.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The group that may use the socket where none was named, if the system has it; docker's own default.
const DEFAULT_GROUP: &str = "docker";

/// How long a client may take to send a request's head.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// How long open requests may go on when the engine stops.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A pause after a failed accept (too many open files), so that it is not tried in a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long the front of an engine that was killed may still hold the listeners: it is killed too, or ends when it notices.
const BIND_RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often is looked whether it has ended.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Takes the path: a socket that nobody answers on is replaced, a living one is not. Besides root the group may use it.
///
/// # Errors
/// When somebody answers there, or the path cannot be used.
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

fn try_bind(path: &Path, group: Option<&str>) -> Result<UnixListener, DaemonError> {
    let failed = |action| {
        move |source| DaemonError::Path {
            path: path.to_owned(),
            action,
            source,
        }
    };
    let gid = match group {
        Some(name) => Some(find_group(name)?),
        None => find_group(DEFAULT_GROUP).ok(),
    };
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(failed("making the directory of the socket"))?;
    }
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(DaemonError::SocketPath(path.to_owned()));
        }
        Ok(_) => match StdStream::connect(path) {
            Ok(_) => return Err(DaemonError::SocketInUse(path.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path).map_err(failed("removing the stale socket"))?;
            }
            Err(error) => return Err(failed("asking who answers on the socket")(error)),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("looking at the socket")(error)),
    }
    // Bound in a private name first, so that nobody can connect before the mode is right.
    let hidden = path.with_extension("binding");
    drop(std::fs::remove_file(&hidden));
    let listener = UnixListener::bind(&hidden).map_err(failed("binding the socket"))?;
    std::os::unix::fs::chown(&hidden, None, gid).map_err(failed("giving the socket to its group"))?;
    let mode = std::fs::Permissions::from_mode(0o660);
    std::fs::set_permissions(&hidden, mode).map_err(failed("setting the mode of the socket"))?;
    std::fs::rename(&hidden, path).map_err(failed("publishing the socket"))?;
    Ok(listener)
}

fn find_group(name: &str) -> Result<u32, DaemonError> {
    let missing = || DaemonError::NoSuchGroup(name.to_owned());
    let group = nix::unistd::Group::from_name(name)
        .ok()
        .flatten()
        .ok_or_else(missing)?;
    Ok(group.gid.as_raw())
}

/// TCP ports that were bound, and their certificates.
#[derive(Debug)]
pub(crate) struct TcpPorts {
    listeners: Vec<TcpListener>,
    tls: Tls,
}

impl TcpPorts {
    /// Ports that were bound by somebody else.
    pub(crate) fn from_std(ports: Vec<std::net::TcpListener>, tls: Tls) -> io::Result<Self> {
        let listeners = ports.into_iter().map(TcpListener::from_std);
        let listeners = listeners.collect::<io::Result<_>>()?;
        Ok(Self { listeners, tls })
    }

    /// The ports alone, for another process.
    pub(crate) fn into_descriptors(self) -> io::Result<Vec<OwnedFd>> {
        let ports = self.listeners.into_iter().map(TcpListener::into_std);
        ports.map(|port| port.map(OwnedFd::from)).collect()
    }

    /// Where they are; a port 0 has become a real one.
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        let addresses = self.listeners.iter().map(TcpListener::local_addr);
        addresses.filter_map(Result::ok).collect()
    }
}

/// Reads the certificates and takes the ports.
pub(crate) async fn bind_tcp(config: Option<&TcpConfig>) -> Result<Option<TcpPorts>, DaemonError> {
    let Some(config) = config else {
        return Ok(None);
    };
    let tls = Tls::open(&config.tls)?;
    let mut listeners = Vec::new();
    for address in &config.listen {
        let listener = bind_port(*address).await;
        listeners.push(listener.map_err(|source| DaemonError::Listen {
            address: *address,
            source,
        })?);
    }
    Ok(Some(TcpPorts { listeners, tls }))
}

async fn bind_port(address: SocketAddr) -> io::Result<TcpListener> {
    let started = Instant::now();
    loop {
        match TcpListener::bind(address).await {
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse && started.elapsed() < BIND_RETRY_TIMEOUT =>
            {
                sleep(BIND_RETRY_INTERVAL).await;
            }
            bound => return bound,
        }
    }
}

/// Who answers the requests of a connection.
pub(crate) trait RequestHandler: Clone + Send + Sync + 'static {
    /// Answers one; `hangup` ends its connection.
    ///
    /// # Errors
    /// When there is no answer: the connection must be closed then.
    fn handle(
        &self,
        request: Request<DrainOnDrop>,
        hangup: Hangup,
    ) -> impl Future<Output = io::Result<Response<Body>>> + Send;
}

impl RequestHandler for Arc<Api> {
    async fn handle(&self, mut request: Request<DrainOnDrop>, hangup: Hangup) -> io::Result<Response<Body>> {
        request.extensions_mut().insert(hangup);
        let handle = http::serve(Self::clone(self), request.map(Body::new)).await;
        Ok(handle.unwrap_or_else(|never| match never {}))
    }
}

/// Lets pages of other hosts change nothing: a browser that has a certificate for logs shows it for them, too.
#[derive(Debug, Clone)]
struct SameOriginGuard<A>(A);

impl<A: RequestHandler> RequestHandler for SameOriginGuard<A> {
    async fn handle(&self, request: Request<DrainOnDrop>, hangup: Hangup) -> io::Result<Response<Body>> {
        if request.method().is_safe() || is_same_origin(request.headers()) {
            return self.0.handle(request, hangup).await;
        }
        let body = serde_json::json!({ "message": "pages of other hosts may not change anything here" });
        let mut response = Response::new(Body::from(body.to_string()));
        *response.status_mut() = StatusCode::FORBIDDEN;
        let content_type = HeaderValue::from_static("application/json");
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        Ok(response)
    }
}

/// What every listener needs.
#[derive(Debug, Clone)]
struct ServerContext<A> {
    service: A,
    permits: Arc<Semaphore>,
    stop: watch::Receiver<bool>,
    /// Closed when the last connection has dropped its end.
    _alive: mpsc::Sender<()>,
}

/// Serves connections until told to stop, then lets open requests end for a moment. The unix socket is served on the listener that
/// came last.
pub(crate) async fn serve<A: RequestHandler>(
    unix: (UnixListener, mpsc::Receiver<UnixListener>),
    tcp: Option<TcpPorts>,
    service: A,
    stop: watch::Receiver<bool>,
) {
    let (alive, mut all_closed) = mpsc::channel::<()>(1);
    let server_context = ServerContext {
        service,
        permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        stop,
        _alive: alive,
    };
    let mut listeners = JoinSet::new();
    if let Some(ports) = tcp {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        for listener in ports.listeners {
            let server_context = ServerContext {
                service: SameOriginGuard(server_context.service.clone()),
                permits: Arc::clone(&permits),
                stop: server_context.stop.clone(),
                _alive: server_context._alive.clone(),
            };
            listeners.spawn(serve_tcp(listener, ports.tls.clone(), server_context));
        }
    }
    serve_unix(unix, server_context).await;
    drop(listeners.join_all().await);
    if tokio::time::timeout(DRAIN_TIMEOUT, all_closed.recv())
        .await
        .is_err()
    {
        tracing::debug!("requests were still open when the engine stopped");
    }
}

async fn serve_unix<A: RequestHandler>(
    (mut listener, mut renewed): (UnixListener, mpsc::Receiver<UnixListener>),
    server_context: ServerContext<A>,
) {
    loop {
        let accepted = tokio::select! {
            accepted = accept_next(&server_context, |context| listener.poll_accept(context)) => accepted,
            Some(new) = renewed.recv() => {
                listener = new;
                continue;
            }
        };
        let Some(((stream, _), permit)) = accepted else {
            return;
        };
        let server_context = server_context.clone();
        tokio::spawn(async move {
            let disconnect = DisconnectWatch::new(&stream);
            serve_connection(UpgradeBarrier::new(stream), disconnect, &server_context).await;
            drop((permit, server_context));
        });
    }
}

async fn serve_tcp<A: RequestHandler>(listener: TcpListener, tls: Tls, server_context: ServerContext<A>) {
    let mut unidentified = UnauthenticatedConnections::new(MAX_CONNECTIONS / 2, MAX_CONNECTIONS);
    while let Some(((stream, client), permit)) =
        accept_next(&server_context, |context| listener.poll_accept(context)).await
    {
        // A client keeps a place only once it has shown its certificate.
        drop(permit);
        let probation = unidentified.admit(client.ip());
        let (tls, server_context) = (tls.clone(), server_context.clone());
        tokio::spawn(async move {
            set_socket_options(&stream);
            let disconnect = DisconnectWatch::new(&stream);
            let Some(accepted) = probation.run(tls.accept(stream)).await else {
                return;
            };
            match accepted {
                Ok(stream) => {
                    let _permit = server_context.permits.acquire().await;
                    serve_connection(stream, disconnect, &server_context).await;
                }
                // Who only looks whether the port is open is no news.
                Err(refused @ HandshakeError::NoTls(TlsAcceptError::Io(_))) => {
                    tracing::debug!(%client, %refused, "no TLS")
                }
                Err(refused) => {
                    tracing::warn!(%client, refused = chain(&refused), "a client was turned away");
                }
            }
            drop(server_context);
        });
    }
}

/// Small writes go out at once; a client that vanished is noticed.
fn set_socket_options(stream: &TcpStream) {
    let set = stream.set_nodelay(true).and_then(|()| {
        rustix::net::sockopt::set_socket_keepalive(stream, true)?;
        rustix::net::sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
        Ok(())
    });
    if let Err(error) = set {
        tracing::debug!(%error, "options of a connection");
    }
}

async fn serve_connection<S, A>(stream: S, disconnect: DisconnectWatch, server_context: &ServerContext<A>)
where
    A: RequestHandler,
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (hangup, send_buffer) = (Hangup::default(), disconnect.send_buffer());
    let (busy_sender, busy) = watch::channel(false);
    let service = service_fn(|request: Request<Incoming>| {
        let mut request = request.map(DrainOnDrop::new);
        request.extensions_mut().insert(send_buffer.clone());
        let (service, hangup, busy_sender) = (
            server_context.service.clone(),
            hangup.clone(),
            busy_sender.clone(),
        );
        async move {
            busy_sender.send_replace(true);
            let response = service.handle(request, hangup).await;
            busy_sender.send_replace(false);
            response
        }
    });
    let mut connection = pin!(
        http1::Builder::new()
            // A client that has sent everything may close its side and still wait for the answer.
            .half_close(true)
            // Scripts of old look for `Api-Version`, not for `api-version`.
            .title_case_headers(true)
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT)
            .serve_connection(TokioIo::new(RepairedStream::new(stream)), service)
            .with_upgrades()
    );
    let mut stop = server_context.stop.clone();
    let result = tokio::select! {
        // First what has come: also a request of a client that is gone is carried out.
        biased;
        result = connection.as_mut() => Some(result),
        _ = stop.wait_for(|stop| *stop) => None,
        // Its client takes nothing: nothing that is said would reach it.
        () = hangup.requested() => return,
        // Nor here; without this a silent stream would be kept for nobody.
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

/// The next connection and its place; `None` when the engine stops.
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
        assert!(matches!(
            bind(&path, None).await,
            Err(DaemonError::SocketInUse(_))
        ));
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
        let error = bind(&other, Some("no-such-group-here"))
            .await
            .expect_err("refused");
        assert_eq!(error.to_string(), "group \"no-such-group-here\" does not exist");
    }
}
