//! HTTP/1.1 requests over TCP or a Unix socket, with support for upgrading to a raw stream.

use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use berth_futures::slack::patient_timeout_at;
use berth_upgrade::clients::needs_same_release;
use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout};

use crate::endpoints::Endpoint;
use crate::error::SdkError;
use crate::pool::ConnectionPool;
use crate::release_check::ReleaseCheck;
use crate::streams::next_chunk;
use crate::tls::{self, ClientTls, TlsProblem};

/// Connect timeout. A dead host never responds, so give up in time to try the next endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// TCP keepalive idle time. Without keepalive, an idle watch on a dead or partitioned host would hang forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
/// Interval between keepalive probes, and the number of missed probes that closes the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 2;

/// Maximum size of a buffered response; a larger one is an error. It does not apply to a daemon's own store.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// A response from a daemon's own store that has begun fails after this long without a byte, as it does in the member.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum bytes of an unexpected response to quote in an error.
const MAX_EXCERPT_BYTES: usize = 200;

/// The body of a request.
pub(crate) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// An HTTP request.
#[derive(Debug)]
pub struct Call {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Body,
    limit: Option<Duration>,
}

/// A fully buffered HTTP response.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The complete response body.
    pub body: Bytes,
}

impl Answer {
    /// The body as text, with invalid UTF-8 replaced.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl Call {
    /// Creates a request without a body. `path` starts with a slash, may include a query, and is not escaped.
    #[must_use]
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            headers: HeaderMap::new(),
            body: bytes_body(Bytes::new()),
            limit: None,
        }
    }

    /// Sets the body and its content type.
    #[must_use]
    pub fn body(mut self, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        self.body = bytes_body(body.into());
        self.header(header::CONTENT_TYPE, HeaderValue::from_static(content_type))
    }

    /// Sets a header.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Sets the timeout between connecting and receiving the response headers.
    #[must_use]
    pub fn within(mut self, limit: Duration) -> Self {
        self.limit = Some(limit);
        self
    }

    pub(crate) fn stream(mut self, content_type: &'static str, body: Body) -> Self {
        self.body = body;
        self.header(header::CONTENT_TYPE, HeaderValue::from_static(content_type))
    }
}

/// Enables TCP keepalive so that a dead peer closes the connection.
fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

fn bytes_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

type Connecting = Pin<Box<dyn Future<Output = io::Result<UnixStream>> + Send>>;

/// Opens connections in place of dialing the endpoint. The wrapper keeps [`Transport`] unwind safe.
pub(crate) struct Connector(AssertUnwindSafe<Box<dyn Fn() -> Connecting + Send + Sync>>);

