//! A port's TLS runtime: handshakes with timeouts, and certificate reloading.

use crate::tls::verify::NameNotAllowed;
use crate::tls::{Port, Setting, TlsError, TlsSettings, material, names, verify};
use berth_tls::{Reloadable, TlsAcceptError, accept_tls, common_name, reject_plain_http};
use berth_wire::access::Identity;
use rustls::client::Resumption;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, ClientConfig, OtherError, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, TlsStream};

/// Time allowed from TCP connect to a completed handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes per port; each costs about 50 KiB and signature operations. Further
/// connections wait, which counts against their timeout.
const MAX_HANDSHAKES: usize = 1_024;
/// Handshake failures logged as warnings per interval; the rest are logged at debug level.
const MAX_WARNINGS_PER_INTERVAL: u32 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Why a TLS connection could not be established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The handshake failed.
    #[error("handshake failed")]
    Handshake(#[source] io::Error),
    /// The certificate is signed by a trusted CA, but its name is not allowed.
    #[error(transparent)]
    NameNotAllowed(#[from] NameNotAllowed),
    /// The handshake timed out.
    #[error("handshake timed out")]
    Timeout,
    /// The client disconnected or the socket failed.
    #[error("connection broke")]
    Io(#[from] io::Error),
    /// The client sent plaintext HTTP and has received an error response.
    #[error("an HTTP request without TLS")]
    PlaintextHttp,
    /// The peer's source address is not covered by its certificate.
    #[error("its certificate is not for {0}, its source address")]
    AddressMismatch(IpAddr),
    /// No CA is configured for verifying peers.
    #[error("its URL is https, but there is no --peer-trusted-ca-file to verify it with")]
    NoPeerCa,
    /// No CA is configured, and the system has no CA bundle.
    #[error("this system has no CA bundle, and no CA file was given")]
    NoSystemCas,
    /// The URL's host is not a valid server name.
    #[error("{0:?} is not a valid TLS server name")]
    InvalidServerName(String),
}

impl HandshakeError {
    fn from_accept_error(failure: TlsAcceptError) -> HandshakeError {
        match failure {
            TlsAcceptError::Handshake(error) => HandshakeError::from_handshake_io_error(error),
            TlsAcceptError::Plain => HandshakeError::PlaintextHttp,
            TlsAcceptError::Io(error) => HandshakeError::Io(error),
        }
    }

    fn from_handshake_io_error(error: io::Error) -> HandshakeError {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
        if let Some(rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(other)))) = inner
            && let Some(not_allowed) = other.downcast_ref::<NameNotAllowed>()
        {
            return HandshakeError::NameNotAllowed(not_allowed.clone());
        }
        HandshakeError::Handshake(error)
    }
}

/// The rustls configs built from the certificate files.
#[derive(Debug)]
struct RustlsConfigs {
    server: Arc<ServerConfig>,
    client: Option<Arc<ClientConfig>>,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
}

/// Rate limiter state for logging handshake failures.
#[derive(Debug)]
struct LogRateLimit {
    since: Instant,
    count: u32,
}

/// The TLS acceptor and connector of one port.
#[derive(Debug)]
pub(crate) struct Tls {
    port: Port,
    settings: TlsSettings,
    configs: Reloadable<RustlsConfigs>,
    logged: Mutex<LogRateLimit>,
    handshake_slots: Semaphore,
}

impl Tls {
    /// Loads the certificate files.
    pub(crate) fn open(port: Port, settings: TlsSettings) -> Result<Tls, TlsError> {
        Ok(Tls {
            port,
            configs: Reloadable::new(settings.files(), || build_rustls_configs(port, &settings))?,
            logged: Mutex::new(LogRateLimit {
                since: Instant::now(),
                count: 0,
            }),
            handshake_slots: Semaphore::new(MAX_HANDSHAKES),
            settings,
        })
    }

    /// Whether peers must always be dialed with TLS. True if all members have certificates from one CA, as in
    /// a container cluster.
    pub(crate) fn is_mandatory(&self) -> bool {
        self.settings.peer_server_name.is_some()
    }

