//! Host-to-host transport: TLS 1.3 with certificates from the cluster CA. ALPN selects the service.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_futures::slack;
use berth_tls::{CaClientVerifier, CaServerVerifier, Pem, TlsIdentity, TrustedCas, public_key, validity_period};
use berth_wire::ids::HostId;
use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{AlertDescription, CertificateError, ClientConfig, DistinguishedName, Error, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::turns::Turns;
use crate::error::ClusterError;
use crate::identity::ca::TLS_SERVER_NAME;
use crate::identity::local_host::{CA_CERT_FILE, ClusterDir, HOST_PEM_FILE};
use crate::state::MAX_HOSTS_OF_SMALL_CLUSTER;

/// Timeout for the TCP connect plus TLS handshake. A live host needs only milliseconds.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Number of resumable TLS sessions cached per host.
const SESSION_CACHE_SIZE: usize = 8;

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The services that a host offers to other hosts on its cluster port, selected by ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerService {
    /// Membership requests, such as joining the cluster and renewing certificates.
    Joining,
    /// The host's Docker Engine API.
    Engine,
    /// The store's etcd client API, for an anonymous client.
    Store,
    /// The same after a frame that identifies the client.
    IdentifiedStore,
    /// Receives the volumes of a move.
    Volume,
    /// [`Self::Engine`] for the download of one image, which gets 429 while others download it.
    Image,
    /// Connects to a server outside the cluster, or asks DNS.
    Outbound,
}

impl PeerService {
    const ALL: [PeerService; 7] = [
        PeerService::Joining,
        PeerService::Image,
        PeerService::Engine,
        PeerService::IdentifiedStore,
        PeerService::Store,
        PeerService::Volume,
        PeerService::Outbound,
    ];

    fn protocol(self) -> &'static [u8] {
        match self {
            PeerService::Joining => b"berth-join/1",
            PeerService::Engine => b"berth-engine/1",
            PeerService::Store => b"berth-store/1",
            PeerService::IdentifiedStore => b"berth-store/2",
            PeerService::Volume => b"berth-volume/1",
            PeerService::Image => b"berth-image/1",
            PeerService::Outbound => b"berth-outbound/1",
        }
    }

    /// Maps a negotiated ALPN protocol to its service.
    pub(crate) fn from_alpn(protocol: Option<&[u8]>) -> Option<PeerService> {
        Self::ALL
            .into_iter()
            .find(|purpose| Some(purpose.protocol()) == protocol)
    }
}

/// TLS configuration loaded from the host's certificate files.
struct TlsConfigs {
    server: Arc<ServerConfig>,
    client: ClientConfig,
    /// TLS session caches by peer address.
    tickets: Mutex<HashMap<String, Resumption>>,
}

/// Opens and accepts TLS connections between cluster hosts.
#[derive(Clone)]
pub(crate) struct PeerTransport {
    dir: ClusterDir,
    current: Arc<Mutex<Arc<TlsConfigs>>>,
    turns: Arc<Turns>,
    is_background: bool,
}

impl std::fmt::Debug for PeerTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PeerTransport").field(&self.dir).finish()
    }
}

