//! TLS of the API's TCP ports: both sides show a certificate, or there is no request.

mod material;

use std::sync::Arc;
use std::time::Duration;

use berth_tls::{Reload, TlsAcceptError, accept_tls, await_hello};
use berth_wire::failure::chain;
use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use crate::config::TlsFiles;
pub use material::TlsError;
pub(crate) use material::{TlsMaterial, server_config};

/// From the connection to the end of the handshake. Whoever needs longer is cut off.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a connection has no TLS.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The client speaks no TLS, or shows nothing that is believed.
    #[error(transparent)]
    NoTls(#[from] TlsAcceptError),
    /// It took too long.
    #[error("no handshake in time")]
    TimedOut,
}

/// Takes connections over TLS; cheap to clone. Its files are read again when they change, or what is in them is given: a new
/// connection gets what is known then, the open ones go on.
#[derive(Debug, Clone)]
pub(crate) struct Tls {
    /// `None` where another process looks at the files.
    files: Option<TlsFiles>,
    config: Arc<Reload<Arc<ServerConfig>>>,
}

fn read(files: &TlsFiles) -> Result<Arc<ServerConfig>, TlsError> {
    server_config(&TlsMaterial::read(files)?).map(Arc::new)
}

impl Tls {
    /// Reads the files.
    pub(crate) fn open(files: &TlsFiles) -> Result<Self, TlsError> {
        let config = Reload::new(files.paths(), || read(files))?;
        Ok(Self {
            files: Some(files.clone()),
            config: Arc::new(config),
        })
    }

    /// With what another process has read; its news come by [`Tls::replace`].
    pub(crate) fn from_config(config: ServerConfig) -> Self {
        Self {
            files: None,
            config: Arc::new(Reload::fixed(Arc::new(config))),
        }
    }

    /// New connections get this.
    pub(crate) fn replace(&self, config: ServerConfig) {
        self.config.set(Arc::new(config));
        tracing::info!("certificates of the TCP ports read again");
    }

    /// The files as they are now, or were a moment ago.
    async fn config(&self) -> Arc<ServerConfig> {
        if self.config.is_due() {
            let tls = self.clone();
            // A task that is gone is an engine that ends.
            drop(tokio::task::spawn_blocking(move || tls.reload_if_changed()).await);
        }
        Arc::clone(&self.config.get())
    }

    /// Reads the files again if they changed. What cannot be used is told once and leaves everything as it was.
    fn reload_if_changed(&self) {
        let Some(files) = &self.files else { return };
        match self.config.reload_if_changed(|| read(files)) {
            None => {}
            Some(Ok(())) => tracing::info!("certificates of the TCP ports read again"),
            Some(Err(error)) => tracing::error!(
                error = chain(&error),
                "new certificates of the TCP ports cannot be used; going on with the old ones"
            ),
        }
    }

    /// Makes TLS of a connection. Whoever is refused is told why, as far as TLS lets.
    pub(crate) async fn accept(&self, socket: TcpStream) -> Result<TlsStream<TcpStream>, HandshakeError> {
        let accepted = async {
            let socket = await_hello(socket).await?;
            Ok(accept_tls(socket, self.config().await).await?)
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
            format!(
                "--tlscacert: {} holds no certificate in PEM form",
                empty.display()
            )
        );
    }
}
