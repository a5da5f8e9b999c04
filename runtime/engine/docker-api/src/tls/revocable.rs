//! A connection that fails once its certificate is no longer valid. Attach and exec take the stream away from the
//! connection's task, so ending that task would not close it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) struct Revocable<S> {
    /// `None` once revoked.
    stream: Option<S>,
    revoked: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<S: Unpin> Revocable<S> {
    pub(super) fn new(stream: S, revoked: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            stream: Some(stream),
            revoked: Box::pin(revoked),
        }
    }

    fn stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        if self
            .stream
            .take_if(|_| self.revoked.as_mut().poll(context).is_ready())
            .is_some()
        {
            tracing::info!("closed the connection of a revoked or expired certificate");
        }
        Ok(Pin::new(self.stream.as_mut().ok_or(io::ErrorKind::ConnectionAborted)?))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream(context)?.poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().stream(context)?.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream(context)?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream(context)?.poll_shutdown(context)
    }
}
