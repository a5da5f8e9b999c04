//! The JSON gateway: `POST /v3/…` over HTTP/1.1. Streams send one response per line.

use super::call::Call;
use super::failure::RpcFailure;
use super::inbound::RpcRequestBody;
use super::outbound::{Encoding, Reply, ResponseStream};
use super::services::InFlightCall;
use crate::api::body::{self, Body};
use crate::api::{ApiResponse, AppState, error};
use crate::http::timeouts::ConnectionState;
use berth_grpc::Code;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use hyper::body::Incoming;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::{Instant, sleep_until};

/// Strips the `/v3/` prefix or its older aliases from a path.
pub(crate) fn method_path(path: &[u8]) -> Option<&[u8]> {
    let prefixes: [&[u8]; 3] = [b"/v3/", b"/v3beta/", b"/v3alpha/"];
    prefixes.into_iter().find_map(|prefix| path.strip_prefix(prefix))
}

/// Handles a JSON gateway request. `path` is the part after `/v3/`, as returned by [`method_path`].
pub(crate) async fn respond(
    app: &Arc<AppState>,
    state: &Arc<ConnectionState>,
    path: &[u8],
    request: Request<Incoming>,
) -> ApiResponse {
    let (head, incoming) = request.into_parts();
    let running = if head.method != Method::POST {
        Err(error::method_not_allowed("POST"))
    } else {
        let running = InFlightCall::start_by_gateway_path(path, &app.handle.shared, &state.account);
        running.ok_or_else(|| error::plain_text_response(StatusCode::NOT_FOUND, "Not Found\n"))
    };
    let mut running = match running {
        Ok(running) => running,
        Err(response) => {
            state.set_reading_body();
            body::drain_unused(incoming, head.headers.contains_key(header::EXPECT)).await;
            return response;
        }
    };

    let deadline = parse_deadline(&head.headers);
    let call = Call::new(app, &state.account, Encoding::Json, head.headers, &state.client);
    let reply = tokio::select! {
        biased;
        failure = wait_for_deadline(deadline) => Err(failure),
        reply = running.run(call, RpcRequestBody::Json(incoming, BytesMut::new())) => reply,
    };

    match reply {
        Ok(Reply::Complete(document)) => json_response(StatusCode::OK, Body::Full(document)),
        Ok(Reply::Streaming(chunks)) => {
            let open = ActiveStream {
                chunks: with_deadline(deadline, chunks),
                running,
                state: Arc::clone(state),
            };
            let lines = stream::unfold(Some(open), async |open| open?.next_line().await);
            let body = axum::body::Body::from_stream(lines.map(Ok::<_, Infallible>));
            json_response(StatusCode::OK, Body::Routed(body))
        }
        Err(failure) if running.is_stream() => {
            json_response(failure.http_status(), Body::Full(stream_error_line(&failure)))
        }
        Err(failure) => {
            let text = Value::from(&*failure.text);
            let document = format!(r#"{{"error":{text},"message":{text},"code":{}}}"#, failure.code);
            json_response(failure.http_status(), Body::Full(document.into()))
        }
    }
}

pub(super) fn parse_deadline(headers: &HeaderMap) -> Option<Instant> {
    Instant::now().checked_add(berth_http2::parse_timeout(headers.get("grpc-timeout")?.as_bytes())?)
}

/// Resolves at the deadline of a call, if it has one.
pub(super) async fn wait_for_deadline(deadline: Option<Instant>) -> RpcFailure {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
    RpcFailure::new(Code::DeadlineExceeded, "context deadline exceeded")
}

pub(super) fn with_deadline(deadline: Option<Instant>, mut chunks: ResponseStream) -> ResponseStream {
    let mut expired = Box::pin(wait_for_deadline(deadline));
    let next = move |context: &mut Context<'_>| match expired.as_mut().poll(context) {
        Poll::Ready(failure) => Poll::Ready(Some(Err(failure))),
        Poll::Pending => chunks.poll_next_unpin(context),
    };
    stream::poll_fn(next).boxed()
}

fn json_response(status: StatusCode, body: Body) -> ApiResponse {
    let mut response = ApiResponse::new(body);
    *response.status_mut() = status;
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// The final JSON line that reports a stream's error.
fn stream_error_line(failure: &RpcFailure) -> Bytes {
    let status = failure.http_status();
    let error = json!({
        "grpc_code": failure.code,
        "http_code": status.as_u16(),
        "message": failure.text,
        "http_status": status.canonical_reason(),
    });
    format!("{{\"error\":{error}}}\n").into()
}

/// A streaming response over HTTP/1.1. The connection's idle timeout is suspended while waiting for its next chunk.
pub(super) struct ActiveStream {
    pub(super) chunks: ResponseStream,
    pub(super) running: InFlightCall,
    pub(super) state: Arc<ConnectionState>,
}

impl ActiveStream {
    pub(super) async fn next_chunk(&mut self) -> Option<Result<Bytes, RpcFailure>> {
        self.state.set_processing();
        let next = self.chunks.next().await;
        match &next {
            Some(Ok(chunk)) => self.running.record_sent(chunk),
            Some(Err(failure)) => self.running.code = failure.code,
            None => self.running.code = 0,
        }
        next
    }

    async fn next_line(mut self) -> Option<(Bytes, Option<ActiveStream>)> {
        Some(match self.next_chunk().await? {
            Ok(chunk) => (chunk, Some(self)),
            Err(failure) => (stream_error_line(&failure), None),
        })
    }
}

impl Drop for ActiveStream {
    fn drop(&mut self) {
        self.state.set_idle();
    }
}