fn certificate_error(error: &(dyn std::error::Error + 'static)) -> ClusterError {
    ClusterError::internal("using the cluster's certificates", error)
}

impl PeerTransport {
    pub(crate) fn open(dir: ClusterDir) -> Result<Self, ClusterError> {
        let turns = Turns::new();
        turns.note_hosts(dir.read_host_count());

        Ok(Self {
            current: Arc::new(Mutex::new(Arc::new(load_configs(&dir)?))),
            dir,
            turns: Arc::new(turns),
            is_background: false,
        })
    }

    /// The same transport for calls that no command and no lease waits for. They take [`Turns`].
    pub(crate) fn background(&self) -> Arc<Self> {
        Arc::new(Self {
            is_background: true,
            ..self.clone()
        })
    }

    /// Tells the transport of a cluster of at least this size, which bounds its pauses.
    pub(crate) fn note_hosts(&self, count: usize) {
        self.turns.note_hosts(count);
    }

    /// Sets the cluster's size from a loaded view, so that a cluster that has shrunk counts as small again.
    pub(crate) fn set_hosts(&self, count: usize) {
        self.turns.set_hosts(count);
    }

    /// Whether this is a background transport in a large cluster, whose callers must not read the whole state.
    pub(crate) fn must_be_frugal(&self) -> bool {
        self.is_background && self.is_large()
    }

    /// Whether the cluster has enough hosts to overload a member with their retries.
    pub(crate) fn is_large(&self) -> bool {
        self.hosts() > MAX_HOSTS_OF_SMALL_CLUSTER
    }

    /// The cluster's size, as far as it is known.
    pub(crate) fn hosts(&self) -> u32 {
        self.turns.hosts()
    }

    /// Reloads the certificate files for new connections.
    pub(crate) fn reload(&self) -> Result<(), ClusterError> {
        let current = Arc::new(load_configs(&self.dir)?);
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = current;
        Ok(())
    }

    fn current_tls_configs(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// A TLS acceptor for incoming peer connections.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current_tls_configs().server))
    }

    /// Connects to a service of the host at `HOST:PORT`.
    pub(crate) async fn dial(&self, endpoint: &str, purpose: PeerService) -> io::Result<TlsStream<TcpStream>> {
        let current = self.current_tls_configs();
        let mut config = current.client.clone();
        // All hosts share one TLS server name, so in a single cache their session tickets would overwrite each other.
        config.resumption = {
            let mut tickets = current.tickets.lock().unwrap_or_else(PoisonError::into_inner);
            tickets
                .entry(endpoint.to_owned())
                .or_insert_with(|| Resumption::in_memory_sessions(SESSION_CACHE_SIZE))
                .clone()
        };
        config.alpn_protocols = vec![purpose.protocol().to_vec()];

        let waiting = match purpose {
            PeerService::IdentifiedStore if self.is_large() => Waiting::Patient,
            // A probe must not wait longer, or it would not find a frozen member in time.
            PeerService::Store if self.is_large() => Waiting::Measured,
            PeerService::IdentifiedStore
            | PeerService::Store
            | PeerService::Joining
            | PeerService::Engine
            | PeerService::Volume
            | PeerService::Image
            | PeerService::Outbound => Waiting::Fixed,
        };
        self.connect(endpoint, config, waiting).await
    }

    /// Connects to a host to renew a certificate. `authority` may have expired, so any CA certificate with
    /// the same key is trusted.
    pub(crate) async fn dial_for_renewal(
        &self,
        endpoint: &str,
        authority: &CertificateDer<'_>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let key = public_key(authority).ok_or(io::ErrorKind::InvalidData)?;
        self.dial_pinned(endpoint, CaPin::Key(key)).await
    }

    /// Connects to a host to read its clock. Either clock may be wrong, so the times of its certificate are ignored.
    pub(crate) async fn dial_for_clock(&self, endpoint: &str) -> io::Result<TlsStream<TcpStream>> {
        let authority = CertificateDer::from_pem_file(self.dir.path(CA_CERT_FILE)).map_err(io::Error::other)?;
        let key = public_key(&authority).ok_or(io::ErrorKind::InvalidData)?;
        self.dial_pinned(endpoint, CaPin::KeyAtAnyTime(key)).await
    }

    async fn dial_pinned(&self, endpoint: &str, pin: CaPin) -> io::Result<TlsStream<TcpStream>> {
        let mut config = self.current_tls_configs().client.clone();
        let pinned = PinnedCaVerifier {
            pin,
            provider: Arc::clone(config.crypto_provider()),
        };
        config.dangerous().set_certificate_verifier(Arc::new(pinned));
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![PeerService::Joining.protocol().to_vec()];
        self.connect(endpoint, config, Waiting::Fixed).await
    }

    async fn connect(
        &self,
        endpoint: &str,
        config: ClientConfig,
        waiting: Waiting,
    ) -> io::Result<TlsStream<TcpStream>> {
        let is_accepted = AtomicBool::new(false);
        let handshake = berth_futures::boxed(connect(endpoint, config, waiting, &is_accepted));
        if self.is_background {
            self.turns.take(&is_accepted, handshake).await
        } else {
            handshake.await
        }
    }
}

/// How a handshake takes part in the [`slack`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waiting {
    Fixed,
    /// Its duration sets the slack.
    Measured,
    /// It also gets the slack.
    Patient,
}

