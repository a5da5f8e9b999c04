//! The server's part of a handshake, with words for those who speak no TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// After a refusal what still comes is taken for so long, and so much of it: a connection that is closed with unread bytes
/// takes back the answer that was sent on it.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_BYTES: usize = 64 << 10;

/// What HTTP clients hear that take the port for one without TLS; the words are those of Go's servers.
const PLAIN_HTTP_RESPONSE: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n\
    Content-Length: 48\r\nConnection: close\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Why a connection has no TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsAcceptError {
    /// The handshake failed: no certificate, one that is not believed, or no TLS at all.
    #[error("handshake failed")]
    Handshake(#[source] io::Error),
    /// The client speaks HTTP and no TLS; it was told.
    #[error("an HTTP request without TLS")]
    Plain,
    /// The client left, or the socket broke.
    #[error("connection broke")]
    Io(#[from] io::Error),
}

/// Waits for the first byte.
///
/// # Errors
/// The client leaves, or begins a request without TLS.
pub async fn await_hello(socket: TcpStream) -> Result<TcpStream, TlsAcceptError> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 {
        return Err(TlsAcceptError::Io(io::ErrorKind::UnexpectedEof.into()));
    }
    // A request begins with the name of a method, a handshake with the byte 22.
    if first[0].is_ascii_uppercase() {
        linger(socket, PLAIN_HTTP_RESPONSE).await;
        return Err(TlsAcceptError::Plain);
    }
    Ok(socket)
}

/// Makes TLS of a connection. Whoever is refused is told why, as far as TLS lets.
///
/// # Errors
/// The handshake fails.
pub async fn accept_tls(
    socket: TcpStream,
    config: Arc<ServerConfig>,
) -> Result<TlsStream<TcpStream>, TlsAcceptError> {
    match TlsAcceptor::from(config).accept(socket).into_fallible().await {
        Ok(stream) => Ok(stream),
        Err((error, socket)) => {
            linger(socket, &[]).await;
            Err(TlsAcceptError::Handshake(error))
        }
    }
}

/// Sends the last words and ends a connection so that they arrive.
async fn linger(mut socket: TcpStream, message: &[u8]) {
    let drain = async {
        socket.write_all(message).await?;
        socket.shutdown().await?;
        let (mut bytes, mut remaining) = ([0; 1_024], LINGER_BYTES);
        while remaining > 0 {
            match socket.read(&mut bytes).await? {
                0 => break,
                count => remaining = remaining.saturating_sub(count),
            }
        }
        Ok::<(), io::Error>(())
    };
    // Whoever does not listen has no more of it.
    drop(timeout(LINGER_TIME, drain).await);
}

#[cfg(test)]
mod tests {
    use super::PLAIN_HTTP_RESPONSE;

    #[test]
    fn plain_http_response_has_correct_content_length() {
        let text = String::from_utf8(PLAIN_HTTP_RESPONSE.to_vec()).expect("text");
        let (headers, body) = text.split_once("\r\n\r\n").expect("a head and a body");
        assert!(
            headers.contains(&format!("Content-Length: {}", body.len())),
            "{headers}"
        );
    }
}
