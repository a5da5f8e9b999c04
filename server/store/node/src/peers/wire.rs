//! The transport of a peer connection: TCP or TLS, depending on the URL scheme.

use crate::peers::sender::LinkError;
use crate::tls::Tls;
use std::io::{self, IoSlice};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsStream;

/// Timeout for the TCP connection to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to another member.
#[derive(Debug)]
pub(crate) enum PeerStream {
    /// A plain TCP connection, without TLS.
    Plain(TcpStream),
    /// A TLS connection. Boxed because the TLS state is far larger than a socket.
    Secure(Box<TlsStream<TcpStream>>),
}

/// Splits a URL into whether it is HTTPS and its `host:port`.
pub(crate) fn split_url(url: &str) -> Option<(bool, &str)> {
    let plain = url.strip_prefix("http://").map(|rest| (false, rest));
    let found = plain.or_else(|| url.strip_prefix("https://").map(|rest| (true, rest)));
    found.map(|(secure, rest)| (secure, rest.trim_end_matches('/')))
}

impl PeerStream {
    /// Connects to a URL with a timeout.
    pub(crate) async fn connect(url: &str, tls: Option<&Arc<Tls>>) -> Result<PeerStream, LinkError> {
        let (secure, address) = split_url(url).ok_or(LinkError::NoUrl)?;
        let secure = secure || tls.is_some_and(|tls| tls.is_mandatory());
        let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        let socket = socket
            .map_err(|_| LinkError::Timeout)?
            .map_err(|source| LinkError::Connect {
                url: url.to_owned(),
                source,
            })?;
        socket.set_nodelay(true)?;
        if !secure {
            return Ok(PeerStream::Plain(socket));
        }
        let tls = tls.ok_or(LinkError::NoTls)?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let stream = tls.connect(socket, host).await?;
        Ok(PeerStream::Secure(Box::new(stream)))
    }

    /// Wraps an accepted socket, performing the TLS handshake if configured.
    pub(crate) async fn accept(
        socket: TcpStream,
        tls: Option<&Arc<Tls>>,
    ) -> Result<PeerStream, crate::tls::HandshakeError> {
        socket.set_nodelay(true)?;
        Ok(match tls {
            None => PeerStream::Plain(socket),
            Some(tls) => PeerStream::Secure(Box::new(tls.accept_member(socket).await?)),
        })
    }

    /// The common name of the other side's certificate.
    pub(crate) fn common_name(&self) -> Option<Arc<str>> {
        let PeerStream::Secure(stream) = self else {
            return None;
        };
        berth_tls::common_name(stream.get_ref().1.peer_certificates()?.first()?)
    }

    /// The certificates that the other side has presented.
    pub(crate) fn certificates(&self) -> Vec<rustls_pki_types::CertificateDer<'static>> {
        match self {
            PeerStream::Plain(_) => Vec::new(),
            PeerStream::Secure(stream) => stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec(),
        }
    }

    /// Duplicates the socket for direct non-blocking writes. `None` with TLS, whose session state cannot be shared.
    pub(crate) fn duplicate(&self) -> io::Result<Option<std::net::TcpStream>> {
        match self {
            PeerStream::Plain(socket) => Ok(Some(socket.as_fd().try_clone_to_owned()?.into())),
            PeerStream::Secure(_) => Ok(None),
        }
    }
}

/// Writes and flushes, so that nothing stays in the TLS buffer.
pub(crate) async fn send(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

impl AsyncRead for PeerStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            PeerStream::Plain(socket) => Pin::new(socket).poll_read(context, buffer),
            PeerStream::Secure(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            PeerStream::Plain(socket) => Pin::new(socket).poll_write(context, bytes),
            PeerStream::Secure(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            PeerStream::Plain(socket) => Pin::new(socket).poll_write_vectored(context, slices),
            PeerStream::Secure(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            PeerStream::Plain(socket) => socket.is_write_vectored(),
            PeerStream::Secure(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            PeerStream::Plain(socket) => Pin::new(socket).poll_flush(context),
            PeerStream::Secure(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            PeerStream::Plain(socket) => Pin::new(socket).poll_shutdown(context),
            PeerStream::Secure(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::split_url;

    #[test]
    fn url_scheme_selects_tls() {
        assert_eq!(split_url("http://h:1/"), Some((false, "h:1")));
        assert_eq!(split_url("https://[::1]:1"), Some((true, "[::1]:1")));
        assert_eq!(split_url("ftp://h:1"), None);
    }
}
