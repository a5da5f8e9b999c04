//! Client socket abstraction over TCP, socket pairs and TLS. Dispatch is static, so plaintext connections pay
//! nothing for TLS support.

use bytes::BytesMut;
use std::io::{self, Write as _};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

/// Plaintext bytes encrypted per non-blocking write. Limits the ciphertext buffered when the socket is full.
const MAX_TLS_PLAINTEXT_BYTES: usize = 16 << 10;
/// Buffer size for reading from the client while a streaming response is being sent.
const RECEIVE_BUFFER_BYTES: usize = 512;

/// A connection that supports non-blocking writes.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Writes without blocking; `WouldBlock` if no bytes are accepted. Bytes may stay buffered until
    /// [`Socket::try_flush`].
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Sends buffered bytes; `WouldBlock` if some remain.
    fn try_flush(&mut self) -> io::Result<()>;

    /// Waits until more can be sent.
    fn writable(&self) -> impl Future<Output = io::Result<()>> + Send;

    /// Waits for bytes and appends them; returns 0 at EOF. Cancel safe.
    fn receive(&mut self, into: &mut BytesMut) -> impl Future<Output = io::Result<usize>> + Send;

    /// Sends a TLS `close_notify` if that is possible without blocking.
    fn try_close_notify(&mut self);
}

/// A connection without TLS. It is one type, so that the server's code is not compiled a third time.
#[derive(Debug)]
pub(crate) enum PlainSocket {
    Tcp(TcpStream),
    InProcess(UnixStream),
}

macro_rules! either {
    ($plain:expr, $socket:ident => $call:expr) => {
        match $plain {
            PlainSocket::Tcp($socket) => $call,
            PlainSocket::InProcess($socket) => $call,
        }
    };
}

impl AsyncRead for PlainSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_read(context, into))
    }
}

impl AsyncWrite for PlainSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_shutdown(context))
    }
}

impl Socket for PlainSocket {
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        either!(self, socket => socket.try_write(bytes))
    }

    fn try_flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn writable(&self) -> io::Result<()> {
        either!(self, socket => socket.writable().await)
    }

    async fn receive(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        loop {
            either!(&*self, socket => socket.readable().await)?;
            let mut bytes = [0; RECEIVE_BUFFER_BYTES];
            match either!(&*self, socket => socket.try_read(&mut bytes)) {
                Ok(count) => {
                    into.extend_from_slice(&bytes[..count]);
                    return Ok(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn try_close_notify(&mut self) {}
}

/// Adapter that lets rustls write to the socket without blocking.
struct NonBlockingWriter<'a>(&'a TcpStream);

impl io::Write for NonBlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Socket for TlsStream<TcpStream> {
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Flush first, so that rustls has buffer space for the new data.
        self.try_flush()?;
        let (_, session) = self.get_mut();
        let taken = session
            .writer()
            .write(&bytes[..bytes.len().min(MAX_TLS_PLAINTEXT_BYTES)])?;
        match self.try_flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            Ok(()) | Err(_) => Ok(taken),
        }
    }

    fn try_flush(&mut self) -> io::Result<()> {
        let (socket, session) = self.get_mut();
        while session.wants_write() {
            if session.write_tls(&mut NonBlockingWriter(socket))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    fn writable(&self) -> impl Future<Output = io::Result<()>> + Send {
        self.get_ref().0.writable()
    }

    async fn receive(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        std::future::poll_fn(|context| poll_receive(self, into, context)).await
    }

    fn try_close_notify(&mut self) {
        self.get_mut().1.send_close_notify();
        // Ignore flush errors: the connection is closing anyway.
        drop(self.try_flush());
    }
}

fn poll_receive(
    from: &mut TlsStream<TcpStream>,
    into: &mut BytesMut,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    let mut bytes = [0; RECEIVE_BUFFER_BYTES];
    let mut buffer = ReadBuf::new(&mut bytes);
    let polled = Pin::new(from).poll_read(context, &mut buffer);
    polled.map_ok(|()| {
        into.extend_from_slice(buffer.filled());
        buffer.filled().len()
    })
}
