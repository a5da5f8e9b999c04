//! How hosts reach each other: TLS 1.3 with certificates of the cluster's authority. The protocol that the caller names (ALPN) says
//! which service is behind the port.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_tls::{Authorities, Clients, Pem, Servers, Shown, public_key, validity};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::error::ClusterError;
use crate::identity::authority::HOST;
use crate::identity::own_host::{AUTHORITY, Folder, IDENTITY};

/// Longest way to another host: a connection and a handshake. One that is there needs milliseconds.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Sessions with one host that can be resumed.
const TICKETS: usize = 8;

/// Both directions of a connection.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The services of the peer server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Joining and certificates.
    Joining,
    /// The engine's API.
    Engine,
    /// The keys API.
    Store,
}

impl Purpose {
    const ALL: [Purpose; 3] = [Purpose::Joining, Purpose::Engine, Purpose::Store];

    fn protocol(self) -> &'static [u8] {
        match self {
            Purpose::Joining => b"berth-join/1",
            Purpose::Engine => b"berth-engine/1",
            Purpose::Store => b"berth-store/1",
        }
    }

    /// What a caller has named.
    pub(crate) fn of(protocol: Option<&[u8]>) -> Option<Purpose> {
        Self::ALL
            .into_iter()
            .find(|purpose| Some(purpose.protocol()) == protocol)
    }
}

/// The files of a host, read.
struct Current {
    server: Arc<ServerConfig>,
    client: ClientConfig,
    /// What resumes a session, by the place of its host.
    tickets: Mutex<HashMap<String, Resumption>>,
}

/// The ways of a host that belongs to a cluster.
pub(crate) struct PeerTransport {
    folder: Folder,
    current: Mutex<Arc<Current>>,
}

impl std::fmt::Debug for PeerTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Ways").field(&self.folder).finish()
    }
}

fn unusable(error: &(dyn std::error::Error + 'static)) -> ClusterError {
    ClusterError::internal("using the cluster's certificates", error)
}

impl PeerTransport {
    pub(crate) fn open(folder: Folder) -> Result<Self, ClusterError> {
        Ok(Self {
            current: Mutex::new(Arc::new(read(&folder)?)),
            folder,
        })
    }

    /// Takes new files from now on.
    pub(crate) fn reload(&self) -> Result<(), ClusterError> {
        let current = Arc::new(read(&self.folder)?);
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = current;
        Ok(())
    }

    fn current(&self) -> Arc<Current> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes calls.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current().server))
    }

    /// Calls a host at `HOST:PORT`.
    pub(crate) async fn call(&self, endpoint: &str, purpose: Purpose) -> io::Result<TlsStream<TcpStream>> {
        let current = self.current();
        let mut config = current.client.clone();
        // All hosts are called by one name, under which each would replace the ticket of the one before.
        config.resumption = {
            let mut tickets = current.tickets.lock().unwrap_or_else(PoisonError::into_inner);
            tickets
                .entry(endpoint.to_owned())
                .or_insert_with(|| Resumption::in_memory_sessions(TICKETS))
                .clone()
        };
        config.alpn_protocols = vec![purpose.protocol().to_vec()];
        connect(endpoint, config).await
    }

    /// Calls a host for a new certificate. `authority` may have ended: any certificate with its key is as good.
    pub(crate) async fn call_to_renew(
        &self,
        endpoint: &str,
        authority: &CertificateDer<'_>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut config = self.current().client.clone();
        let pinned = Pinned {
            pin: Pin::Key(public_key(authority).ok_or(io::ErrorKind::InvalidData)?),
            provider: Arc::clone(config.crypto_provider()),
        };
        config.dangerous().set_certificate_verifier(Arc::new(pinned));
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![Purpose::Joining.protocol().to_vec()];
        connect(endpoint, config).await
    }
}

async fn connect(endpoint: &str, config: ClientConfig) -> io::Result<TlsStream<TcpStream>> {
    let connecting = async {
        let stream = TcpStream::connect(endpoint).await?;
        stream.set_nodelay(true)?;
        probe_silence(&stream)?;
        let name = ServerName::try_from(HOST).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    };
    let slow = || {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("{endpoint} did not answer in time"),
        )
    };
    timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| slow())?
}

/// Has the kernel end a connection whose other host is gone: a stream may be silent for long.
pub(crate) fn probe_silence(stream: &TcpStream) -> io::Result<()> {
    probe(stream, 10, 5, 3)
}

/// The same within 5 s, for a connection that rests for a later request: that of a lost host has to end before its lease does.
pub(crate) fn probe_closely(stream: &TcpStream) -> io::Result<()> {
    probe(stream, 3, 1, 2)
}

fn probe(stream: &TcpStream, after_seconds: u64, every_seconds: u64, times: u32) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(after_seconds))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(every_seconds))?;
    sockopt::set_tcp_keepcnt(stream, times)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

