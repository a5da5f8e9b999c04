//! The connection of a request as a stream, wherever it ends: in this process or in another.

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

/// Both directions of a connection.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Debug + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Debug + Send + Unpin> Duplex for T {}

/// A stream that will be there.
type PendingStream = oneshot::Receiver<Box<dyn Duplex>>;

/// The stream that a request of another process becomes when its answer says so; taken once.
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

/// A connection that will be a stream once the answer has said so.
#[derive(Debug)]
pub(super) struct Upgrade {
    pending: Pending,
    send_buffer: ClientSocket,
}

#[derive(Debug)]
enum Pending {
    /// Of this process.
    Local(OnUpgrade),
    /// Of another.
    Forwarded(PendingStream),
}

impl Upgrade {
    /// That of a request. Without one, waiting for it fails.
    pub(super) fn from_request(request: &mut Request<Body>) -> Self {
        let upgraded = request
            .extensions()
            .get::<UpgradedStream>()
            .and_then(UpgradedStream::take);
        let send_buffer = request.extensions().get().cloned().unwrap_or_default();
        Self {
            pending: upgraded.map_or_else(|| Pending::Local(hyper::upgrade::on(request)), Pending::Forwarded),
            send_buffer,
        }
    }

    /// Its room for what the client has not read.
    pub(super) fn send_buffer(&self) -> ClientSocket {
        self.send_buffer.clone()
    }

    /// Waits for the stream.
    ///
    /// # Errors
    /// When the client leaves before.
    pub(super) async fn connection(self) -> io::Result<Box<dyn Duplex>> {
        Ok(match self.pending {
            Pending::Local(upgrade) => Box::new(TokioIo::new(upgrade.await.map_err(io::Error::other)?)),
            Pending::Forwarded(stream) => stream.await.map_err(io::Error::other)?,
        })
    }
}
