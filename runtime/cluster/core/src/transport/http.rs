//! HTTP client helpers that send a request over an open connection and buffer the response.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use berth_wire::message::{Message, Remedy};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Sleep, sleep, timeout};

use crate::error::ClusterError;
use crate::transport::tls::Duplex;

/// Maximum size of a buffered response, enough for a list of some ten thousand containers.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// A copy fails if its source falls silent for this long, as a pull does.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const JSON_MEDIA_TYPE: &str = "application/json";

/// One line of an engine's progress stream.
#[derive(Debug, Default, Deserialize)]
struct ProgressLine {
    error: Option<String>,
    #[serde(default)]
    remedies: Vec<Remedy>,
}

/// A response with its whole body.
#[derive(Debug, Clone)]
pub(crate) struct BufferedResponse {
    pub(crate) status: StatusCode,
    pub(crate) body: Bytes,
}

impl BufferedResponse {
    /// Parses the body as JSON.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> io::Result<T> {
        serde_json::from_slice(&self.body).map_err(io::Error::other)
    }

    /// Turns a non-2xx response into the engine's error.
    pub(crate) fn error_for_status(self) -> Result<Self, ClusterError> {
        if self.status.is_success() {
            return Ok(self);
        }
        Err(self.to_error())
    }

    /// The error of a non-2xx response. Its body is a [`Message`] as JSON, or else plain text, as when the peer server
    /// turns a connection away.
    fn to_error(&self) -> ClusterError {
        let message = match self.json::<Message>() {
            Ok(message) if !message.is_empty() => message,
            Ok(_) | Err(_) => String::from_utf8_lossy(&self.body).trim().into(),
        };
        ClusterError::Upstream(self.status, message)
    }

    /// Checks a JSON progress stream, whose last line holds the error, if any.
    pub(crate) fn check_progress_stream(self) -> Result<(), ClusterError> {
        let body = self.error_for_status()?.body;
        let text = String::from_utf8_lossy(&body);
        let last_line = text.lines().next_back().unwrap_or_default();
        let last: ProgressLine = berth_wire::json::from_str(last_line).unwrap_or_default();
        match last.error {
            Some(error) => Err(ClusterError::unavailable(Message::received(&error, &last.remedies))),
            None => Ok(()),
        }
    }
}

/// Percent-encodes a path segment or query value.
pub(crate) fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// The API path for an image, keeping the slashes in its name.
pub(crate) fn image_path(image: &str, action: &str) -> String {
    let parts: Vec<String> = image.split('/').map(url_encode).collect();
    format!("/images/{}/{action}", parts.join("/"))
}

/// Sends a request and reads its response, with a timeout.
pub(crate) async fn send_request(
    stream: impl Duplex + 'static,
    method: Method,
    target: &str,
    body: Bytes,
    limit: Duration,
) -> io::Result<BufferedResponse> {
    let request = Request::builder()
        .method(method)
        .uri(target)
        .header(header::CONTENT_TYPE, JSON_MEDIA_TYPE)
        .body(Full::new(body));
    send(stream, request.map_err(io::Error::other)?, limit).await
}

/// Sends a prepared request and buffers its response, with a timeout.
pub(crate) async fn send(
    stream: impl Duplex + 'static,
    mut request: Request<Full<Bytes>>,
    limit: Duration,
) -> io::Result<BufferedResponse> {
    let headers = request.headers_mut();
    headers.insert(header::HOST, HeaderValue::from_static("berth"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    let exchange = async { buffer_response(send_streaming(stream, request).await?).await };
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "request timed out");
    timeout(limit, exchange).await.map_err(|_| timed_out())?
}

/// Sends a request and reads the response headers. A background task drives the connection while the body is read.
pub(crate) async fn send_streaming<B>(
    stream: impl Duplex + 'static,
    request: Request<B>,
) -> io::Result<Response<Incoming>>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let mut sender = start_http_connection(stream).await?;
    sender.send_request(request).await.map_err(io::Error::other)
}

/// Sends a GET on a keep-alive connection.
pub(crate) async fn get(sender: &mut SendRequest<Empty<Bytes>>, target: &str) -> io::Result<BufferedResponse> {
    let request = Request::builder()
        .uri(target)
        .header(header::HOST, "berth")
        .body(Empty::new());
    let request = request.map_err(io::Error::other)?;
    sender.ready().await.map_err(io::Error::other)?;
    buffer_response(sender.send_request(request).await.map_err(io::Error::other)?).await
}

/// Performs the HTTP/1 handshake and spawns the connection task.
pub(crate) async fn start_http_connection<B>(stream: impl Duplex + 'static) -> io::Result<SendRequest<B>>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let handshake = http1::handshake(TokioIo::new(stream)).await;
    let (sender, connection) = handshake.map_err(io::Error::other)?;
    berth_futures::spawn(async move {
        if let Err(error) = connection.await {
            tracing::trace!(%error, "engine connection failed");
        }
    });
    Ok(sender)
}