fn read(folder: &Folder) -> Result<Current, ClusterError> {
    let provider = Arc::new(berth_tls::provider());
    let pem = |file| Pem::read(&folder.path(file)).map_err(|error| unusable(&error));
    let known = pem(AUTHORITY)?.certificates().map_err(|error| unusable(&error))?;
    let known = Authorities::new(known, Arc::clone(&provider)).map_err(|error| unusable(&error))?;
    let known = Arc::new(known);
    let shown = Shown::new(&pem(IDENTITY)?, &pem(IDENTITY)?, &provider).map_err(|error| match error {
        berth_tls::ShownError::Cert(error) | berth_tls::ShownError::Key(error) => unusable(&error),
    })?;
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| unusable(&error))?
        .with_client_cert_verifier(Arc::new(Callers(Clients::new(Arc::clone(&known)))))
        .with_cert_resolver(shown.to_all());
    server.alpn_protocols = Purpose::ALL.map(|purpose| purpose.protocol().to_vec()).to_vec();
    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| unusable(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Servers::new(known)))
        .with_client_cert_resolver(shown.to_all());
    Ok(Current {
        server: Arc::new(server),
        client,
        tickets: Mutex::default(),
    })
}

/// Calls a host of a cluster that is known by the fingerprint of its authority only, to join it. No time is looked at: this clock may
/// be wrong, and the host says so.
pub(crate) async fn connect_pinned(
    endpoint: &str,
    fingerprint: [u8; 32],
) -> io::Result<TlsStream<TcpStream>> {
    let provider = Arc::new(berth_tls::provider());
    let pinned = Pinned {
        pin: Pin::Fingerprint(fingerprint),
        provider: Arc::clone(&provider),
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pinned))
        .with_no_client_auth();
    config.alpn_protocols = vec![Purpose::Joining.protocol().to_vec()];
    connect(endpoint, config).await
}

/// The SHA-256 of the first certificate of a PEM file.
pub(crate) fn fingerprint(folder: &Folder) -> Result<[u8; 32], ClusterError> {
    let pem = Pem::read(&folder.path(AUTHORITY)).map_err(|error| unusable(&error))?;
    let certificates = pem.certificates().map_err(|error| unusable(&error))?;
    let first = certificates.first().map(|first| Sha256::digest(first).into());
    first.ok_or_else(|| ClusterError::unavailable("the cluster has no authority"))
}

/// Whether the other end of a connection is this host. Another one may have taken its address.
pub(crate) fn is_host(stream: &TlsStream<TcpStream>, id: &str) -> bool {
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    certificate.and_then(berth_tls::common_name).as_deref() == Some(id)
}

/// Whether a call has failed because no trusted authority has signed the other host's certificate.
pub(crate) fn is_unknown_authority(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature
        ))
    )
}

/// Whether a certificate holds now; how long it still does.
pub(crate) fn holds_for(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    let valid = validity(certificate)?;
    let rest = Duration::from_secs(valid.end).checked_sub(now);
    rest.filter(|_| valid.start <= now.as_secs())
}

/// Verifies client certificates. A joining host has none, and one that was off for too long has an expired one. Those may ask for a new
/// certificate and nothing else, which the peer server enforces.
#[derive(Debug)]
struct Callers(Clients);

impl ClientCertVerifier for Callers {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(shown, between, within(shown)?)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, shown, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, shown, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// A time at which a certificate is valid.
fn within(shown: &CertificateDer<'_>) -> Result<UnixTime, Error> {
    let valid = validity(shown).ok_or(CertificateError::BadEncoding)?;
    Ok(UnixTime::since_unix_epoch(Duration::from_secs(valid.start)))
}

/// What is known of an authority.
#[derive(Debug)]
enum Pin {
    /// The SHA-256 of its certificate.
    Fingerprint([u8; 32]),
    /// Its public key.
    Key(Vec<u8>),
}

/// Looks at a host that shows the certificate of its authority, which is not known here.
#[derive(Debug)]
struct Pinned {
    pin: Pin,
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl Pinned {
    fn servers(&self, known: Vec<CertificateDer<'static>>) -> Servers {
        Servers::new(Arc::new(Authorities::known(known, Arc::clone(&self.provider))))
    }
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut all = between.iter();
        let (known, time) = match &self.pin {
            Pin::Fingerprint(sum) => (
                all.find(|one| <[u8; 32]>::from(Sha256::digest(one)) == *sum),
                within(shown)?,
            ),
            Pin::Key(key) => (all.find(|one| public_key(one).as_ref() == Some(key)), now),
        };
        let known = known.ok_or(CertificateError::UnknownIssuer)?.clone().into_owned();
        self.servers(vec![known])
            .verify_server_cert(shown, &[], name, ocsp, time)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.servers(Vec::new())
            .verify_tls12_signature(message, shown, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.servers(Vec::new())
            .verify_tls13_signature(message, shown, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.servers(Vec::new()).supported_verify_schemes()
    }
}
