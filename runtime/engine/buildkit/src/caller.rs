//! gRPC calls to a BuildKit client, which acts as the server on its session connection.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;

use berth_engine::StallPolicy;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use tokio::sync::mpsc;

use berth_grpc::{Code, MessageReader, OutgoingBody, Status, check_header_status, encode_framed_message};

/// Capacity of the outgoing message queue. The sender waits when it is full.
const SEND_QUEUE_CAPACITY: usize = 16;

/// Makes gRPC calls to one build client. The client may stall legitimately, for example on a slow pipe or a
/// password prompt.
#[derive(Debug, Clone)]
pub(crate) struct SessionCaller {
    sender: SendRequest<OutgoingBody>,
    stall_timeout: StallPolicy,
}

impl SessionCaller {
    pub(crate) fn new(sender: SendRequest<OutgoingBody>, stall_timeout: StallPolicy) -> Self {
        Self { sender, stall_timeout }
    }

    /// Makes a unary call.
    pub(crate) async fn unary<A: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<A, Status> {
        let mut call = self.open_stream(method, HeaderMap::new());
        call.send(request).await?;
        call.close_send();
        let response = call.receive().await?;
        response.ok_or_else(|| Status::new(Code::Unavailable, format!("{method}: the client sent no response")))
    }

    /// Opens a bidirectional streaming call.
    pub(crate) fn open_stream(&self, method: &'static str, metadata: HeaderMap) -> StreamingCall {
        let (sender, messages) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let frames = stream::unfold(messages, |mut messages| async move {
            let message: Bytes = messages.recv().await?;
            Some((Ok(Frame::data(message)), messages))
        });
        let mut request = Request::new(StreamBody::new(frames).boxed_unsync());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(method);
        *request.headers_mut() = metadata;
        let headers = request.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        let mut connection = self.sender.clone();
        StreamingCall {
            sender: Some(sender),
            // `send_request` starts the call immediately, even before the response future is polled.
            responses: ResponseState::AwaitingHeaders(Box::pin(connection.send_request(request))),
            stall_timeout: self.stall_timeout.clone(),
        }
    }
}

/// Adds gRPC metadata. The values are percent-encoded only if one of them is illegal in an HTTP header; other
/// non-ASCII text is sent as is, because older clients cannot decode it.
pub(crate) fn add_metadata(headers: &mut HeaderMap, name: &'static str, values: &[String]) {
    let plain: Result<Vec<HeaderValue>, _> = values
        .iter()
        .map(|value| HeaderValue::from_bytes(value.as_bytes()))
        .collect();
    if let Ok(plain) = plain {
        for value in plain {
            headers.append(name, value);
        }
        return;
    }
    for value in values {
        let value = utf8_percent_encode(value, NON_ALPHANUMERIC).to_string();
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.append(name, value);
        }
    }
    if let Ok(name) = HeaderName::try_from(format!("{name}-encoded")) {
        headers.insert(name, HeaderValue::from_static("1"));
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>>;

/// The response side of a call. Some clients send response headers only after receiving a message.
enum ResponseState {
    AwaitingHeaders(ResponseFuture),
    Streaming(MessageReader<Incoming>),
}

/// An open streaming gRPC call.
pub(crate) struct StreamingCall {
    sender: Option<mpsc::Sender<Bytes>>,
    responses: ResponseState,
    stall_timeout: StallPolicy,
}

impl fmt::Debug for StreamingCall {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("StreamingCall").finish_non_exhaustive()
    }
}

impl StreamingCall {
    pub(crate) async fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        let closed = || Status::new(Code::Unavailable, "the client has ended the call");
        let sender = self.sender.as_ref().ok_or_else(closed)?;
        let sent = self
            .stall_timeout
            .wait(sender.send(encode_framed_message(message)))
            .await;
        sent.map_err(deadline_exceeded)?.map_err(|_| closed())
    }

    /// Closes the request stream.
    pub(crate) fn close_send(&mut self) {
        self.sender = None;
    }

    /// The next response message; `None` once the client finishes the call successfully.
    pub(crate) async fn receive<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let stall_timeout = self.stall_timeout.clone();
        stall_timeout
            .wait(self.receive_without_timeout())
            .await
            .map_err(deadline_exceeded)?
    }

    async fn receive_without_timeout<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        if let ResponseState::AwaitingHeaders(pending) = &mut self.responses {
            let response = pending
                .await
                .map_err(|error| Status::new(Code::Unavailable, format!("the session has ended: {error}")))?;
            check_header_status(response.headers())?;
            self.responses = ResponseState::Streaming(MessageReader::new(response.into_body()));
        }
        let ResponseState::Streaming(messages) = &mut self.responses else {
            return Ok(None);
        };
        match messages.next().await? {
            Some(message) => Ok(Some(message)),
            None => messages.final_status().map(|()| None),
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of a mapping")]
fn deadline_exceeded(error: io::Error) -> Status {
    Status::new(Code::DeadlineExceeded, error.to_string())
}