impl Connector {
    pub(crate) fn new<F>(connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<UnixStream>> + Send + 'static,
    {
        Self(AssertUnwindSafe(Box::new(move || Box::pin(connect()))))
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connector")
    }
}

/// An HTTP client for one endpoint.
#[derive(Debug, Clone)]
pub struct Transport {
    endpoint: Endpoint,
    tls: Option<ClientTls>,
    /// Whether to enable TCP keepalive.
    keepalive: bool,
    /// The connection pool; if `None`, each request opens its own connection.
    pool: Option<ConnectionPool>,
    connector: Option<Arc<Connector>>,
    /// Shared by all clones, so that a command asks once.
    release_check: Option<Arc<AssertUnwindSafe<ReleaseCheck>>>,
}

impl Transport {
    /// Creates a transport for `endpoint` without connecting.
    #[must_use]
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            tls: None,
            keepalive: true,
            pool: None,
            connector: None,
            release_check: None,
        }
    }

    pub(crate) fn with_connector(self, connector: Arc<Connector>) -> Self {
        Self {
            connector: Some(connector),
            ..self
        }
    }

    pub(crate) fn with_release_check(self) -> Self {
        Self {
            release_check: Some(Arc::default()),
            ..self
        }
    }

    pub(crate) fn is_own_store(&self) -> bool {
        self.connector.is_some() && !self.endpoint.is_behind_ssh()
    }

    /// Disables TCP keepalive so that connections survive network outages. Used for the engine, since an
    /// attach or exec session cannot resume on another server.
    #[must_use]
    pub(crate) fn without_keepalive(self) -> Self {
        Self {
            keepalive: false,
            ..self
        }
    }

    /// Sets the certificates to use for an `https` endpoint.
    #[must_use]
    pub fn with_tls(self, tls: Option<ClientTls>) -> Self {
        Self { tls, ..self }
    }

    /// Reuses connections that have been idle for less than `idle_timeout`.
    #[must_use]
    pub(crate) fn with_connection_pool(self, idle_timeout: Duration) -> Self {
        Self {
            pool: Some(ConnectionPool::new(idle_timeout)),
            ..self
        }
    }

    /// The server address.
    #[must_use]
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Sends a request and reads the whole response, regardless of status.
    ///
    /// # Errors
    /// [`SdkError::Connect`] and [`SdkError::Tls`] mean that the request was not processed; after any other
    /// error the outcome is unknown.
    pub async fn send(&self, call: Call) -> Result<Answer, SdkError> {
        boxed(async move {
            let Some(pool) = &self.pool else {
                let response = self.open(call).await?;
                return self.collect(response).await;
            };
            let (response, connection) = self.send_pooled(pool, call).await.inspect_err(|_| pool.clear())?;
            let reply = self.collect(response).await?;
            pool.put(connection);
            Ok(reply)
        })
        .await
    }

    /// Sends a request and returns once the response headers arrive.
    pub(crate) async fn open(&self, call: Call) -> Result<Response<Incoming>, SdkError> {
        self.check_release(&call).await?;
        self.open_unchecked(call).await
    }

    /// Fails if the request is only for a client of the engine's release, and this is none.
    fn check_release<'a>(&'a self, call: &Call) -> impl Future<Output = Result<(), SdkError>> + use<'a> {
        let is_needed = || needs_same_release(call.method.as_str(), &call.path);
        let (check, limit) = (self.release_check.as_ref().filter(|_| is_needed()), call.limit);
        async move {
            match check {
                Some(check) => boxed(check.run(self, limit)).await,
                None => Ok(()),
            }
        }
    }

    pub(crate) async fn open_unchecked(&self, call: Call) -> Result<Response<Incoming>, SdkError> {
        boxed(async move {
            let limit = call.limit;
            let mut connection = self.open_connection(limit).await?;
            let response = connection.send_request(self.build_request(call)?);
            self.with_timeout(limit, response)
                .await?
                .map_err(|error| self.broken_connection_error(error))
        })
        .await
    }

    /// Sends a request on a pooled connection, or on a new one if none is usable.
    async fn send_pooled(
        &self,
        pool: &ConnectionPool,
        call: Call,
    ) -> Result<(Response<Incoming>, SendRequest<Body>), SdkError> {
        let limit = call.limit;
        let check = self.check_release(&call);
        let request = self.build_request(call)?;
        let connect = async {
            match pool.take().await {
                Some(idle) => Ok(idle),
                None => self.open_connection(limit).await,
            }
        };

        // The handshake takes no time of its own while the engine is asked for its release.
        let ((), mut connection) = tokio::try_join!(check, connect)?;
        let request = match self.with_timeout(limit, connection.try_send_request(request)).await? {
            Ok(response) => return Ok((response, connection)),
            Err(mut failed) => match failed.take_message() {
                // The request was never sent, so it is safe to retry.
                Some(unsent) => unsent,
                None => return Err(self.broken_connection_error(failed.into_error())),
            },
        };

        let mut connection = self.open_connection(limit).await?;
        let response = self.with_timeout(limit, connection.send_request(request)).await?;
        Ok((
            response.map_err(|error| self.broken_connection_error(error))?,
            connection,
        ))
    }

    /// Opens a new connection, through the connector if there is one. `limit` can only shorten [`CONNECT_TIMEOUT`].
    async fn open_connection(&self, limit: Option<Duration>) -> Result<SendRequest<Body>, SdkError> {
        if let Some(connector) = &self.connector {
            let stream = self.connect(limit, (*connector.0)()).await?;
            return self.handshake(stream).await;
        }

        match &self.endpoint {
            Endpoint::Tcp {
                host,
                port,
                tls: uses_tls,
            } => {
                let host = host.trim_start_matches('[').trim_end_matches(']');
                let stream = self.connect(limit, TcpStream::connect((host, *port))).await?;

                // Disable Nagle's algorithm: a request is one small write, so buffering only adds latency.
                drop(stream.set_nodelay(true));
                if self.keepalive {
                    // Ignore errors: the connection works without keepalive unless the peer dies.
                    drop(enable_keepalive(&stream));
                }

                if !uses_tls {
                    return self.handshake(stream).await;
                }
                let stream = tls::connect(self.tls.as_ref(), stream, host).await;
                let stream = stream.map_err(|source| self.tls_error(source))?;
                self.handshake(stream).await
            }
            Endpoint::Unix(path) => {
                let stream = self.connect(limit, UnixStream::connect(path)).await?;
                self.handshake(stream).await
            }
        }
    }

    async fn connect<S>(
        &self,
        limit: Option<Duration>,
        connecting: impl Future<Output = io::Result<S>>,
    ) -> Result<S, SdkError> {
        let limit = limit.map_or(CONNECT_TIMEOUT, |limit| limit.min(CONNECT_TIMEOUT));
        let connected = timeout(limit, connecting).await;
        connected
            .unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut)))
            .map_err(|source| SdkError::Connect {
                endpoint: self.endpoint.clone(),
                source,
            })
    }

    async fn handshake<S>(&self, stream: S) -> Result<SendRequest<Body>, SdkError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let result = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = result.map_err(|error| self.broken_connection_error(error))?;
        // Drive the HTTP connection in a background task, which exits once the request sender is dropped and
        // the last response is read or dropped.
        berth_futures::spawn(connection.with_upgrades());
        Ok(sender)
    }

    /// Waits for the response headers, with an optional timeout.
    async fn with_timeout<A>(&self, limit: Option<Duration>, reply: impl Future<Output = A>) -> Result<A, SdkError> {
        let Some((limit, deadline)) = limit.and_then(|limit| Some((limit, Instant::now().checked_add(limit)?))) else {
            return Ok(reply.await);
        };
        let result = patient_timeout_at(deadline, reply).await;
        result.map_err(|_| SdkError::TimedOut {
            endpoint: self.endpoint.clone(),
            seconds: limit.as_secs(),
        })
    }

    fn build_request(&self, call: Call) -> Result<Request<Body>, SdkError> {
        let host = HeaderValue::from_str(&self.endpoint.authority()).map_err(|_| SdkError::Unsendable {
            what: "a host name",
            text: self.endpoint.authority(),
        })?;
        let uri = call.path.parse::<http::Uri>().map_err(|_| SdkError::Unsendable {
            what: "a path",
            text: call.path,
        })?;
        let mut request = Request::new(call.body);
        *request.method_mut() = call.method;
        *request.uri_mut() = uri;
        *request.headers_mut() = call.headers;
        request.headers_mut().insert(header::HOST, host);
        let agent = HeaderValue::from_static(concat!("berth/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(header::USER_AGENT, agent);
        Ok(request)
    }

    /// Reads the whole response body.
    pub(crate) async fn collect(&self, response: Response<Incoming>) -> Result<Answer, SdkError> {
        let (parts, mut incoming) = response.into_parts();
        let mut body = Vec::new();
        loop {
            // A long poll sends nothing until its event.
            let limit = (self.is_own_store() && !body.is_empty()).then_some(STALL_TIMEOUT);
            let chunk = self.with_timeout(limit, next_chunk(&mut incoming)).await?;
            let chunk = chunk.map_err(|source| SdkError::Broken {
                endpoint: self.endpoint.clone(),
                source: Box::new(source),
            })?;
            let Some(chunk) = chunk else { break };
            if !self.is_own_store() && body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(SdkError::TooLong {
                    endpoint: self.endpoint.clone(),
                    limit: MAX_RESPONSE_BYTES,
                });
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Answer {
            status: parts.status,
            headers: parts.headers,
            body: body.into(),
        })
    }

    fn tls_error(&self, source: TlsProblem) -> SdkError {
        SdkError::Tls {
            endpoint: self.endpoint.clone(),
            source,
        }
    }

    pub(crate) fn broken_connection_error(&self, error: hyper::Error) -> SdkError {
        if let Some(alert) = tls::find_alert(&error) {
            return self.tls_error(alert);
        }
        SdkError::Broken {
            endpoint: self.endpoint.clone(),
            source: Box::new(error),
        }
    }

    /// Builds the error for a response that is not valid for the API.
    pub(crate) fn unexpected_response_error(&self, reply: &Answer) -> SdkError {
        let text = reply.text();
        let end = (0..=MAX_EXCERPT_BYTES.min(text.len()))
            .rev()
            .find(|at| text.is_char_boundary(*at))
            .unwrap_or(0);
        SdkError::Unexpected {
            endpoint: self.endpoint.clone(),
            status: reply.status.as_u16(),
            text: text[..end].trim().to_owned(),
        }
    }
}
