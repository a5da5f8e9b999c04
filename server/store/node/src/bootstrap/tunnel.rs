//! HTTP proxy support for reaching a discovery service.

use super::discovery::DiscoveryError;
use crate::error::BootstrapError;
use http::{Request, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

/// The port used when the HTTP proxy's address has none.
const DEFAULT_PORT: u16 = 80;

/// The address of an HTTP proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HttpProxy {
    pub(crate) address: String,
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

/// Turns a socket that is connected to the proxy into a tunnel to `address`, which is `host:port`.
pub(super) async fn open(socket: TcpStream, address: &str) -> Result<TcpStream, DiscoveryError> {
    let request = Request::connect(address).header(header::HOST, address);
    let request = request.body(String::new()).map_err(std::io::Error::other)?;

    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // The task ends with the upgrade, or when `sender` is dropped.
    berth_futures::spawn(connection.with_upgrades());
    let response = sender.send_request(request).await?;
    if !response.status().is_success() {
        return Err(DiscoveryError::Proxy(response.status()));
    }

    // In TLS the client speaks first, so hyper has read nothing of the tunnel.
    let tunnel = hyper::upgrade::on(response).await?.downcast::<TokioIo<TcpStream>>();
    Ok(tunnel.map_err(|_| DiscoveryError::InvalidResponse)?.io.into_inner())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Asks a proxy that sends `response` and then echoes.
    async fn open_with(response: &'static str) -> Result<TcpStream, DiscoveryError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(async move {
            let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
            let (mut reader, mut head) = (BufReader::new(reader), String::new());
            while reader.read_line(&mut head).await.unwrap() > 2 {}
            assert_eq!(head, "CONNECT a.example:443 HTTP/1.1\r\nhost: a.example:443\r\n\r\n");

            writer.write_all(response.as_bytes()).await.unwrap();
            tokio::io::copy(&mut reader, &mut writer).await
        });
        open(socket, "a.example:443").await
    }

    #[tokio::test]
    async fn a_tunnel_opens_unless_the_proxy_refuses() {
        for response in [
            "HTTP/1.0 200 Connection established\r\n\r\n",
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
        ] {
            let mut tunnel = open_with(response).await.unwrap();
            tunnel.write_u8(7).await.unwrap();
            assert_eq!(tunnel.read_u8().await.unwrap(), 7);
        }

        let error = open_with("HTTP/1.1 403 No\r\n\r\n").await.unwrap_err();
        assert_eq!(error.to_string(), "proxy CONNECT failed: status 403 Forbidden");
    }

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
