//! Mutual TLS for the API's TCP ports. A client certificate is mandatory.

mod material;
mod revocable;

use std::sync::Arc;
use std::time::Duration;

use berth_tls::{Reloadable, TlsAcceptError, accept_tls, reject_plain_http};
use berth_wire::failure::chain;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use crate::config::TlsFiles;
pub use material::TlsError;
pub(crate) use material::{PortConfig, TlsMaterial, server_config};
use revocable::Revocable;

/// Time limit from accept to the end of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The client does not speak TLS or has no trusted certificate.
    #[error(transparent)]
    NoTls(#[from] TlsAcceptError),
    /// The handshake timed out.
    #[error("TLS handshake timed out")]
    TimedOut,
}

/// A TLS acceptor; cheap to clone. Certificates are reloaded when the files change, or are supplied by
/// another process. A reload ends only the connections of revoked certificates.
#[derive(Debug, Clone)]
pub(crate) struct Tls {
    /// The certificate files to watch for changes; `None` if another process watches them.
    files: Option<TlsFiles>,
    config: Arc<Reloadable<PortConfig>>,
}

fn load_server_config(files: &TlsFiles) -> Result<PortConfig, TlsError> {
    server_config(&TlsMaterial::read(files)?)
}

impl Tls {
    /// Loads the certificate files.
    pub(crate) fn open(files: &TlsFiles) -> Result<Self, TlsError> {
        let config = Reloadable::new(files.paths(), || load_server_config(files))?;
        Ok(Self {
            files: Some(files.clone()),
            config: Arc::new(config),
        })
    }

    /// Uses certificates loaded by another process; updates arrive through [`Tls::replace`].
    pub(crate) fn from_config(config: PortConfig) -> Self {
        Self {
            files: None,
            config: Arc::new(Reloadable::fixed(config)),
        }
    }

    /// Replaces the configuration for new connections.
    pub(crate) fn replace(&self, config: PortConfig) {
        self.config.set(config);
        tracing::info!("certificates of the TCP ports reloaded");
    }

    /// Returns the TLS configuration, periodically reloading it if the certificate files have changed.
    async fn config(&self) -> Arc<PortConfig> {
        if self.config.is_check_due() {
            let tls = self.clone();
            // Ignore a `JoinError`: it only means that the engine is shutting down.
            drop(berth_futures::spawn_blocking(move || tls.reload_if_changed()).await);
        }
        self.config.get()
    }

    /// Reloads the files if they changed. If they are invalid, logs once and keeps the old configuration.
    fn reload_if_changed(&self) {
        let Some(files) = &self.files else { return };
        match self.config.reload_if_changed(|| load_server_config(files)) {
            None => {}
            Some(Ok(())) => tracing::info!("certificates of the TCP ports reloaded"),
            Some(Err(error)) => tracing::error!(
                error = chain(&error),
                "new certificates of the TCP ports cannot be used; keeping the old ones"
            ),
        }
    }

    /// Performs the TLS handshake. A rejected client gets the reason as far as TLS allows.
    pub(crate) async fn accept(&self, socket: TcpStream) -> Result<Revocable<TlsStream<TcpStream>>, HandshakeError> {
        let accepted = async {
            let socket = reject_plain_http(socket).await?;
            let stream = accept_tls(socket, Arc::clone(&self.config().await.server)).await?;
            let (tls, chain) = (
                self.clone(),
                stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec(),
            );
            Ok(Revocable::new(stream, async move {
                let current = || async { tls.config().await.crl_verifier.clone() };
                tokio::select! {
                    () = berth_tls::wait_for_revocation(&chain, current) => {}
                    () = berth_tls::wait_for_expiry(&chain) => {}
                }
            }))
        };
        let accepted = timeout(HANDSHAKE_TIMEOUT, accepted).await;
        accepted.unwrap_or(Err(HandshakeError::TimedOut))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn file_errors_name_the_flag() {
        let directory = tempfile::tempdir().expect("a directory");
        let empty = directory.path().join("empty.pem");
        fs::write(&empty, "nothing\n").expect("written");
        let files = |ca: &Path| TlsFiles {
            ca: ca.to_owned(),
            cert: empty.clone(),
            key: empty.clone(),
            crl: None,
        };
        let error_message = |ca: &Path| Tls::open(&files(ca)).expect_err("refused").to_string();
        assert_eq!(
            error_message(Path::new("/nonexistent/ca.pem")),
            "--tlscacert: cannot read /nonexistent/ca.pem"
        );
        assert_eq!(
            error_message(&empty),
            format!("--tlscacert: {} holds no certificate in PEM form", empty.display())
        );
    }
}