/// Sets `is_accepted` once it has a TCP connection.
async fn connect(
    endpoint: &str,
    config: ClientConfig,
    waiting: Waiting,
    is_accepted: &AtomicBool,
) -> io::Result<TlsStream<TcpStream>> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("{endpoint} did not respond in time"));
    let stream = timeout_at(deadline, TcpStream::connect(endpoint))
        .await
        .map_err(timed_out)??;
    is_accepted.store(true, Ordering::Relaxed);
    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;

    let name = ServerName::try_from(TLS_SERVER_NAME).map_err(io::Error::other)?;
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, stream);
    let started = Instant::now();
    let result = match waiting {
        Waiting::Patient => slack::patient_timeout_at(deadline, handshake).await,
        Waiting::Measured | Waiting::Fixed => timeout_at(deadline, handshake).await,
    };
    // One that times out may have met a frozen member, from which the gateway must get away promptly.
    if waiting != Waiting::Fixed && result.is_ok() {
        slack::note_handshake(started.elapsed());
    }
    result.map_err(timed_out)?
}

/// Enables TCP keepalive to detect dead peers, since streams may be idle for long.
pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    set_keepalive(stream, 10, 5, 3)
}

/// Enables TCP keepalive that detects a dead peer within 5 s, so that an idle connection to a lost host fails
/// before the lease expires.
pub(crate) fn enable_fast_keepalive(stream: &TcpStream) -> io::Result<()> {
    set_keepalive(stream, 3, 1, 2)
}

fn set_keepalive(stream: &TcpStream, idle_secs: u64, interval_secs: u64, probes: u32) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(idle_secs))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(interval_secs))?;
    sockopt::set_tcp_keepcnt(stream, probes)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Builds both sides of the mutual TLS between hosts from the files in `dir`. Each trusts only the cluster's CAs.
fn load_configs(dir: &ClusterDir) -> Result<TlsConfigs, ClusterError> {
    let provider = Arc::new(berth_tls::provider());
    let pem = |file| Pem::read(&dir.path(file)).map_err(|error| certificate_error(&error));

    let roots = pem(CA_CERT_FILE)?
        .certificates()
        .map_err(|error| certificate_error(&error))?;
    let roots = TrustedCas::new(roots, Arc::clone(&provider)).map_err(|error| certificate_error(&error))?;
    let roots = Arc::new(roots);
    // One file holds both the certificate and its key.
    let identity =
        TlsIdentity::new(&pem(HOST_PEM_FILE)?, &pem(HOST_PEM_FILE)?, &provider).map_err(|error| match error {
            berth_tls::TlsIdentityError::Cert(error) | berth_tls::TlsIdentityError::Key(error) => {
                certificate_error(&error)
            }
        })?;

    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| certificate_error(&error))?
        .with_client_cert_verifier(Arc::new(PeerClientVerifier(CaClientVerifier::new(Arc::clone(&roots)))))
        .with_cert_resolver(identity.resolver());
    server.alpn_protocols = PeerService::ALL.map(|purpose| purpose.protocol().to_vec()).to_vec();

    // rustls calls any custom verifier `dangerous`. This one still verifies servers, against the cluster's CAs.
    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| certificate_error(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(CaServerVerifier::new(roots)))
        .with_client_cert_resolver(identity.resolver());

    Ok(TlsConfigs {
        server: Arc::new(server),
        client,
        tickets: Mutex::default(),
    })
}

/// Connects for a join, trusting only the CA with this fingerprint. Validity times are ignored, so that the
/// peer can report a wrong local clock.
pub(crate) async fn connect_pinned(endpoint: &str, fingerprint: [u8; 32]) -> io::Result<TlsStream<TcpStream>> {
    connect_pinned_with(endpoint, fingerprint, PeerService::Joining.protocol()).await
}

/// Whether a host with the CA of this fingerprint listens at `endpoint`, and does not offer the ALPN `protocol`.
pub(crate) async fn lacks_protocol(endpoint: &str, fingerprint: [u8; 32], protocol: &[u8]) -> bool {
    let Err(error) = connect_pinned_with(endpoint, fingerprint, protocol).await else {
        return false;
    };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    let is_declined = matches!(
        cause,
        Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol))
    );

    // The alert comes before any certificate, so another server at that address could have sent it.
    is_declined && connect_pinned(endpoint, fingerprint).await.is_ok()
}

