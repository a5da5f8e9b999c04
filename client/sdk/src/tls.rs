//! Client-side TLS: trusted CAs, the client certificate, and readable error messages.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_tls::{
    CaServerVerifier, FileError, InsecureVerifier, Pem, SUPPORTED_TLS_VERSIONS, TlsIdentity, TlsIdentityError,
    TrustedCas, provider, system_ca_bundle,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// TLS handshake timeout. A healthy server needs only milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Paths of the client's TLS files, all in PEM format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CA certificates; defaults to the system's.
    pub ca: Option<PathBuf>,
    /// The client certificate, sent if the server requests one.
    pub cert: Option<PathBuf>,
    /// The client certificate's private key.
    pub key: Option<PathBuf>,
    /// Skip server certificate verification. This allows man-in-the-middle attacks.
    pub insecure: bool,
}

impl TlsFiles {
    /// Whether no TLS option is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Why the TLS files cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TlsFilesError {
    /// A certificate without its key, or a key without its certificate.
    #[error("a client certificate and its key are needed together")]
    Half,
    /// A file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The path of the TLS file that cannot be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file does not contain the expected PEM item.
    #[error("{} holds no {what} in PEM form", path.display())]
    Empty {
        /// The path of the file that lacks the expected PEM item.
        path: PathBuf,
        /// The expected kind of PEM item.
        what: &'static str,
    },
    /// A file's contents are invalid, or the certificate and key do not match.
    #[error("{} cannot be used", path.display())]
    Unusable {
        /// The path of the invalid certificate or key file.
        path: PathBuf,
        /// The underlying rustls error.
        source: Error,
    },
    /// No system CA bundle was found.
    #[error("this system has no list of trusted authorities: name a file")]
    NoAuthorities,
    /// rustls rejected the configured protocol versions.
    #[error("TLS cannot be set up")]
    Setup(#[source] Error),
}

impl From<FileError> for TlsFilesError {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Read { path, source } => Self::Read { path, source },
            FileError::TooLong { path, limit } => Self::Read {
                path,
                source: io::Error::other(format!("it is longer than {limit} bytes")),
            },
            FileError::Empty { path, what } => Self::Empty { path, what },
            FileError::Unusable { path, source } => Self::Unusable { path, source },
        }
    }
}

impl From<TlsIdentityError> for TlsFilesError {
    fn from(wrong: TlsIdentityError) -> Self {
        match wrong {
            TlsIdentityError::Cert(error) | TlsIdentityError::Key(error) => error.into(),
        }
    }
}

/// Why a TLS connection to a server failed.
#[derive(Debug, thiserror::Error)]
pub enum TlsProblem {
    /// The server certificate is not signed by a trusted CA.
    #[error("its certificate is signed by no trusted authority")]
    UnknownAuthority,
    /// The server certificate or its CA has expired.
    #[error("its certificate has expired, or that of its authority")]
    Expired,
    /// The server certificate is not valid yet.
    #[error("its certificate is not valid yet")]
    NotYetValid,
    /// The server certificate does not match the hostname.
    #[error("its certificate is not for {host:?}, but for {names}")]
    OtherName {
        /// The hostname that the client connected to.
        host: String,
        /// The names that the server's certificate is valid for.
        names: String,
    },
    /// The certificate's key usage does not allow server authentication.
    #[error("its certificate is not for servers")]
    WrongUse,
    /// The server's response was not TLS.
    #[error("it does not speak TLS; perhaps its URL is http://")]
    Plain,
    /// The server requires a client certificate, and none was sent.
    #[error("it requires a client certificate")]
    Demanded,
    /// The server rejected the client certificate.
    #[error("it refuses the client certificate ({0})")]
    Refused(&'static str),
    /// Client and server have no TLS version in common.
    #[error("it speaks neither TLS 1.2 nor 1.3")]
    Version,
    /// The handshake timed out.
    #[error("it did not finish the handshake in time")]
    Slow,
    /// The host is not a valid DNS name or IP address.
    #[error("{0:?} is not a valid host name for a certificate")]
    Host(String),
    /// No trusted CAs could be loaded to verify the server.
    #[error("no authority is trusted")]
    Files(#[source] Arc<TlsFilesError>),
    /// Any other handshake error.
    #[error("the handshake failed")]
    Other(#[source] io::Error),
}

impl TlsProblem {
    /// Whether the error is transient: a connection failure, as during a server restart, rather than a
    /// certificate problem.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Slow => true,
            Self::Other(error) => error.get_ref().is_none_or(|inner| !inner.is::<Error>()),
            Self::UnknownAuthority
            | Self::Expired
            | Self::NotYetValid
            | Self::OtherName { .. }
            | Self::WrongUse
            | Self::Plain
            | Self::Demanded
            | Self::Refused(_)
            | Self::Version
            | Self::Host(_)
            | Self::Files(_) => false,
        }
    }
}

/// TLS for requests to `https` endpoints.
#[derive(Debug, Clone)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
}

impl ClientTls {
    /// Loads the TLS configuration from the files.
    ///
    /// # Errors
    /// If a file cannot be read or has invalid contents.
    pub fn new(files: &TlsFiles) -> Result<Self, TlsFilesError> {
        let provider = Arc::new(provider());
        let verifier: Arc<dyn ServerCertVerifier> = if files.insecure {
            Arc::new(InsecureVerifier(Arc::clone(&provider)))
        } else {
            let trusted = load_trusted_cas(files.ca.as_deref(), Arc::clone(&provider))?;
            Arc::new(CaServerVerifier::new(Arc::new(trusted)))
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(SUPPORTED_TLS_VERSIONS)
            .map_err(TlsFilesError::Setup)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match (&files.cert, &files.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(cert), Some(key)) => {
                let identity = TlsIdentity::new(&Pem::read(cert)?, &Pem::read(key)?, &provider)?;
                builder.with_client_cert_resolver(identity.resolver())
            }
            (Some(_), None) | (None, Some(_)) => return Err(TlsFilesError::Half),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self {
            config: Arc::new(config),
        })
    }

