//! The TLS server for other hosts. Every request except a join requires a cluster certificate.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_access::StoreConnector;
use berth_tls::{PendingAuth, UnauthenticatedConnections};
use berth_wire::access::{self, ClientInfo};
use berth_wire::cluster::HOSTS_KEY;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::Fragment as _;
use bytes::Bytes;
use http::header::ACCEPT;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

use crate::agent::{AgentState, volumes};
use crate::error::ClusterError;
use crate::identity::Identity;
use crate::identity::ca::CaKeyPair;
use crate::identity::local_host::CA_KEY_FILE as AUTHORITY_KEY_FILE;
use crate::membership::clock::{CLOCK_PATH, ClockReport};
use crate::membership::join::{
    self, ANNOUNCE_MEMBER_PATH, CA_KEY_PATH, CLONE_CHECK_PATH, JOIN_PATH, MEMBERSHIP_PATH, PemResponse, RENEW_PATH,
    ROTATE_PATH,
};
use crate::membership::quorum::{Intent, Peer, Purpose, QUORUM_PATH, StoreReport, saved_epoch};
use crate::membership::rotation::Rotation;
use crate::network::peer_endpoints::WITHDRAWN_PATH;
use crate::remedies;
use crate::secrets::{KeyRing, SECRET_KEYS_PATH};
use crate::state::ClusterStore;
use crate::state::recovery::Epoch;
use crate::transport::client_frame;
use crate::transport::first_request::{FirstRequest, reject};
use crate::transport::forwarded_head::read_admitted;
use crate::transport::http::JSON_MEDIA_TYPE;
use crate::transport::outbound;
use crate::transport::relay::Upstreams;
use crate::transport::tls::PeerTransport;
use crate::transport::tls::{Duplex, PeerService, enable_keepalive, remaining_validity};

/// Maximum peer connections to the engine, and separately to the store; further ones wait. Each container
/// stream to a client on another host uses one.
const MAX_CONNECTIONS: usize = 4_096;
/// Maximum unauthenticated connections. One IP address may use at most half.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 1_024;
/// How long store responses are still forwarded to a host after its removal from the cluster.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a join or certificate request.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after a failed `accept`.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often an idle connection is checked for a reset.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Size limits for the headers and body of a join request.
const MAX_HEADER_BYTES: usize = 8 << 10;
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Serves the cluster port.
#[derive(Debug)]
pub(crate) struct PeerServer {
    pub(crate) agent: Arc<AgentState>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) store: Arc<ClusterStore>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) upstreams: Arc<Upstreams>,
    pub(crate) rotation: Arc<Rotation>,
    /// Path of the local engine's Docker API socket.
    pub(crate) engine: PathBuf,
    /// Whether this host runs a member, to which `connector` then leads.
    pub(crate) is_member: watch::Receiver<bool>,
    pub(crate) connector: Arc<dyn StoreConnector>,
}

/// The remote end of a peer connection.
struct RemotePeer {
    address: IpAddr,
    /// `None` without a client certificate, as for a host that is joining.
    certificate: Option<PeerCertificate>,
}

/// The host that a client certificate names. The cluster's CA has signed it in either case.
enum PeerCertificate {
    Valid(HostId),
    /// The certificate has expired, or is not valid yet.
    Expired(HostId),
}

/// Limits the connections that are open at once, by what they lead to.
struct ConnectionLimits {
    engine: Semaphore,
    store: Semaphore,
}

impl PeerServer {
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let limits = Arc::new(ConnectionLimits {
            engine: Semaphore::new(MAX_CONNECTIONS),
            store: Semaphore::new(MAX_CONNECTIONS),
        });
        let mut unidentified =
            UnauthenticatedConnections::new(MAX_UNAUTHENTICATED_CONNECTIONS / 2, MAX_UNAUTHENTICATED_CONNECTIONS);

