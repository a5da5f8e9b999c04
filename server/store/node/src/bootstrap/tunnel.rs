//! HTTP proxy support for reaching a discovery service.

use crate::error::BootstrapError;
use std::io;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The port used when the HTTP proxy's address has none.
const DEFAULT_PORT: u16 = 80;
/// Size limit for the headers of the proxy's CONNECT response.
const MAX_HEADER_BYTES: usize = 8 << 10;

/// The address of an HTTP proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HttpProxy {
    pub(crate) address: String,
}

/// Failure to open a CONNECT tunnel.
#[derive(Debug)]
pub(crate) enum TunnelError {
    Io(io::Error),
    Refused(&'static str),
}

impl From<io::Error> for TunnelError {
    fn from(error: io::Error) -> TunnelError {
        TunnelError::Io(error)
    }
}

impl HttpProxy {
    /// Parses `[http://]HOST[:PORT]`.
    pub(crate) fn parse(text: &str) -> Result<HttpProxy, BootstrapError> {
        let invalid = || BootstrapError::DiscoveryProxy { text: text.to_owned() };
        let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
        let is_forbidden = |c: char| matches!(c, '/' | '?' | '#' | '@' | '%') || !c.is_ascii_graphic();
        if address.is_empty() || address.contains(is_forbidden) {
            return Err(invalid());
        }
        let address = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => {
                if host.is_empty() || port.parse::<u16>().is_err() {
                    return Err(invalid());
                }
                address.to_owned()
            }
            Some(_) | None => format!("{address}:{DEFAULT_PORT}"),
        };
        Ok(HttpProxy { address })
    }
}

/// Opens a CONNECT tunnel to `host:port` on a socket connected to the proxy.
pub(crate) async fn open(socket: &mut TcpStream, address: &str) -> Result<(), TunnelError> {
    let request = format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let mut header = Vec::new();
    // Read byte by byte so as not to consume tunnel data after the headers. Requests are few, so this is cheap enough.
    while !header.ends_with(b"\r\n\r\n") {
        if header.len() >= MAX_HEADER_BYTES {
            return Err(TunnelError::Refused("response headers exceed the size limit"));
        }
        header.push(socket.read_u8().await?);
    }
    let mut tokens = header.split(|byte| *byte == b' ');
    let is_http = tokens.next().is_some_and(|token| token.starts_with(b"HTTP/1."));
    match tokens.next() {
        Some([b'2', ..]) if is_http => Ok(()),
        Some(_) if is_http => Err(TunnelError::Refused("request refused")),
        Some(_) | None => Err(TunnelError::Refused("response is not HTTP")),
    }
}

#[cfg(test)]
mod tests {
    use super::HttpProxy;

    #[test]
    fn parses_proxy_addresses() {
        for (text, address) in [
            ("bar.com", Some("bar.com:80")),
            ("http://bar.com:3128/", Some("bar.com:3128")),
            ("127.0.0.1:8080", Some("127.0.0.1:8080")),
            ("[::1]", Some("[::1]:80")),
            ("[::1]:1", Some("[::1]:1")),
            ("", None),
            ("%%", None),
            ("http://foo.com/%1", None),
            ("https://foo.com", None),
            ("foo:bar", None),
            ("user@foo:1", None),
        ] {
            let read = HttpProxy::parse(text).ok().map(|proxy| proxy.address);
            assert_eq!(read.as_deref(), address, "{text}");
        }
    }
}
