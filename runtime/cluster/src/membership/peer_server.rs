//! The port for other hosts. Every request but a join needs a certificate of the cluster.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

use crate::error::ClusterError;
use crate::identity::Identity;
use crate::identity::authority::Pair;
use crate::identity::own_host::{AUTHORITY, AUTHORITY_KEY as AUTHORITY_KEY_FILE};
use crate::membership::join::{self, AUTHORITY_KEY, DUPLICATE, Granted, JOIN, MEMBER, RENEW};
use crate::state::ClusterStore;
use crate::transport::relay::Upstreams;
use crate::transport::tls::PeerTransport;
use crate::transport::tls::{Purpose, holds_for, probe_silence};

/// Concurrent connections; further ones wait. Each stream from a container to another host's client has one.
const CONNECTIONS: usize = 4_096;
/// A caller has its handshake done in this time.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Timeout of a request to join or for a certificate.
const JOINING: Duration = Duration::from_secs(20);
/// Pause after an accept that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a silent connection is checked for having been reset.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The longest request to join.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// What is behind the port.
#[derive(Debug)]
pub(crate) struct PeerServer {
    pub(crate) identity: Arc<Identity>,
    pub(crate) store: Arc<ClusterStore>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) upstreams: Arc<Upstreams>,
    /// The socket of the engine.
    pub(crate) engine: PathBuf,
    /// Where the store of this host serves clients, if it is a member.
    pub(crate) member: watch::Receiver<Option<SocketAddr>>,
}

/// Who called.
struct Caller {
    address: IpAddr,
    /// The host that its certificate names, and whether that holds now.
    host: Option<(String, bool)>,
}

