//! Registry connections: direct or through a proxy, with or without TLS.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower_service::Service;

use crate::fence::Fence;
use crate::hosts::{RegistryOptions, host_without_port};
use crate::trust::TlsConfigCache;

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The HTTP connector for registries.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    trust: Arc<TlsConfigCache>,
    proxies: Arc<Matcher>,
    options: Arc<RegistryOptions>,
    fence: Option<Arc<Fence>>,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection to a registry or proxy.
pub(crate) struct RegistryConnection {
    stream: TokioIo<Box<dyn Stream>>,
    /// Whether the peer is an HTTP proxy, which needs absolute request URLs.
    is_proxied: bool,
}

impl RegistryConnection {
    fn new(stream: impl Stream + 'static) -> Self {
        Self {
            stream: TokioIo::new(Box::new(stream)),
            is_proxied: false,
        }
    }
}

impl Connection for RegistryConnection {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxied)
    }
}

impl Read for RegistryConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl Write for RegistryConnection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Connector {
    pub(crate) fn new(options: &Arc<RegistryOptions>, proxies: Arc<Matcher>, fence: Option<Arc<Fence>>) -> Self {
        let may_log_in = fence.is_none();
        Self {
            trust: Arc::new(TlsConfigCache::new(Arc::clone(options), may_log_in)),
            proxies,
            options: Arc::clone(options),
            fence,
        }
    }

    /// The fence that applies to a target.
    fn fence_for(&self, uri: &Uri) -> Option<&Fence> {
        let authority = uri.authority().map_or("", http::uri::Authority::as_str);
        let fence = self.fence.as_deref();
        fence.filter(|fence| !(fence.admits_registries && self.options.names(authority)))
    }

    async fn connect(self, uri: Uri) -> Result<RegistryConnection, BoxError> {
        let fence = self.fence_for(&uri);
        let Some(proxy) = proxy_for(&self.proxies, &uri) else {
            return self.connect_direct(uri.clone(), fence).await;
        };

        // Only the proxy may be able to resolve the name.
        if let Some(fence) = fence
            && let Ok(addresses) = resolve(&uri).await
        {
            fence.check(uri.host().unwrap_or_default(), &addresses)?;
        }

        let proxy_uri = proxy.uri().clone();
        if !matches!(proxy_uri.scheme_str(), Some("http" | "https")) {
            return Err(format!("proxy {proxy_uri}: only HTTP proxies are supported").into());
        }
        if uri.scheme_str() == Some("http") {
            let connection = self.connect_direct(proxy_uri, None).await?;
            return Ok(RegistryConnection {
                is_proxied: true,
                ..connection
            });
        }
        let mut tunnel = Tunnel::new(proxy_uri.clone(), DirectConnector(self.clone()));
        if let Some(user) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(user.clone());
        }
        let connection = tunnel
            .call(uri.clone())
            .await
            .map_err(|error| format!("proxy {proxy_uri}: {error}"))?;
        self.tls_handshake(connection.stream.into_inner(), &uri).await
    }

    async fn connect_direct(&self, uri: Uri, fence: Option<&Fence>) -> Result<RegistryConnection, BoxError> {
        let is_secure = uri.scheme_str() == Some("https");
        let (host, port) = host_and_port(&uri);
        let addresses = resolve(&uri).await?;
        if let Some(fence) = fence {
            fence.check(host, &addresses)?;
        }

        let stream = TcpStream::connect(addresses.as_slice()).await;
        let stream = stream.map_err(|error| format!("dial tcp {host}:{port}: {}", os_error_message(&error)))?;
        drop(stream.set_nodelay(true));
        if is_secure {
            self.tls_handshake(stream, &uri).await
        } else {
            Ok(RegistryConnection::new(stream))
        }
    }

    async fn tls_handshake(&self, stream: impl Stream + 'static, uri: &Uri) -> Result<RegistryConnection, BoxError> {
        let authority = uri.authority().map(http::uri::Authority::as_str).unwrap_or_default();
        let connector = self.trust.connector(authority)?;
        let name = ServerName::try_from(host_without_port(uri.host().unwrap_or_default()).to_owned())?;
        Ok(RegistryConnection::new(connector.connect(name, stream).await?))
    }
}

fn host_and_port(uri: &Uri) -> (&str, u16) {
    let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
    let host = host_without_port(uri.host().unwrap_or_default());
    (host, uri.port_u16().unwrap_or(default_port))
}

async fn resolve(uri: &Uri) -> Result<Vec<SocketAddr>, BoxError> {
    let (host, port) = host_and_port(uri);
    let addresses = tokio::net::lookup_host((host, port)).await;
    let addresses = addresses.map_err(|error| format!("dial tcp: lookup {host}: {}", os_error_message(&error)))?;
    Ok(addresses.collect())
}

/// Returns the proxy for a URI. Loopback addresses are never proxied.
pub(crate) fn proxy_for(proxies: &Matcher, uri: &Uri) -> Option<hyper_util::client::proxy::matcher::Intercept> {
    let host = host_without_port(uri.host()?);
    let is_loopback = host == "localhost"
        || host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|address| address.is_loopback());
    if is_loopback { None } else { proxies.intercept(uri) }
}

/// Formats an OS error in lower case, without the errno suffix.
fn os_error_message(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text).to_lowercase();
    let plain = text.strip_prefix("failed to lookup address information: ");
    plain.unwrap_or(&text).to_owned()
}

type ConnectFuture = Pin<Box<dyn Future<Output = Result<RegistryConnection, BoxError>> + Send>>;

impl Service<Uri> for Connector {
    type Response = RegistryConnection;
    type Error = BoxError;
    type Future = ConnectFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> ConnectFuture {
        let connecting = self.clone().connect(uri);
        Box::pin(async move {
            let connected = timeout(CONNECT_TIMEOUT, connecting).await;
            connected.unwrap_or_else(|_| Err("connection timed out".into()))
        })
    }
}

/// A connector that ignores proxy settings, used to reach the proxy itself.
#[derive(Debug, Clone)]
struct DirectConnector(Connector);

impl Service<Uri> for DirectConnector {
    type Response = RegistryConnection;
    type Error = BoxError;
    type Future = ConnectFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> ConnectFuture {
        let connector = self.0.clone();
        Box::pin(async move { connector.connect_direct(uri, None).await })
    }
}
