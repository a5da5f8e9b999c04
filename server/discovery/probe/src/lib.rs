//! Health probes over the network, for the labels `berth.check.*` and for checks that containers register through
//! Consul's API. A probe talks to one address: it resolves no name and follows no redirect. The caller limits its time.
#![forbid(unsafe_code)]

mod grpc;
mod http;
mod options;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use berth_tls::{InsecureVerifier, SUPPORTED_TLS_VERSIONS, provider};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub use options::{Options, is_valid_header, is_valid_method};

/// The longest path of an HTTP probe.
pub const MAX_PATH_BYTES: usize = 1024;

/// What a probe does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request<'a> {
    /// Opens a connection.
    Tcp,
    /// Expects a status from 200 to 399.
    Http {
        /// See [`is_valid_path`].
        path: &'a str,
        /// Whether to use TLS.
        is_secure: bool,
    },
    /// Expects `SERVING` from gRPC's health service.
    Grpc {
        /// Empty for the whole server.
        service: &'a str,
        /// Whether to use TLS.
        is_secure: bool,
    },
}

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Whether it has passed.
    pub is_healthy: bool,
    /// The status of an HTTP response.
    pub status: Option<u16>,
    /// One line for people.
    pub output: String,
}

/// Whether a path can go into a request line.
#[must_use]
pub fn is_valid_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= MAX_PATH_BYTES && path.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Runs one probe with the default [`Options`].
pub async fn probe(address: SocketAddr, request: Request<'_>) -> Outcome {
    probe_with(address, request, Options::default()).await
}

/// Runs one probe. Of the `options`, its outcome shows only the method.
pub async fn probe_with(address: SocketAddr, request: Request<'_>, options: Options<'_>) -> Outcome {
    let (label, status, result) = match request {
        Request::Tcp => {
            let connected = TcpStream::connect(address).await;
            let result = connected.map(|_| "connected".to_owned());
            (
                format!("TCP {address}"),
                None,
                result.map_err(|error| error.to_string()),
            )
        }
        Request::Http { path, is_secure } => {
            let scheme = if is_secure { "https" } else { "http" };
            let (status, result) = http::check(address, path, is_secure, options).await;

            // Every lookup may show the outcome, and a query may hold a token.
            let path = path.split('?').next().unwrap_or_default();
            (
                format!("{} {scheme}://{address}{path}", options.method()),
                status,
                result,
            )
        }
        Request::Grpc { service, is_secure } => {
            let result = grpc::check(address, service, is_secure, options).await;
            (format!("gRPC {address}/{service}"), None, result)
        }
    };

    Outcome {
        is_healthy: result.is_ok(),
        status,
        output: format!("{label}: {}", result.unwrap_or_else(|failure| failure)),
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Connects, with TLS if a `protocol` is named for it. No CA knows a container's address, so any certificate passes.
async fn connect(address: SocketAddr, protocol: Option<&str>, options: Options<'_>) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(address).await?;
    let Some(protocol) = protocol else {
        return Ok(Box::new(stream));
    };
    let provider = Arc::new(provider());
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(SUPPORTED_TLS_VERSIONS)
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider)))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    let connector = TlsConnector::from(Arc::new(config));

    // TLS can name only a DNS name. For any other, the server gets none.
    let name = options
        .server_name
        .and_then(|name| ServerName::try_from(name.to_owned()).ok());
    let name = name.unwrap_or_else(|| ServerName::from(address.ip()));
    Ok(Box::new(connector.connect(name, stream).await?))
}