    /// The current rustls configs. Periodically reloads them first if the certificate files have changed.
    async fn current_configs(self: &Arc<Self>) -> Arc<RustlsConfigs> {
        if self.configs.is_check_due() {
            let tls = Arc::clone(self);
            // Ignore a join error: the reload task is only cancelled when the process is shutting down.
            drop(berth_futures::spawn_blocking(move || tls.reload_if_changed()).await);
        }
        self.configs.get()
    }

    /// Reloads the files if they changed. On failure, logs once and keeps the old config.
    fn reload_if_changed(&self) {
        let certificate = self.port.flag(Setting::Cert);
        match self
            .configs
            .reload_if_changed(|| build_rustls_configs(self.port, &self.settings))
        {
            None => {}
            Some(Ok(())) => tracing::info!(flag = certificate, "certificates reloaded"),
            Some(Err(error)) => tracing::error!(
                error = &error as &dyn std::error::Error,
                "new certificates cannot be used; keeping the old ones"
            ),
        }
    }

    /// Performs the server-side handshake. Rejected clients are sent the reason where TLS allows.
    pub(crate) async fn accept(
        self: &Arc<Self>,
        socket: TcpStream,
    ) -> Result<tokio_rustls::server::TlsStream<TcpStream>, HandshakeError> {
        let client = socket.peer_addr().ok();
        let accepted = timeout(HANDSHAKE_TIMEOUT, self.handshake(socket)).await;
        let accepted = accepted.unwrap_or(Err(HandshakeError::Timeout));
        if let Err(failure) = &accepted {
            self.log_failure(client, failure);
        }
        accepted
    }

    async fn handshake(
        self: &Arc<Self>,
        socket: TcpStream,
    ) -> Result<tokio_rustls::server::TlsStream<TcpStream>, HandshakeError> {
        let socket = reject_plain_http(socket)
            .await
            .map_err(HandshakeError::from_accept_error)?;
        // Acquiring cannot fail, because the semaphore is never closed.
        let _permit = self.handshake_slots.acquire().await.ok();
        let config = Arc::clone(&self.current_configs().await.server);
        accept_tls(socket, config)
            .await
            .map_err(HandshakeError::from_accept_error)
    }

    /// Runs `serve` with the client's identity, until its certificate is revoked or expires.
    pub(crate) async fn serve_until_revoked<F: Future<Output = ()>>(
        self: &Arc<Self>,
        stream: tokio_rustls::server::TlsStream<TcpStream>,
        serve: impl FnOnce(tokio_rustls::server::TlsStream<TcpStream>, Identity) -> F,
    ) {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let name = chain.first().and_then(common_name);
        let identity = name
            .as_deref()
            .filter(|_| self.settings.client_cert_auth)
            .map_or(Identity::Anonymous, |name| Identity::Certified(name.to_owned()));
        let name = name.as_deref();
        tokio::select! {
            biased;
            () = serve(stream, identity) => {}
            () = self.wait_for_revocation(&chain) => tracing::info!(name, "closed the connection of a revoked certificate"),
            () = berth_tls::wait_for_expiry(&chain) => tracing::info!(name, "closed the connection of an expired certificate"),
        }
    }