    /// The default configuration: system CAs and no client certificate. Loaded once.
    fn system_default() -> Result<Self, TlsProblem> {
        static DEFAULT_CLIENT_TLS: OnceLock<Result<ClientTls, Arc<TlsFilesError>>> = OnceLock::new();
        let usual = DEFAULT_CLIENT_TLS.get_or_init(|| Self::new(&TlsFiles::default()).map_err(Arc::new));
        usual.clone().map_err(TlsProblem::Files)
    }
}

/// Performs the client TLS handshake on a connection.
pub(crate) async fn connect(
    tls: Option<&ClientTls>,
    socket: TcpStream,
    host: &str,
) -> Result<TlsStream<TcpStream>, TlsProblem> {
    let tls = match tls {
        Some(tls) => tls.clone(),
        None => ClientTls::system_default()?,
    };
    let name = ServerName::try_from(host.to_owned()).map_err(|_| TlsProblem::Host(host.to_owned()))?;
    match timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(tls.config).connect(name, socket)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(inner) => classify_error(inner, host).unwrap_or(TlsProblem::Other(error)),
            None => TlsProblem::Other(error),
        }),
        Err(_) => Err(TlsProblem::Slow),
    }
}

/// Finds a TLS alert in a request error's source chain. In TLS 1.3 the server checks the client certificate
/// after the client has finished the handshake, so the alert surfaces as a request error; the request was not
/// processed.
pub(crate) fn find_alert(error: &(dyn std::error::Error + 'static)) -> Option<TlsProblem> {
    let mut next = Some(error);
    while let Some(error) = next {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        if let Some(Error::AlertReceived(alert)) = inner.and_then(|inner| inner.downcast_ref()) {
            return classify_alert(*alert);
        }
        next = error.source();
    }
    None
}

/// Classifies a rustls error. Returns `None` for protocol bugs on either side, for which the original message
/// is more useful.
fn classify_error(error: &Error, host: &str) -> Option<TlsProblem> {
    if let Error::InvalidCertificate(error) = error {
        classify_certificate_error(error, host)
    } else if let Error::AlertReceived(alert) = error {
        classify_alert(*alert)
    } else if let Error::InvalidMessage(_) = error {
        Some(TlsProblem::Plain)
    } else if let Error::PeerIncompatible(_) = error {
        Some(TlsProblem::Version)
    } else {
        None
    }
}

fn classify_certificate_error(error: &CertificateError, host: &str) -> Option<TlsProblem> {
    use CertificateError as E;
    let other_name = |names| {
        Some(TlsProblem::OtherName {
            host: host.to_owned(),
            names,
        })
    };
    if matches!(error, E::UnknownIssuer) {
        Some(TlsProblem::UnknownAuthority)
    } else if matches!(error, E::Expired | E::ExpiredContext { .. }) {
        Some(TlsProblem::Expired)
    } else if matches!(error, E::NotValidYet | E::NotValidYetContext { .. }) {
        Some(TlsProblem::NotYetValid)
    } else if matches!(error, E::InvalidPurpose | E::InvalidPurposeContext { .. }) {
        Some(TlsProblem::WrongUse)
    } else if let E::NotValidForNameContext { presented, .. } = error {
        other_name(presented.join(", "))
    } else if matches!(error, E::NotValidForName) {
        other_name("others".to_owned())
    } else {
        None
    }
}

/// Descriptions of the TLS alerts that reject a client certificate.
const CLIENT_CERT_ALERTS: [(AlertDescription, &str); 7] = [
    (AlertDescription::BadCertificate, "bad certificate"),
    (AlertDescription::UnsupportedCertificate, "not for clients"),
    (AlertDescription::CertificateRevoked, "revoked"),
    (AlertDescription::CertificateExpired, "expired, or not valid yet"),
    (AlertDescription::CertificateUnknown, "access denied"),
    (AlertDescription::UnknownCA, "signed by no authority that it trusts"),
    (AlertDescription::AccessDenied, "access denied"),
];

fn classify_alert(alert: AlertDescription) -> Option<TlsProblem> {
    if alert == AlertDescription::CertificateRequired {
        Some(TlsProblem::Demanded)
    } else if alert == AlertDescription::ProtocolVersion {
        Some(TlsProblem::Version)
    } else {
        let entry = CLIENT_CERT_ALERTS.iter().find(|(known, _)| *known == alert);
        entry.map(|(_, reason)| TlsProblem::Refused(reason))
    }
}

fn load_trusted_cas(ca_file: Option<&Path>, provider: Arc<CryptoProvider>) -> Result<TrustedCas, TlsFilesError> {
    if let Some(path) = ca_file {
        let pem = Pem::read(path)?;
        let trusted = TrustedCas::new(pem.certificates()?, provider);
        return trusted.map_err(|source| pem.invalid_contents_error(source).into());
    }
    let path = system_ca_bundle().ok_or(TlsFilesError::NoAuthorities)?;
    // Tolerate legacy certificates in the system CA bundle.
    Ok(TrustedCas::from_parsable(Pem::read(&path)?.certificates()?, provider))
}
