//! TLS towards servers that are called as a client calls them: members behind a gateway, and a discovery service.

use crate::tls::accept::{HANDSHAKE_TIMEOUT, HandshakeError};
use crate::tls::{TlsError, material};
use berth_tls::{CA_BUNDLE_ENV, CaServerVerifier, Pem, Reload, TrustedCas, VERSIONS, system_ca_bundle};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};

/// A file, and the flag that named it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedFile {
    /// The flag, for what is said about the file.
    pub flag: &'static str,
    /// The file: PEM.
    pub path: PathBuf,
}

/// How servers are called over TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTlsSettings {
    /// The authorities whose certificates are taken; those of the system without it.
    pub ca: Option<NamedFile>,
    /// The certificate that is shown where one is demanded, with those between it and the authority.
    pub cert: Option<NamedFile>,
    /// Its private key.
    pub key: Option<NamedFile>,
}

impl ClientTlsSettings {
    fn files(&self) -> Vec<PathBuf> {
        let files = [&self.ca, &self.cert, &self.key].into_iter().flatten();
        files.map(|file| file.path.clone()).collect()
    }
}

/// Calls servers over TLS. Files that change are read again; the connections that are open go on.
#[derive(Debug)]
pub(crate) struct ClientTls {
    settings: ClientTlsSettings,
    /// None while the system has no list of authorities.
    config: Reload<Option<Arc<ClientConfig>>>,
}

impl ClientTls {
    /// Reads the files.
    ///
    /// # Errors
    /// One of them cannot be used. A system without a list of authorities is no error before a server is called.
    pub(crate) fn open(settings: ClientTlsSettings) -> Result<ClientTls, TlsError> {
        Ok(ClientTls {
            config: Reload::new(settings.files(), || config(&settings))?,
            settings,
        })
    }

    /// Reads the files again if they changed. What cannot be used leaves everything as it was.
    fn reload_if_changed(&self) {
        match self.config.reload_if_changed(|| config(&self.settings)) {
            None => {}
            Some(Ok(())) => tracing::info!("certificates for calling servers read again"),
            Some(Err(error)) => tracing::error!(
                error = &error as &dyn std::error::Error,
                "new certificates for calling servers cannot be used; going on with the old ones"
            ),
        }
    }

    /// Makes TLS of a connection to a host, which is as in its URL.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        socket: TcpStream,
        host: &str,
    ) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let plain = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(plain.to_owned())
            .map_err(|_| HandshakeError::InvalidServerName(host.to_owned()))?;
        if self.config.is_due() {
            let tls = Arc::clone(self);
            // A task that is gone is a process that ends.
            drop(tokio::task::spawn_blocking(move || tls.reload_if_changed()).await);
        }
        let config = self
            .config
            .get()
            .as_ref()
            .clone()
            .ok_or(HandshakeError::NoSystemCas)?;
        match timeout(
            HANDSHAKE_TIMEOUT,
            TlsConnector::from(config).connect(name, socket),
        )
        .await
        {
            Ok(Ok(stream)) => Ok(TlsStream::Client(stream)),
            Ok(Err(error)) => Err(HandshakeError::Handshake(error)),
            Err(_) => Err(HandshakeError::Timeout),
        }
    }
}

fn config(settings: &ClientTlsSettings) -> Result<Option<Arc<ClientConfig>>, TlsError> {
    let provider = Arc::new(berth_tls::provider());
    let trusted_cas = match &settings.ca {
        Some(NamedFile { flag, path }) => {
            let pem = Pem::read(path).map_err(|error| error.named(flag))?;
            let certificates = pem.certificates().map_err(|error| error.named(flag))?;
            let trusted = TrustedCas::new(certificates, Arc::clone(&provider));
            trusted.map_err(|source| pem.unusable(source).named(flag))?
        }
        None => {
            let Some(path) = system_ca_bundle() else {
                return Ok(None);
            };
            let pem = Pem::read(&path).map_err(|error| error.named(CA_BUNDLE_ENV))?;
            let certificates = pem.certificates().map_err(|error| error.named(CA_BUNDLE_ENV))?;
            TrustedCas::from_parsable(certificates, Arc::clone(&provider))
        }
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(VERSIONS)
        .map_err(TlsError::Setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(CaServerVerifier::new(Arc::new(trusted_cas))));
    let mut config = match (&settings.cert, &settings.key) {
        (None, None) => builder.with_no_client_auth(),
        (Some(cert), Some(key)) => {
            let identity = material::identity((cert.flag, &cert.path), (key.flag, &key.path), &provider)?;
            builder.with_client_cert_resolver(identity.resolver())
        }
        (Some(given), None) | (None, Some(given)) => {
            return Err(TlsError::IncompleteClientKeyPair { given: given.flag });
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Some(Arc::new(config)))
}