impl PeerServer {
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS));
        loop {
            // It is never closed.
            let permit = Arc::clone(&permits).acquire_owned().await.ok();
            match listener.accept().await {
                Ok((stream, caller)) => {
                    let server = Arc::clone(&self);
                    tokio::spawn(async move {
                        let _permit = permit;
                        if let Err(error) = server.serve_connection(stream).await {
                            tracing::debug!(%caller, %error, "a connection of another host ended");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection of another host was not taken");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        probe_silence(&stream)?;
        let shaking = timeout(HANDSHAKE, self.transport.acceptor().accept(stream));
        let mut stream = shaking.await.map_err(|_| io::ErrorKind::TimedOut)??;
        let (socket, session) = stream.get_ref();
        let shown = session.peer_certificates().and_then(|shown| shown.first());
        let caller = Caller {
            address: socket.peer_addr()?.ip().to_canonical(),
            host: shown.and_then(|shown| {
                let name = berth_tls::common_name(shown)?;
                Some((name.to_string(), holds_for(shown).is_some()))
            }),
        };
        let refused = || io::Error::new(io::ErrorKind::PermissionDenied, "no host of this cluster");
        match Purpose::of(session.alpn_protocol()) {
            Some(Purpose::Joining) => timeout(JOINING, self.serve_requests(stream, &caller))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)?,
            _ if !self.is_known(&caller).await.map_err(io::Error::other)? => Err(refused()),
            Some(Purpose::Engine) => pipe(&mut stream, UnixStream::connect(&self.engine).await?).await,
            Some(Purpose::Store) => {
                let store = *self.member.borrow();
                let store = store.ok_or(io::ErrorKind::NotConnected)?;
                let member = TcpStream::connect(store).await?;
                member.set_nodelay(true)?;
                pipe(&mut stream, member).await
            }
            None => Err(refused()),
        }
    }

    /// Whether the caller belongs to the cluster now. A host that was removed is out at once, whatever its certificate says.
    async fn is_known(&self, caller: &Caller) -> Result<bool, ClusterError> {
        let Some((host, true)) = &caller.host else {
            return Ok(false);
        };
        Ok(!self.store.snapshot().is_known || self.store.has_host(host).await?)
    }

    async fn serve_requests(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        caller: &Caller,
    ) -> io::Result<()> {
        let service = service_fn(|request| async {
            let (status, body) = match self.respond(request, caller).await {
                Ok(body) => (StatusCode::OK, body),
                Err(error) => (error.status(), error.to_string().into_bytes()),
            };
            let mut response = Response::new(Full::new(Bytes::from(body)));
            *response.status_mut() = status;
            Ok::<_, Infallible>(response)
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        connection.await.map_err(io::Error::other)
    }

    async fn respond(&self, request: Request<Incoming>, caller: &Caller) -> Result<Vec<u8>, ClusterError> {
        let path = request.uri().path().to_owned();
        let not_a_host = || {
            ClusterError::Forbidden(
                "this host does not belong to the cluster: berth leave --force, and then berth join"
                    .to_owned(),
            )
        };
        match (path.as_str(), &caller.host) {
            (JOIN, _) => {
                let host = join::Host {
                    id: &self.identity.id,
                    own: &self.identity.name(),
                    key: &self.identity.key,
                    authority: self.authority()?,
                    store: &self.store.client,
                    view: self.store.view.borrow().clone(),
                };
                document(&join::admit(host, read(request).await?).await?)
            }
            // An old certificate is good for this: its host was away for longer than that holds.
            (RENEW, Some((host, _))) if self.store.has_host(host).await? => {
                let renewal: join::Renewal = read(request).await?;
                let text = self.authority()?.sign(host, &renewal.public_key)?;
                document(&Granted { text })
            }
            (DUPLICATE, Some((host, _))) if *host == self.identity.id => {
                let is_other = read::<String>(request).await? != self.identity.lease;
                if is_other {
                    let address = caller.address;
                    tracing::error!(%address, "another machine has a copied disk of this host: run berth leave there, and then berth join");
                }
                document(&is_other)
            }
            (MEMBER, Some(_)) if self.is_known(caller).await? => {
                self.upstreams.announced.send_replace(Some(read(request).await?));
                document(&())
            }
            (AUTHORITY_KEY, Some(_)) if self.is_known(caller).await? => {
                let text = self.identity.folder.read(AUTHORITY_KEY_FILE)?;
                document(&Granted { text })
            }
            _ => Err(not_a_host()),
        }
    }

    /// Only hosts with a member have its key.
    fn authority(&self) -> Result<Pair, ClusterError> {
        let folder = &self.identity.folder;
        let key = folder.read(AUTHORITY_KEY_FILE).map_err(|_| {
            ClusterError::unavailable(format!(
                "{} takes no hosts in: berth up names those that do",
                self.identity.name()
            ))
        })?;
        Ok(Pair {
            certificate: folder.read(AUTHORITY)?,
            key,
        })
    }
}

/// Both directions, each to its end. A caller that has closed its half and then gone is noticed only by TCP's keepalive.
async fn pipe(
    caller: &mut TlsStream<TcpStream>,
    mut behind: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let socket = std::net::TcpStream::from(caller.get_ref().0.as_fd().try_clone_to_owned()?);
    let reset = async {
        loop {
            sleep(RESET_POLL_INTERVAL).await;
            if let Some(error) = socket.take_error()? {
                return Err(error);
            }
        }
    };
    tokio::select! {
        copied = copy_bidirectional(caller, &mut behind) => copied.map(drop),
        reset = reset => reset,
    }
}

async fn read<T: DeserializeOwned>(request: Request<Incoming>) -> Result<T, ClusterError> {
    let body = Limited::new(request.into_body(), MAX_REQUEST_BYTES)
        .collect()
        .await;
    let body = body
        .map_err(|error| ClusterError::bad_request(error.to_string()))?
        .to_bytes();
    serde_json::from_slice(&body)
        .map_err(|error| ClusterError::bad_request(format!("the request cannot be read: {error}")))
}

fn document(document: &impl Serialize) -> Result<Vec<u8>, ClusterError> {
    serde_json::to_vec(document).map_err(|error| ClusterError::internal("writing a response", &error))
}
