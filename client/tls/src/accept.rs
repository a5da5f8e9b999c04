//! The server side of the TLS handshake, with an error response for plain HTTP clients.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Time and byte limits for draining a rejected connection. Closing with unread data sends a TCP reset, which
/// can discard the error response.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_BYTES: usize = 64 << 10;

/// Response to plain HTTP on a TLS port. The text matches Go's HTTP server.
const PLAIN_HTTP_RESPONSE: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n\
    Content-Length: 48\r\nConnection: close\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Why accepting a TLS connection failed.
#[derive(Debug, thiserror::Error)]
pub enum TlsAcceptError {
    /// The handshake failed: the certificate is missing or untrusted, or the data is not TLS.
    #[error("handshake failed")]
    Handshake(#[source] io::Error),
    /// The client sent plain HTTP and received an error response.
    #[error("an HTTP request without TLS")]
    Plain,
    /// The client disconnected or the socket failed.
    #[error("connection broke")]
    Io(#[from] io::Error),
}

/// Peeks at the client's first byte to reject plain HTTP.
///
/// # Errors
/// If the client disconnects or sends plain HTTP.
pub async fn reject_plain_http(socket: TcpStream) -> Result<TcpStream, TlsAcceptError> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 {
        return Err(TlsAcceptError::Io(io::ErrorKind::UnexpectedEof.into()));
    }
    // An HTTP request starts with an uppercase method name, a TLS handshake with byte 22.
    if first[0].is_ascii_uppercase() {
        send_and_drain(socket, PLAIN_HTTP_RESPONSE).await;
        return Err(TlsAcceptError::Plain);
    }
    Ok(socket)
}

/// Performs the server TLS handshake. On failure, lingers so that the client receives the TLS alert.
///
/// # Errors
/// If the handshake fails.
pub async fn accept_tls(socket: TcpStream, config: Arc<ServerConfig>) -> Result<TlsStream<TcpStream>, TlsAcceptError> {
    match TlsAcceptor::from(config).accept(socket).into_fallible().await {
        Ok(stream) => Ok(stream),
        Err((error, socket)) => {
            send_and_drain(socket, &[]).await;
            Err(TlsAcceptError::Handshake(error))
        }
    }
}

/// Sends a final message, then drains the connection before closing so that the message is delivered.
async fn send_and_drain(mut socket: TcpStream, message: &[u8]) {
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
    // Draining the connection is best effort: errors and timeouts are ignored.
    drop(timeout(LINGER_TIME, drain).await);
}

#[cfg(test)]
mod tests {
    use super::PLAIN_HTTP_RESPONSE;

    #[test]
    fn plain_http_response_has_correct_content_length() {
        let text = String::from_utf8(PLAIN_HTTP_RESPONSE.to_vec()).expect("text");
        let (headers, body) = text.split_once("\r\n\r\n").expect("headers and a body");
        assert!(
            headers.contains(&format!("Content-Length: {}", body.len())),
            "{headers}"
        );
    }
}
