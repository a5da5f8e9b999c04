//! The engine's end of a per-request socket from the front (API listener) process. All I/O uses
//! `MSG_DONTWAIT`, because that untrusted process could clear `O_NONBLOCK` through a duplicate descriptor.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::UnixStream;

use crate::http::ClientSocket;

/// A shared handle to the socket, which closes when the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Stream(Arc<UnixStream>);

impl Stream {
    /// Wraps a request's Unix socket. Must be called within a Tokio runtime.
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        // Tokio requires non-blocking mode, but this code does not rely on it.
        rustix::io::ioctl_fionbio(&socket, true)?;
        let stream = UnixStream::from_std(StdStream::from(socket))?;
        Ok(Self(Arc::new(stream)))
    }

    pub(super) fn client_socket(&self) -> ClientSocket {
        ClientSocket::new(Arc::clone(&self.0))
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.0.poll_read_ready(context))?;
            let free = buffer.initialize_unfilled();
            let received = self.0.try_io(Interest::READABLE, || {
                let (count, _) = recv(&self.0, free, RecvFlags::DONTWAIT)?;
                Ok(count)
            });
            match received {
                Ok(count) => {
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if is_retryable(&error) => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.0.poll_write_ready(context))?;
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            let sent = self.0.try_io(Interest::WRITABLE, || Ok(send(&self.0, bytes, flags)?));
            match sent {
                Err(error) if is_retryable(&error) => {}
                sent => return Poll::Ready(sent),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(shutdown(&self.0, Shutdown::Write)?))
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
