//! Bootstrap through a discovery URL: a directory in another store where members register until their number
//! reaches `_config/size`.

use crate::bootstrap::tunnel::{self, HttpProxy};
use crate::bootstrap::{MAX_INITIAL_MEMBERS, member_id};
use crate::config::{InitialCluster, InitialMember};
use crate::error::BootstrapError;
use crate::peers::wire::{self, PeerStream};
use crate::tls::{ClientTls, ClientTlsSettings, HandshakeError};
use berth_wire::etcd::Node;
use berth_wire::failure::chain;
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// How long to wait for the other members before startup fails. The registration remains, and the next start reuses it.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// Poll interval for the discovery directory, and the backoff after a failed request.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Response size limit, large enough to list the registrations of a maximum-size cluster.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// A failed discovery request. All variants but `Fatal` are retried.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error("{0}")]
    Fatal(#[from] BootstrapError),
    #[error("cannot connect")]
    Io(#[from] std::io::Error),
    #[error("TLS handshake failed: {}", chain(.0))]
    Tls(#[from] HandshakeError),
    #[error("request timed out")]
    Timeout,
    #[error("HTTP request failed")]
    Http(#[from] hyper::Error),
    #[error("invalid response")]
    InvalidResponse,
    #[error("status {0}")]
    Status(StatusCode),
    #[error("proxy CONNECT failed: status {0}")]
    Proxy(StatusCode),
}

/// HTTP client for the discovery directory.
struct DiscoveryClient {
    url: String,
    /// TLS connector that trusts the system CAs; set only for an HTTPS discovery URL.
    tls: Option<Arc<ClientTls>>,
    address: String,
    path: String,
    /// The proxy that requests go through, if any.
    proxy: Option<HttpProxy>,
}

/// Registers this member, waits for the others, and returns the initial cluster.
pub(crate) async fn join(
    url: &str,
    proxy: Option<&str>,
    name: &str,
    peer_urls: &[String],
) -> Result<InitialCluster, BootstrapError> {
    let client = DiscoveryClient::new(url, proxy)?;
    let id = format!("{:x}", member_id(peer_urls, url));
    let pairs = peer_urls.iter().map(|peer| format!("{name}={peer}"));
    let value = pairs.collect::<Vec<_>>().join(",");
    tracing::info!(url, member = id, "registering with the discovery service");
    let members = wait_for_members(&client, async || client.register_and_poll(&id, &value).await).await?;
    Ok(InitialCluster {
        members,
        token: url.to_owned(),
        existing: false,
    })
}

/// Waits for the complete member list without registering.
pub(crate) async fn discover_without_registering(
    url: &str,
    proxy: Option<&str>,
) -> Result<Vec<InitialMember>, BootstrapError> {
    let client = DiscoveryClient::new(url, proxy)?;
    tracing::info!(url, "discovering cluster members");
    wait_for_members(&client, async || client.poll_members().await).await
}

/// Polls until the member list is complete or the timeout expires.
async fn wait_for_members(
    client: &DiscoveryClient,
    mut poll: impl AsyncFnMut() -> Result<Option<Vec<InitialMember>>, DiscoveryError>,
) -> Result<Vec<InitialMember>, BootstrapError> {
    let url = client.url.as_str();
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    let mut last_error = String::new();
    loop {
        let pause = match poll().await {
            Ok(Some(members)) => return Ok(members),
            Ok(None) => POLL_INTERVAL,
            Err(DiscoveryError::Fatal(error)) => return Err(error),
            Err(error) => {
                let text = error.to_string();
                if text != last_error {
                    tracing::warn!(url, error = text, "discovery request failed; retrying");
                    last_error = text;
                }
                RETRY_BACKOFF
            }
        };
        if Instant::now() >= deadline {
            return Err(BootstrapError::DiscoveryTimeout { url: url.to_owned() });
        }
        tokio::time::sleep(pause).await;
    }
}

impl DiscoveryClient {
    fn new(url: &str, proxy: Option<&str>) -> Result<DiscoveryClient, BootstrapError> {
        let invalid = || BootstrapError::DiscoveryUrl { url: url.to_owned() };
        let (secure, rest) = wire::split_url(url).ok_or_else(invalid)?;
        let (address, path) = rest.split_once('/').ok_or_else(invalid)?;
        let path = path.trim_end_matches('/');
        if address.is_empty() || path.is_empty() || path.contains(['?', '#', ' ']) {
            return Err(invalid());
        }

        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = if has_port {
            address.to_owned()
        } else {
            format!("{address}:{}", if secure { 443 } else { 80 })
        };
        let tls = match secure {
            true => Some(ClientTls::open(ClientTlsSettings::default()).map_err(BootstrapError::DiscoveryTls)?),
            false => None,
        };
        Ok(DiscoveryClient {
            url: url.to_owned(),
            tls: tls.map(Arc::new),
            address,
            path: format!("/{path}"),
            proxy: proxy.map(HttpProxy::parse).transpose()?,
        })
    }

    /// The expected cluster size.
    async fn fetch_cluster_size(&self) -> Result<usize, DiscoveryError> {
        let (status, size) = self.request(Method::GET, "/_config/size", None).await?;
        let size = match status {
            StatusCode::OK => size.and_then(|node| node.value?.trim().parse().ok()),
            StatusCode::NOT_FOUND => None,
            other => return Err(DiscoveryError::Status(other)),
        };
        let size = size.filter(|size| (1..=MAX_INITIAL_MEMBERS).contains(size));
        Ok(size.ok_or_else(|| BootstrapError::DiscoverySize { url: self.url.clone() })?)
    }

    /// Polls once without registering. Returns the members if all have registered.
    async fn poll_members(&self) -> Result<Option<Vec<InitialMember>>, DiscoveryError> {
        let size = self.fetch_cluster_size().await?;
        let mut registered = self.registrations().await?;
        registered.truncate(size);
        if registered.len() < size {
            return Ok(None);
        }
        parse_members(registered).map(Some)
    }

    /// Polls once, registering this member if necessary. Returns the members if all have registered.
    async fn register_and_poll(&self, id: &str, value: &str) -> Result<Option<Vec<InitialMember>>, DiscoveryError> {
        let size = self.fetch_cluster_size().await?;
        let mut registered = self.registrations().await?;

        let is_registered = registered.iter().any(|(registered_id, _)| registered_id == id);
        if !is_registered && registered.len() < size {
            let (status, _) = self
                .request(Method::PUT, &format!("/{id}?prevExist=false"), Some(value))
                .await?;
            // The key may already exist because this member registered before a restart.
            if status != StatusCode::CREATED && status != StatusCode::PRECONDITION_FAILED {
                return Err(DiscoveryError::Status(status));
            }
            registered = self.registrations().await?;
        }

        // Only the first `size` registrations form the cluster.
        registered.truncate(size);
        let url = || self.url.clone();
        match registered.iter().find(|(registered_id, _)| registered_id == id) {
            Some((_, registered_value)) if registered_value == value => {}
            Some(_) => return Err(DiscoveryError::Fatal(BootstrapError::DiscoveryDuplicate { url: url() })),
            None if registered.len() < size => return Err(DiscoveryError::InvalidResponse),
            None => return Err(DiscoveryError::Fatal(BootstrapError::DiscoveryFull { url: url() })),
        }

        if registered.len() < size {
            return Ok(None);
        }
        parse_members(registered).map(Some)
    }

    /// Member IDs and values, in registration order.
    async fn registrations(&self) -> Result<Vec<(String, String)>, DiscoveryError> {
        let (status, node) = self.request(Method::GET, "", None).await?;
        if status == StatusCode::NOT_FOUND {
            return Ok(Vec::new());
        }
        let node = node.filter(|_| status == StatusCode::OK);
        let mut nodes = node.ok_or(DiscoveryError::Status(status))?.nodes;
        nodes.sort_by_key(|node| node.created_index);
        let entries = nodes.into_iter().filter_map(|node| {
            let id = node.key.rsplit('/').next()?.to_owned();
            let hidden = id.starts_with('_');
            node.value.filter(|_| !hidden).map(|value| (id, value))
        });
        Ok(entries.collect())
    }

    /// Sends a request and returns the status and the response's v2 node, if any.
    async fn request(
        &self,
        method: Method,
        rest: &str,
        value: Option<&str>,
    ) -> Result<(StatusCode, Option<Node>), DiscoveryError> {
        let result = timeout(REQUEST_TIMEOUT, self.send_http_request(method, rest, value)).await;
        let (status, body) = result.map_err(|_| DiscoveryError::Timeout)??;
        let document: Option<DiscoveryResponse> = serde_json::from_slice(&body).ok();
        Ok((status, document.and_then(|document| document.node)))
    }

    /// Connects to the discovery service or to its proxy. For HTTPS, a proxy is asked to open a tunnel.
    async fn connect(&self) -> Result<PeerStream, DiscoveryError> {
        let dial_address = match &self.proxy {
            Some(proxy) => &proxy.address,
            None => &self.address,
        };
        let mut socket = TcpStream::connect(dial_address.as_str()).await?;
        let Some(tls) = &self.tls else {
            return Ok(PeerStream::Plain(socket));
        };

        if self.proxy.is_some() {
            socket = tunnel::open(socket, &self.address).await?;
        }
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        Ok(PeerStream::Secure(Box::new(tls.connect(socket, host).await?)))
    }

    /// Sends one request on a new connection. `rest` is appended to the path of the discovery directory.
    async fn send_http_request(
        &self,
        method: Method,
        rest: &str,
        value: Option<&str>,
    ) -> Result<(StatusCode, Bytes), DiscoveryError> {
        let socket = self.connect().await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        // Drive hyper's connection on its own task, which exits when `sender` is dropped.
        let driver = berth_futures::spawn(connection);

        let mut target = format!("{}{rest}", self.path);
        // Without a tunnel, the proxy reads the request and needs the whole URL.
        if self.proxy.is_some() && self.tls.is_none() {
            target = format!("http://{}{target}", self.address);
        }
        let form = value.map_or(String::new(), |value| {
            let encoded = percent_encoding::utf8_percent_encode(value, percent_encoding::NON_ALPHANUMERIC);
            format!("value={encoded}")
        });
        let request = Request::builder()
            .method(method)
            .uri(target)
            .header(header::HOST, &self.address)
            .header(header::CONNECTION, "close")
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Full::new(Bytes::from(form)))
            .map_err(|_| DiscoveryError::InvalidResponse)?;

        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        driver.abort();
        Ok((status, body.map_err(|_| DiscoveryError::InvalidResponse)?.to_bytes()))
    }
}

fn parse_members(registered: Vec<(String, String)>) -> Result<Vec<InitialMember>, DiscoveryError> {
    let values: Vec<String> = registered.into_iter().map(|(_, value)| value).collect();
    Ok(InitialCluster::parse(&values.join(","))?)
}

/// The part of a v2 response that discovery needs.
#[derive(serde::Deserialize)]
struct DiscoveryResponse {
    node: Option<Node>,
}

#[cfg(test)]
mod tests {
    use super::DiscoveryClient;

    #[test]
    fn parses_discovery_urls() {
        let read = |url: &str| {
            DiscoveryClient::new(url, None)
                .ok()
                .map(|client| (client.address, client.path))
        };
        let is = |address: &str, path: &str| Some((address.to_owned(), path.to_owned()));
        assert_eq!(read("http://h:4001/v2/keys/t/"), is("h:4001", "/v2/keys/t"));
        assert_eq!(read("http://h/v2/keys/t"), is("h:80", "/v2/keys/t"));
        assert_eq!(read("http://[::1]:4001/t"), is("[::1]:4001", "/t"));
        assert_eq!(read("https://h/t"), is("h:443", "/t"));
        for invalid in [
            "ftp://h/t",
            "h/t",
            "http://h:1",
            "http://h:1/",
            "http:///t",
            "http://h/t?x=1",
        ] {
            assert!(read(invalid).is_none(), "{invalid}");
        }
    }
}
