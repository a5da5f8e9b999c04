//! The server side of the TLS handshake, with an error response for plain HTTP clients.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::close_lingering;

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
pub async fn reject_plain_http(mut socket: TcpStream) -> Result<TcpStream, TlsAcceptError> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 {
        return Err(TlsAcceptError::Io(io::ErrorKind::UnexpectedEof.into()));
    }
    // An HTTP request starts with an uppercase method name, a TLS handshake with byte 22.
    if first[0].is_ascii_uppercase() {
        socket.write_all(PLAIN_HTTP_RESPONSE).await?;
        close_lingering(socket).await;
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
            close_lingering(socket).await;
            Err(TlsAcceptError::Handshake(error))
        }
    }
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