        loop {
            match listener.accept().await {
                Ok((stream, caller)) => {
                    let server = Arc::clone(&self);
                    let limits = Arc::clone(&limits);
                    let probation = unidentified.admit(caller.ip());
                    berth_futures::spawn(async move {
                        if let Err(error) = server.serve_connection(stream, probation, &limits).await {
                            tracing::debug!(%caller, %error, "peer connection failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer connection");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn handshake(&self, stream: TcpStream) -> io::Result<(TlsStream<TcpStream>, RemotePeer)> {
        stream.set_nodelay(true)?;
        enable_keepalive(&stream)?;
        let handshake = async {
            // Under overload, many callers have timed out before their turn. A handshake for them would be wasted.
            if stream.ready(Interest::READABLE).await?.is_read_closed() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.transport.acceptor().accept(stream).await
        };
        let stream = timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;

        let (socket, session) = stream.get_ref();
        let certificate = session.peer_certificates().and_then(|certificate| certificate.first());
        let caller = RemotePeer {
            address: socket.peer_addr()?.ip().to_canonical(),
            certificate: certificate.and_then(|certificate| {
                let host = HostId::new(&berth_tls::common_name(certificate)?);
                Some(match remaining_validity(certificate) {
                    Some(_) => PeerCertificate::Valid(host),
                    None => PeerCertificate::Expired(host),
                })
            }),
        };
        Ok((stream, caller))
    }

    /// Serves one connection with the service that ALPN has selected, until it closes or a CA rotation revokes its
    /// credentials. `pending_auth` counts it as unauthenticated until it has shown a valid host certificate.
    async fn serve_connection(
        &self,
        stream: TcpStream,
        pending_auth: PendingAuth,
        limits: &ConnectionLimits,
    ) -> io::Result<()> {
        let mut revoked = self.rotation.revoked.subscribe();

        // Membership requests, such as a join, need no certificate. They are served right here, while the connection
        // still counts as unauthenticated, and `None` says that nothing is left to forward.
        let identifying = async {
            let (stream, caller) = self.handshake(stream).await?;
            let service = PeerService::from_alpn(stream.get_ref().1.alpn_protocol());
            match (service, &caller.certificate) {
                (Some(PeerService::Joining), _) => {
                    timeout(JOIN_REQUEST_TIMEOUT, self.serve_requests(stream, &caller, &revoked)).await??;
                    Ok(None)
                }
                (Some(service), Some(PeerCertificate::Valid(host))) => Ok(Some((stream, service, host.clone()))),
                _ => Err(unknown_host_io_error()),
            }
        };
        let identified = pending_auth.run(identifying).await.ok_or(io::ErrorKind::TimedOut)??;
        let Some((mut stream, service, host)) = identified else {
            return Ok(());
        };

        let forwarding = async {
            if service == PeerService::Engine {
                let _permit = timeout(HANDSHAKE_TIMEOUT, limits.engine.acquire()).await?;
                self.require_host(&host).await.map_err(io::Error::other)?;
                let head = Box::pin(read_admitted(&mut stream)).await?;
                self.forward_to_engine(&mut stream, &host, &head).await
            } else if service == PeerService::Image {
                let _permit = timeout(HANDSHAKE_TIMEOUT, limits.engine.acquire()).await?;
                self.send_image(&mut stream, &host).await
            } else if service == PeerService::Volume {
                let _permit = timeout(HANDSHAKE_TIMEOUT, limits.engine.acquire()).await?;
                self.receive_volumes(Box::new(stream), &host).await
            } else if service == PeerService::Outbound {
                let _permit = timeout(HANDSHAKE_TIMEOUT, limits.engine.acquire()).await?;
                self.require_host(&host).await.map_err(io::Error::other)?;
                Box::pin(outbound::serve(&mut stream)).await
            } else {
                let client = read_client(&mut stream, service).await?;
                let (_permit, request) = self
                    .limit_store_connections(&mut stream, &client, &limits.store)
                    .await?;
                self.forward_to_store(&mut stream, &host, client, request).await
            }
        };
        tokio::select! {
            forwarded = forwarding => forwarded,
            _ = revoked.changed() => Err(unknown_host_io_error()),
        }
    }

    /// Rejects removed hosts. After startup this needs a quorum read, since hosts may have been removed in
    /// the meantime.
    async fn require_host(&self, host: &HostId) -> Result<(), ClusterError> {
        if self.store.has_host(host).await? {
            Ok(())
        } else {
            Err(unknown_host_error())
        }
    }

    /// For requests that must work without quorum: until the state is loaded, a valid certificate is enough.
    async fn may_be_host(&self, host: &HostId) -> Result<bool, ClusterError> {
        Ok(!self.store.snapshot().is_synced || self.store.has_host(host).await?)
    }

    /// `first` is what has already been read from the caller.
    async fn forward_to_engine(
        &self,
        caller: &mut TlsStream<TcpStream>,
        host: &HostId,
        first: &[u8],
    ) -> io::Result<()> {
        self.require_host(host).await.map_err(io::Error::other)?;
        let mut engine = UnixStream::connect(&self.engine).await?;
        engine.write_all(first).await?;
        tokio::select! {
            biased;
            () = self.store.wait_for_removal(host) => Err(unknown_host_io_error()),
            piped = proxy_until_closed(caller, engine) => piped,
        }
    }

    async fn send_image(&self, caller: &mut TlsStream<TcpStream>, host: &HostId) -> io::Result<()> {
        self.require_host(host).await.map_err(io::Error::other)?;
        let request = FirstRequest::read(caller).await?;
        // The request line names the image by its ID.
        let image = request.lines().next().unwrap_or_default();
        let Some(_upload) = self.agent.fetching.uploads.admit(image).await else {
            return reject(
                caller,
                StatusCode::TOO_MANY_REQUESTS,
                "other hosts are fetching the image\n",
            )
            .await;
        };
        berth_volumes::pause::wait_at("sending-image").await;
        self.forward_to_engine(caller, host, &request.bytes).await
    }

    async fn receive_volumes(&self, caller: Box<dyn Duplex>, host: &HostId) -> io::Result<()> {
        self.require_host(host).await.map_err(io::Error::other)?;
        tokio::select! {
            biased;
            () = self.store.wait_for_removal(host) => Err(unknown_host_io_error()),
            // Boxed, so that the many other connections do not pay for the size of this future.
            received = Box::pin(volumes::receive(&self.agent, caller, host)) => received,
        }
    }

    /// Enforces the limit on proxied store connections. Requests from Berth itself are exempt, so that
    /// applications cannot block a host's lease renewal. Returns the connection's first request if it had to
    /// be read to decide this.
    async fn limit_store_connections<'a>(
        &self,
        caller: &mut TlsStream<TcpStream>,
        client: &ClientInfo,
        limit: &'a Semaphore,
    ) -> io::Result<(Option<SemaphorePermit<'a>>, Option<FirstRequest>)> {
        if client.identity == access::Identity::Host {
            return Ok((None, None));
        }
        if let Ok(permit) = limit.try_acquire() {
            return Ok((Some(permit), None));
        }

        // Without a client frame, as in a health probe, only the shared secret marks a request of Berth itself.
        let request = FirstRequest::read(caller).await?;
        let shown = Sha256::digest(request.header(HOSTS_KEY));
        let secrets = self.identity.local_config().accepted_keys();
        let has_secret = secrets.iter().any(|secret| Sha256::digest(secret) == shown);
        if client.identity == access::Identity::Anonymous && has_secret {
            return Ok((None, Some(request)));
        }
        Ok((timeout(HANDSHAKE_TIMEOUT, limit.acquire()).await?.ok(), Some(request)))
    }

    /// Forwards a store connection from the gateway `host` (a host without a member) to this host's member, until
    /// either side closes or that host is removed. `client` describes the gateway's own client, and `request` is the
    /// first request, if it has been read already.
    async fn forward_to_store(
        &self,
        caller: &mut TlsStream<TcpStream>,
        host: &HostId,
        client: ClientInfo,
        request: Option<FirstRequest>,
    ) -> io::Result<()> {
        if !*self.is_member.borrow() {
            return Err(io::ErrorKind::NotConnected.into());
        }

        // The bytes that were read from the caller, and that the member must get first.
        let mut already_read = Vec::new();
        if !self.store.snapshot().is_synced {
            // A member that restarted without a quorum cannot confirm that the caller is still in the
            // cluster, but still serves it non-quorum reads.
            let request = match request {
                Some(request) => request,
                None => FirstRequest::read(caller).await?,
            };
            if let Some(read) = request.as_stale_read()
                && self.store.has_host_stale(host).await
            {
                let mut member = self.connector.connect(client).await?;
                member.write_all(&read).await?;
                copy(&mut member, caller).await?;
                return caller.shutdown().await;
            }

            self.store.wait_for_initial_sync().await;
            if !self.store.snapshot().is_synced {
                return reject(
                    caller,
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the member has reached no majority since it started\n",
                )
                .await;
            }
            already_read = request.bytes;
        } else if let Some(request) = request {
            already_read = request.bytes;
        }

        self.require_host(host).await.map_err(io::Error::other)?;
        let mut member = self.connector.connect(client).await?;
        // A `restore-quorum` must cancel the deploys before a gateway's scheduler can begin a step. Its restart of the
        // member closes the earlier connections, so this check comes after connecting.
        if Intent::read(&self.identity.dir).is_some_and(|intent| intent.is_decided()) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        member.write_all(&already_read).await?;
        tokio::select! {
            biased;
            () = self.store.wait_for_removal(host) => {}
            piped = proxy_until_closed(caller, &mut member) => return piped,
        }

        // Keep forwarding briefly, so that a leaving host gets the response to the write that removed it.
        timeout(REMOVAL_GRACE_PERIOD, copy(&mut member, caller))
            .await?
            .map(drop)
    }

    /// Serves one membership request over HTTP, and then closes the connection. `revoked` changes when a CA rotation
    /// revokes the credentials with which the connection was opened.
    async fn serve_requests(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        caller: &RemotePeer,
        revoked: &watch::Receiver<()>,
    ) -> io::Result<()> {
        let service = service_fn(|request: Request<Incoming>| async {
            let is_rotation = request.uri().path() == ROTATE_PATH;
            let accepts_json = request
                .headers()
                .get(ACCEPT)
                .is_some_and(|accepted| accepted == JSON_MEDIA_TYPE);
            let mut result = self.respond(request, caller).await;

            // Reject the request if the connection's credentials have been revoked since it was opened, so
            // that it cannot obtain new credentials. The last step of a rotation revokes its own connection.
            let is_revoked = revoked.has_changed().unwrap_or(true);
            if result.is_ok() && is_revoked && !is_rotation {
                result = Err(unknown_host_error());
            }

            let (status, body) = match result {
                Ok(body) => (StatusCode::OK, body),
                Err(error) if accepts_json => (error.status(), encode_json(&error.to_message()).unwrap_or_default()),
                // Any other caller shows the whole body of an error as its text.
                Err(error) => (error.status(), error.to_string().into_bytes()),
            };
            let mut response = Response::new(Full::new(Bytes::from(body)));
            *response.status_mut() = status;
            Ok::<_, Infallible>(response)
        });

        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(MAX_HEADER_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        connection.await.map_err(io::Error::other)
    }

    /// Routes a membership request, and returns the JSON body of its response. Each route states the certificate that
    /// it needs. Without that, and for an unknown path, the response is 403.
    async fn respond(&self, request: Request<Incoming>, caller: &RemotePeer) -> Result<Vec<u8>, ClusterError> {
        use PeerCertificate::{Expired, Valid};

        let path = request.uri().path().to_owned();
        match (path.as_str(), &caller.certificate) {
            // The token's secret authorizes a join.
            (JOIN_PATH, _) => {
                let applicant = read_json(request).await?;
                let host = join::AdmittingHost {
                    id: &self.identity.id,
                    name: &self.identity.name(),
                    key: &self.identity.local_config().key,
                    ca: self.ca_key_pair()?,
                    store: &self.store,
                    view: self.store.view.borrow().clone(),
                };
                encode_json(&join::admit(host, applicant).await?)
            }
            // Renewal accepts an expired certificate: the host may have been offline past its expiry.
            (RENEW_PATH, Some(Valid(host) | Expired(host))) if self.store.has_host(host).await? => {
                let renewal: join::RenewalRequest = read_json(request).await?;
                let text = self.ca_key_pair()?.sign(host, &renewal.public_key)?;
                encode_json(&PemResponse { text })
            }
            // The caller has this host's identity, and sends the lease value that identifies its process. Another
            // value means a clone. The same value means that NAT has routed this host's own call back here.
            (CLONE_CHECK_PATH, Some(Valid(host) | Expired(host))) if *host == self.identity.id => {
                let is_other_machine = read_json::<String>(request).await? != self.identity.lease;
                if is_other_machine {
                    let address = caller.address;
                    tracing::error!(%address,
                        "another machine has a copied disk of this host. Run there: {}",
                        remedies::leave_and_join_on_copy().text());
                }
                encode_json(&is_other_machine)
            }
            // Accept a member's address announcement even before the cluster state is loaded, because this
            // host may need that address to reach the store at all.
            (ANNOUNCE_MEMBER_PATH, Some(Valid(host))) if self.may_be_host(host).await? => {
                self.accept_announcement(host, read_json(request).await?).await;
                encode_json(&())
            }
            // Any certificate will do: a host that was removed or off for long must also learn that the quorum was
            // restored without it.
            (QUORUM_PATH, Some(_)) => {
                let purpose = read_json(request).await?;
                let control = &*self.rotation.store_control;
                encode_json(&StoreReport::collect(&self.identity, &self.store, control, purpose).await)
            }
            // A wrong clock on either side makes the certificate seem expired.
            (CLOCK_PATH, Some(_)) => {
                read_json::<()>(request).await?;
                encode_json(&ClockReport::of_this_host())
            }
            // The addresses of this host's tasks that do not run or are unhealthy.
            (WITHDRAWN_PATH, Some(Valid(host))) if self.may_be_host(host).await? => {
                read_json::<()>(request).await?;
                encode_json(&self.agent.tasks.endpoints.withdrawn())
            }
            (ROTATE_PATH, Some(Valid(host))) if self.store.has_host(host).await? => {
                let step = read_json(request).await?;
                let rotation = Arc::clone(&self.rotation);
                // Run the CA rotation step in its own task, so that a client disconnect does not cancel it.
                let applied = berth_futures::spawn(async move { rotation.apply(&step).await }).await;
                encode_json(&applied.map_err(|error| ClusterError::internal("rotating the CA", &error))??)
            }
            (MEMBERSHIP_PATH, Some(Valid(host) | Expired(host))) => encode_json(&self.store.has_host(host).await?),
            (CA_KEY_PATH, Some(Valid(host))) if self.store.has_host(host).await? => {
                let text = self.identity.dir.read(AUTHORITY_KEY_FILE)?;
                encode_json(&PemResponse { text })
            }
            (join::SERVER_CERTIFICATE_PATH, Some(Valid(host))) if self.store.has_host(host).await? => {
                let text = self.ca_key_pair()?.sign_server(&read_json(request).await?)?;
                encode_json(&PemResponse { text })
            }
            (SECRET_KEYS_PATH, Some(Valid(host))) if self.store.has_host(host).await? => {
                encode_json(&KeyRing::read(&self.identity.dir)?)
            }
            _ => Err(unknown_host_error()),
        }
    }

    /// Notes a member's address, unless it may be a member of the store from before a restored quorum.
    async fn accept_announcement(&self, host: &HostId, endpoint: String) {
        let epoch = saved_epoch(&self.identity.dir);
        let view = self.store.snapshot();
        let is_member = view.epoch >= epoch && view.hosts.get(host).is_some_and(|host| host.is_member);
        if epoch != Epoch::default() && !is_member {
            let peer = Peer {
                id: Some(host.clone()),
                endpoint: endpoint.clone(),
            };
            let report = Box::pin(peer.ask(Arc::clone(&self.transport), Purpose::Follow)).await;
            let theirs = report.and_then(|report| report.ok()?.confirmed);
            let is_current = theirs.is_some_and(|theirs| theirs.epoch >= epoch);
            if !is_current {
                return;
            }
        }
        self.upstreams.announced.send_replace(Some((host.clone(), endpoint)));
    }

    /// The CA key pair, which only store members have.
    fn ca_key_pair(&self) -> Result<CaKeyPair, ClusterError> {
        self.identity.dir.ca_key_pair().ok_or_else(|| {
            ClusterError::unavailable(message!(
                "{} cannot admit hosts. Get a token with those that can: {}",
                self.identity.name(),
                remedies::get_token_remotely()
            ))
        })
    }
}

/// The client of a gateway's connection. One within the gateway gets the gateway's address.
async fn read_client(stream: &mut TlsStream<TcpStream>, service: PeerService) -> io::Result<ClientInfo> {
    let mut client = ClientInfo::default();
    if service == PeerService::IdentifiedStore {
        client = timeout(HANDSHAKE_TIMEOUT, client_frame::read(stream)).await??;
    }
    let gateway = stream.get_ref().0.peer_addr()?.ip().to_canonical();
    client.address = client
        .address
        .filter(|address| !address.is_loopback())
        .or(Some(gateway));
    Ok(client)
}

fn unknown_host_error() -> ClusterError {
    ClusterError::forbidden(message!(
        "this host does not belong to the cluster. Join again: {}",
        remedies::force_leave_and_join()
    ))
}

fn unknown_host_io_error() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "not a host of this cluster")
}

/// Copies in both directions until EOF. A peer that half-closes and then disappears is detected only by TCP keepalive.
async fn proxy_until_closed(
    caller: &mut TlsStream<TcpStream>,
    mut upstream: impl AsyncRead + AsyncWrite + Unpin,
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
        copied = copy_bidirectional(caller, &mut upstream) => copied.map(drop),
        reset = reset => reset,
    }
}

async fn read_json<T: DeserializeOwned>(request: Request<Incoming>) -> Result<T, ClusterError> {
    // Append to one buffer: `collect` would keep every chunk, at many times the size of a short one.
    let mut frames = Limited::new(request.into_body(), MAX_REQUEST_BYTES);
    let mut body = Vec::new();
    while let Some(frame) = frames.frame().await {
        let frame = frame.map_err(|error| ClusterError::bad_request(error.to_string()))?;
        body.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    serde_json::from_slice(&body).map_err(|error| ClusterError::bad_request(format!("invalid request body: {error}")))
}

fn encode_json(document: &impl Serialize) -> Result<Vec<u8>, ClusterError> {
    serde_json::to_vec(document).map_err(|error| ClusterError::internal("writing a response", &error))
}
