//! Upgraded (hijacked) HTTP connections, whether accepted by this process or by the front (API listener) process.

use std::fmt::Debug;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use http::Request;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use super::client_socket::ClientSocket;

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Debug + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Debug + Send + Unpin> Duplex for T {}

/// Yields the raw byte stream once the HTTP connection is upgraded.
type PendingStream = oneshot::Receiver<Box<dyn Duplex>>;

/// The raw stream of an upgraded HTTP connection that the front (API listener) process forwards. Can be taken
/// only once.
#[derive(Debug, Clone)]
pub(crate) struct UpgradedStream(Arc<Mutex<Option<PendingStream>>>);

impl UpgradedStream {
    pub(crate) fn new(upgraded: PendingStream) -> Self {
        Self(Arc::new(Mutex::new(Some(upgraded))))
    }

    fn take(&self) -> Option<PendingStream> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// A pending HTTP upgrade, which completes once the response has been sent.
#[derive(Debug)]
pub(super) struct Upgrade {
    pending: PendingUpgrade,
    send_buffer: ClientSocket,
}

#[derive(Debug)]
enum PendingUpgrade {
    /// The client is connected directly to this process.
    Local(OnUpgrade),
    /// The client is connected to the front (API listener) process, which forwards its data.
    Forwarded(PendingStream),
}

impl Upgrade {
    /// Takes the pending upgrade of a request. If it has none, `connection` fails.
    pub(super) fn from_request(request: &mut Request<Body>) -> Self {
        let upgraded = request
            .extensions()
            .get::<UpgradedStream>()
            .and_then(UpgradedStream::take);
        let send_buffer = request.extensions().get().cloned().unwrap_or_default();
        Self {
            pending: upgraded.map_or_else(
                || PendingUpgrade::Local(hyper::upgrade::on(request)),
                PendingUpgrade::Forwarded,
            ),
            send_buffer,
        }
    }

    /// A handle to the client's socket, for resizing its send buffer and detecting a disconnect.
    pub(super) fn client_socket(&self) -> ClientSocket {
        self.send_buffer.clone()
    }

    /// Waits for the upgrade to complete.
    ///
    /// # Errors
    /// Fails if the client disconnects first.
    pub(super) async fn connection(self) -> io::Result<Box<dyn Duplex>> {
        Ok(match self.pending {
            PendingUpgrade::Local(upgrade) => Box::new(TokioIo::new(upgrade.await.map_err(io::Error::other)?)),
            PendingUpgrade::Forwarded(stream) => stream.await.map_err(io::Error::other)?,
        })
    }
}