/// A body that fails if it stalls once it has begun. The time that its reader takes does not count.
pub(crate) struct ProgressingBody {
    body: Incoming,
    limit: Duration,
    has_begun: bool,
    stall: Option<Pin<Box<Sleep>>>,
}

impl ProgressingBody {
    fn new(body: Incoming, limit: Duration) -> Self {
        Self {
            body,
            limit,
            has_begun: false,
            stall: None,
        }
    }
}

impl Body for ProgressingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) {
            this.has_begun = true;
            this.stall = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)));
        }
        if !this.has_begun {
            return Poll::Pending;
        }
        let stall = this.stall.get_or_insert_with(|| Box::pin(sleep(this.limit)));
        ready!(stall.as_mut().poll(context));
        let error = io::Error::new(io::ErrorKind::TimedOut, "the source has stopped sending");
        Poll::Ready(Some(Err(error)))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Sends a GET, and returns the body of a successful response.
pub(crate) async fn download(source: impl Duplex + 'static, target: &str) -> Result<ProgressingBody, ClusterError> {
    let failed = |error: io::Error| ClusterError::internal("calling an engine", &error);
    let request = Request::get(target)
        .header(header::HOST, "berth")
        .body(Empty::<Bytes>::new());
    let request = request.map_err(io::Error::other).map_err(failed)?;
    let response = send_streaming(source, request).await.map_err(failed)?;
    if response.status().is_success() {
        return Ok(ProgressingBody::new(response.into_body(), STALL_TIMEOUT));
    }
    Err(buffer_response(response).await.map_err(failed)?.to_error())
}

/// Streams one engine's GET response into a POST to another engine.
pub(crate) async fn stream_between(
    source: impl Duplex + 'static,
    from: &str,
    target: impl Duplex + 'static,
    to: &str,
) -> io::Result<BufferedResponse> {
    let request = |method, uri: &str| {
        Request::builder()
            .method(method)
            .uri(uri)
            .header(header::HOST, "berth")
            .header(header::CONNECTION, "close")
    };
    let download = request(Method::GET, from).body(Empty::new());
    let response = send_streaming(source, download.map_err(io::Error::other)?).await?;
    if !response.status().is_success() {
        return buffer_response(response).await;
    }
    let upload = request(Method::POST, to).header(header::CONTENT_TYPE, "application/x-tar");
    let body = ProgressingBody::new(response.into_body(), STALL_TIMEOUT);
    let upload = upload.body(body).map_err(io::Error::other)?;
    buffer_response(send_streaming(target, upload).await?).await
}

/// Reads the whole body of a response.
pub(crate) async fn buffer_response(response: Response<Incoming>) -> io::Result<BufferedResponse> {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(io::Error::other)?.to_bytes();
    Ok(BufferedResponse { status, body })
}

/// POSTs JSON to another host and returns the parsed response or its error.
pub(crate) async fn post_json<T: DeserializeOwned>(
    stream: impl Duplex + 'static,
    target: &str,
    document: &impl Serialize,
    limit: Duration,
) -> Result<T, ClusterError> {
    let body = serde_json::to_vec(document).unwrap_or_default();
    let failed = |error: io::Error| ClusterError::internal("asking another host of the cluster", &error);

    // With `Accept`, the peer server sends an error with its remedies, and not only its text.
    let request = Request::post(target)
        .header(header::CONTENT_TYPE, JSON_MEDIA_TYPE)
        .header(header::ACCEPT, JSON_MEDIA_TYPE)
        .body(Full::new(body.into()));
    let request = request.map_err(io::Error::other).map_err(failed)?;

    let response = send(stream, request, limit).await.map_err(failed)?;
    response.error_for_status()?.json().map_err(failed)
}

/// Like [`serde_json::from_value`], but reuses the slice deserializer to avoid monomorphizing large types twice.
pub(crate) fn from_value<T: serde::de::DeserializeOwned>(value: &serde_json::Value) -> serde_json::Result<T> {
    serde_json::from_slice(&serde_json::to_vec(value)?)
}

/// Reads a client's body leniently: anything but a matching object has none of the fields. Serde alone would also fill
/// a struct from an array, by position.
pub(crate) fn from_object<T: serde::de::DeserializeOwned + Default>(body: &serde_json::Value) -> T {
    if !body.is_object() {
        return T::default();
    }
    from_value(body).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn image_path_keeps_slashes() {
        assert_eq!(image_path("a/b:1", "json"), "/images/a/b%3A1/json");
    }

    #[tokio::test]
    async fn body_fails_when_its_source_stalls() {
        let (client, mut server) = tokio::io::duplex(4096);
        let respond = async {
            server.read_u8().await.unwrap();
            server
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx")
                .await
                .unwrap();
        };
        let (response, ()) = tokio::join!(send_streaming(client, Request::new(Empty::<Bytes>::new())), respond);
        let mut body = ProgressingBody::new(response.unwrap().into_body(), Duration::from_millis(10));
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "x");
        assert_eq!(body.frame().await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