async fn connect_pinned_with(
    endpoint: &str,
    fingerprint: [u8; 32],
    protocol: &[u8],
) -> io::Result<TlsStream<TcpStream>> {
    let provider = Arc::new(berth_tls::provider());
    let pinned = PinnedCaVerifier {
        pin: CaPin::Fingerprint(fingerprint),
        provider: Arc::clone(&provider),
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pinned))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    connect(endpoint, config, Waiting::Fixed, &AtomicBool::default()).await
}

/// The SHA-256 fingerprint of the active CA certificate.
pub(crate) fn fingerprint(dir: &ClusterDir) -> Result<[u8; 32], ClusterError> {
    let pem = Pem::read(&dir.path(CA_CERT_FILE)).map_err(|error| certificate_error(&error))?;
    let certificates = pem.certificates().map_err(|error| certificate_error(&error))?;
    let first = certificates.first().map(|first| Sha256::digest(first).into());
    first.ok_or_else(|| ClusterError::unavailable("the cluster has no CA certificate"))
}

/// Whether the peer's certificate belongs to host `id`. Another host may have taken over the address.
pub(crate) fn peer_has_host_id(stream: &TlsStream<TcpStream>, id: &HostId) -> bool {
    peer_host_id(stream).as_ref() == Some(id)
}

/// The host that the peer's certificate names.
pub(crate) fn peer_host_id(stream: &TlsStream<TcpStream>) -> Option<HostId> {
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    Some(HostId::new(&berth_tls::common_name(certificate)?))
}

/// Whether a connection failed because the peer's certificate is not signed by a trusted CA.
pub(crate) fn is_unknown_ca(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature
        ))
    )
}

/// A certificate's remaining lifetime, or `None` if it is not currently valid.
pub(crate) fn remaining_validity(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    let valid = validity_period(certificate)?;
    let rest = Duration::from_secs(valid.end).checked_sub(now);
    rest.filter(|_| valid.start <= now.as_secs())
}

/// Client certificate verifier that also accepts no certificate (a joining host) or an expired one. The peer
/// server lets such clients only request a new certificate.
#[derive(Debug)]
struct PeerClientVerifier(CaClientVerifier);

impl ClientCertVerifier for PeerClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0
            .verify_client_cert(cert, intermediates, time_within_validity(cert)?)
    }

    berth_tls::delegate_signature_checks!(self => self.0);
}

/// Returns the certificate's `notBefore` time, for verifying it independently of the local clock.
fn time_within_validity(cert: &CertificateDer<'_>) -> Result<UnixTime, Error> {
    let valid = validity_period(cert).ok_or(CertificateError::BadEncoding)?;
    Ok(UnixTime::since_unix_epoch(Duration::from_secs(valid.start)))
}

/// How a pinned CA is identified.
#[derive(Debug)]
enum CaPin {
    /// SHA-256 of the CA certificate.
    Fingerprint([u8; 32]),
    /// The trusted CA is identified by its public key.
    Key(Vec<u8>),
    /// The same, and the server's certificate need not be valid by the local clock.
    KeyAtAnyTime(Vec<u8>),
}

/// Verifies a server against a pinned CA whose certificate the server includes in its chain.
#[derive(Debug)]
struct PinnedCaVerifier {
    pin: CaPin,
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl PinnedCaVerifier {
    fn verifier_for_roots(&self, roots: Vec<CertificateDer<'static>>) -> CaServerVerifier {
        CaServerVerifier::new(Arc::new(TrustedCas::from_parsable(roots, Arc::clone(&self.provider))))
    }
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut chain = intermediates.iter();
        let (roots, time) = match &self.pin {
            // For a join, the local clock may be wrong.
            CaPin::Fingerprint(sum) => (
                chain.find(|ca| <[u8; 32]>::from(Sha256::digest(ca)) == *sum),
                time_within_validity(cert)?,
            ),
            CaPin::Key(key) => (chain.find(|ca| public_key(ca).as_ref() == Some(key)), now),
            CaPin::KeyAtAnyTime(key) => (
                chain.find(|ca| public_key(ca).as_ref() == Some(key)),
                time_within_validity(cert)?,
            ),
        };
        let roots = roots.ok_or(CertificateError::UnknownIssuer)?.clone().into_owned();
        self.verifier_for_roots(vec![roots])
            .verify_server_cert(cert, &[], name, ocsp, time)
    }

    berth_tls::delegate_signature_checks!(self => self.verifier_for_roots(Vec::new()));
}