    /// Resolves once the revocation lists name a certificate of this chain.
    pub(crate) async fn wait_for_revocation(self: &Arc<Self>, chain: &[CertificateDer<'_>]) {
        let current = || async {
            self.settings.crl.as_ref()?;
            self.current_configs().await.verifier.clone()
        };
        berth_tls::wait_for_revocation(chain, current).await;
    }

    /// Accepts a peer connection and checks its source address against its certificate.
    pub(crate) async fn accept_member(
        self: &Arc<Self>,
        socket: TcpStream,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let client = socket.peer_addr()?;
        let address = client.ip();
        let stream = self.accept(socket).await?;
        if !self.settings.skip_san_verification
            && let Some(certificate) = client_certificate(&stream)
            && !names::covers_address(certificate, address).await
        {
            let failure = HandshakeError::AddressMismatch(address);
            self.log_failure(Some(client), &failure);
            return Err(failure);
        }
        Ok(TlsStream::Server(stream))
    }

    /// Performs the client-side handshake with a peer. `host` is taken from its URL.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        socket: TcpStream,
        host: &str,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let host = self.settings.peer_server_name.as_deref().unwrap_or(host);
        let plain = host.trim_start_matches('[').trim_end_matches(']');
        let name =
            ServerName::try_from(plain.to_owned()).map_err(|_| HandshakeError::InvalidServerName(host.to_owned()))?;
        let config = self.current_configs().await.client.clone();
        let connector = TlsConnector::from(config.ok_or(HandshakeError::NoPeerCa)?);
        match timeout(HANDSHAKE_TIMEOUT, connector.connect(name, socket)).await {
            Ok(Ok(stream)) => Ok(TlsStream::Client(stream)),
            Ok(Err(error)) => Err(HandshakeError::from_handshake_io_error(error)),
            Err(_) => Err(HandshakeError::Timeout),
        }
    }

    fn log_failure(&self, client: Option<SocketAddr>, failure: &HandshakeError) {
        let (port, client) = (self.port, client.map(tracing::field::display));
        let error = failure as &dyn std::error::Error;
        // Do not warn about I/O errors, which port probes cause by connecting and disconnecting.
        let should_warn = !matches!(failure, HandshakeError::Io(_)) && {
            let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
            if logged.since.elapsed() >= LOG_INTERVAL {
                *logged = LogRateLimit {
                    since: Instant::now(),
                    count: 0,
                };
            }
            logged.count = logged.count.saturating_add(1);
            logged.count <= MAX_WARNINGS_PER_INTERVAL
        };
        if should_warn {
            tracing::warn!(?port, client, error, "a TLS connection was refused");
        } else {
            tracing::debug!(?port, client, error, "a TLS connection was refused");
        }
    }
}

/// The client's leaf certificate, if any. It is always verified, since the server never requests one without
/// verifying it.
fn client_certificate(stream: &tokio_rustls::server::TlsStream<TcpStream>) -> Option<&CertificateDer<'static>> {
    stream.get_ref().1.peer_certificates()?.first()
}

/// Builds a port's rustls configs from its files.
fn build_rustls_configs(port: Port, settings: &TlsSettings) -> Result<RustlsConfigs, TlsError> {
    let provider = Arc::new(settings.protocol.provider());
    let versions = settings.protocol.versions();
    let material = material::load_certificates(port, settings, &provider)?;
    let algorithm = material.identity.algorithm();
    settings
        .protocol
        .check_key_algorithm(port.flag(Setting::Cert), algorithm)?;

    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)
        .map_err(TlsError::Setup)?;
    let verifier = verify::client_verifier(settings, &material);
    let builder = match verifier.clone() {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let mut server = builder.with_cert_resolver(material.identity.resolver());
    if verifier.is_some() {
        // Disable session resumption: it skips certificate verification, so a revoked certificate would still work.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
    }

    if port == Port::Clients {
        // Prefer HTTP/1.1 in ALPN, so that only gRPC clients, which offer nothing else, get HTTP/2.
        server.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
        return Ok(RustlsConfigs {
            server: Arc::new(server),
            verifier,
            client: None,
        });
    }

    // The client config for dialing peers, which presents the peer port's certificate.
    let client = match verify::server_verifier(settings, &material, &provider) {
        None => None,
        Some(server_verifier) => {
            let mut client = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(&versions)
                .map_err(TlsError::Setup)?
                .dangerous()
                .with_custom_certificate_verifier(server_verifier)
                .with_client_cert_resolver(material.identity.resolver());
            client.resumption = Resumption::disabled();
            Some(Arc::new(client))
        }
    };
    Ok(RustlsConfigs {
        server: Arc::new(server),
        verifier,
        client,
    })
}
