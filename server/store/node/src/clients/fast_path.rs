//! Fast path for simple `/v2/keys` requests: one small loop reads, parses, executes and responds, without
//! hyper. Any other request (see `head`) is left in the buffer, and hyper takes over the connection.

pub(crate) mod head;

use crate::api::body::Body;
use crate::api::error::KeysError;
use crate::api::{ApiResponse, AppState};
use crate::backlog::StalledResponse;
use crate::budget::MemoryGuard;
use crate::clients::listener::Phase;
use crate::clients::streaming::append_title_case;
use crate::http::date::Date;
use crate::http::path::{self, ParsedPath};
use crate::http::socket::Socket;
use crate::http::timeouts::{HEADER_TIMEOUT_MS, MIN_PROGRESS_BYTES, STALL_TIMEOUT_MS, TrackedSocket};
use crate::json;
use crate::metrics::Metrics;
use crate::requests::SharedNodeState;
use crate::v2::auth::{self, AuthorizedRequest};
use crate::v2::keys::{self, KeysResponse};
use crate::v2::keys_parse::{self, KeysRequest};
use bytes::{Buf as _, Bytes, BytesMut};
use head::{HeadParseResult, RequestHead};
use http::StatusCode;
use std::pin::pin;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

/// Maximum fast-path request size, including the body; larger requests go to hyper. Limits an idle connection's memory.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// Buffer space reserved per read; most requests arrive in a single read.
const READ_BUFFER_BYTES: usize = 2 << 10;
/// Responses to pipelined requests are batched up to this size.
const MAX_BATCH_BYTES: usize = 64 << 10;
/// Bytes of a large response to write before yielding to other connections.
const WRITE_CHUNK_BYTES: usize = 256 << 10;
/// Output buffer capacity retained between responses.
const RETAINED_BUFFER_BYTES: usize = 4 << 10;

/// What to do with a connection when the fast path returns.
pub(crate) enum NextStep {
    /// Close the connection.
    Close,
    /// Hand over to hyper; the next request is still unconsumed in the buffer.
    Hyper,
    /// Send a streaming response.
    Stream(ApiResponse),
}

/// Pre-encoded headers shared by all successful responses, from after the status line up to the `X-Etcd-Index` value.
#[derive(Debug)]
pub(crate) struct CommonHeaders {
    headers: Vec<u8>,
}

impl CommonHeaders {
    pub(crate) fn new(app: &AppState) -> CommonHeaders {
        let mut headers = b"Content-Type: application/json\r\nX-Etcd-Cluster-Id: ".to_vec();
        headers.extend_from_slice(app.cluster_id.as_bytes());
        headers.extend_from_slice(b"\r\nX-Etcd-Index: ");
        CommonHeaders { headers }
    }
}

/// The client disconnected or timed out, or the node is shutting down.
struct ConnectionClosed;

/// Serves requests until one does not qualify for the fast path.
pub(crate) async fn serve<S: Socket>(
    io: &mut TrackedSocket<S>,
    app: &AppState,
    common_headers: &CommonHeaders,
    shared: &SharedNodeState,
    phase: &mut watch::Receiver<Phase>,
) -> NextStep {
    let mut phases = phase.clone();
    let mut draining = pin!(phases.wait_for(|phase| *phase > Phase::Open));
    let mut timer = pin!(tokio::time::sleep(Duration::from_millis(HEADER_TIMEOUT_MS)));
    let mut connection = Connection {
        io,
        shared,
        phase,
        out: Vec::new(),
        date: Date::default(),
    };

    let mut is_reading_body = false;
    loop {
        let (request, request_memory) = match connection.next_request(app) {
            BufferedRequest::Request(request, request_memory) => (request, request_memory),
            BufferedRequest::Partial { has_head } => {
                // Send the responses to earlier requests before waiting for more input.
                if connection.flush().await.is_err() {
                    return NextStep::Close;
                }

                if has_head && !is_reading_body {
                    connection.io.state.set_reading_body();
                }
                is_reading_body = has_head;
                if !connection.io.read_ahead.is_empty() {
                    connection.io.state.record_received();
                }

                connection.io.read_ahead.reserve(READ_BUFFER_BYTES);
                tokio::select! {
                    biased;
                    read = connection.io.socket.read_buf(&mut connection.io.read_ahead) => match read {
                        Ok(0) | Err(_) => return NextStep::Close,
                        Ok(_) => connection.io.state.record_received(),
                    },
                    () = timer.as_mut() => match connection.io.state.next_check() {
                        Some(left) => timer.as_mut().reset(Instant::now() + left),
                        None => return connection.close_slow_client(),
                    },
                    _ = draining.as_mut() => return NextStep::Close,
                }
                continue;
            }
            BufferedRequest::Other => {
                return match connection.flush().await {
                    Ok(()) => NextStep::Hyper,
                    Err(ConnectionClosed) => NextStep::Close,
                };
            }
        };

        is_reading_body = false;
        match connection.respond(app, common_headers, request).await {
            Ok(None) => {}
            Ok(Some(response)) => return NextStep::Stream(response),
            Err(ConnectionClosed) => return NextStep::Close,
        }
        drop(request_memory);

        if *connection.phase.borrow() > Phase::Open {
            // Ignore flush errors: the connection is closing anyway.
            drop(connection.flush().await);
            return NextStep::Close;
        }
    }
}

/// The result of parsing the start of the read buffer.
enum BufferedRequest {
    /// A complete request, consumed from the buffer, with a guard that accounts for its memory until the
    /// response is done.
    Request(Result<AuthorizedRequest, KeysError>, MemoryGuard),
    /// An incomplete request. With `has_head`, the headers are complete and only body bytes are missing.
    Partial { has_head: bool },
    /// A request that hyper must handle.
    Other,
}

/// A response that the client is not reading.
struct Stall {
    /// The offset at which writing blocked.
    offset: usize,
    /// When the connection is closed, unless the client has read [`MIN_PROGRESS_BYTES`] more.
    deadline: Instant,
    /// Accounts for the response's memory.
    backlog_entry: StalledResponse,
}

struct Connection<'a, S> {
    io: &'a mut TrackedSocket<S>,
    shared: &'a SharedNodeState,
    phase: &'a mut watch::Receiver<Phase>,
    /// Encoded responses not yet written to the socket.
    out: Vec<u8>,
    date: Date,
}

impl<S: Socket> Connection<'_, S> {
    /// Takes the next request from the read buffer, if it is complete and qualifies for the fast path.
    fn next_request(&mut self, app: &AppState) -> BufferedRequest {
        let ahead = &mut self.io.read_ahead;
        let head = match head::parse(ahead) {
            HeadParseResult::Complete(head) => head,
            HeadParseResult::Partial if ahead.len() < MAX_REQUEST_BYTES => {
                return BufferedRequest::Partial { has_head: false };
            }
            HeadParseResult::Partial | HeadParseResult::Other => return BufferedRequest::Other,
        };

        let length = head.length + head.body_length;
        let ParsedPath::Clean(path) = path::parse(head.path) else {
            return BufferedRequest::Other;
        };
        let key = path.strip_prefix(b"/v2/keys").unwrap_or_default();
        let is_ready = app.enable_v2 && app.catch_up.is_done();
        let is_key_path = key.is_empty() || key.starts_with(b"/");
        let client = &self.io.state.client;
        let is_known_host = client.is_identified() || app.web_pages.allows_host(client.arrival, head.host);
        if !is_ready || length > MAX_REQUEST_BYTES || !is_key_path || !is_known_host {
            return BufferedRequest::Other;
        }
        if ahead.len() < length {
            return BufferedRequest::Partial { has_head: true };
        }

        let body = &ahead[head.length..length];
        let admitted = app.handle.check_serves_clients().map_err(KeysError::from);
        let request = admitted
            .and_then(|()| parse_request(&head, key, body))
            .and_then(|request| auth::authorize_without_password(app, &self.io.state, key, request));

        // Count only the memory beyond a small request's, which the fixed per-connection overhead already covers.
        let extra_bytes = 2 * length.saturating_sub(READ_BUFFER_BYTES);
        let request_memory = self.io.state.account.track_memory(extra_bytes);
        ahead.advance(length);
        BufferedRequest::Request(request, request_memory)
    }

    /// Executes a request and buffers its response. A streaming response is returned instead.
    async fn respond(
        &mut self,
        app: &AppState,
        common_headers: &CommonHeaders,
        authorized: Result<AuthorizedRequest, KeysError>,
    ) -> Result<Option<ApiResponse>, ConnectionClosed> {
        let outcome = match authorized {
            Ok(authorized) => {
                let waits = authorized.request.may_block();
                // Suspend the connection's timeouts only for requests that may wait; the others complete immediately.
                if waits {
                    self.io.state.set_processing();
                }
                // Responses to earlier pipelined requests must not wait for this one.
                if !self.out.is_empty() && (waits || self.out.len() >= MAX_BATCH_BYTES) {
                    self.flush().await?;
                }

                let mut work = pin!(keys::execute(app, &self.io.state, authorized));
                tokio::select! {
                    biased;
                    outcome = work.as_mut() => outcome,
                    _ = self.phase.wait_for(|phase| *phase == Phase::Aborted) => return Err(ConnectionClosed),
                }
            }
            Err(failure) => Err(failure),
        };

        match outcome {
            Ok(success) if matches!(success.body, Body::Watch(_)) => {
                self.flush().await?;
                if self.io.read_ahead.is_empty() {
                    // Free the empty read buffer, so that an idle watch does not hold on to its memory.
                    self.io.read_ahead = BytesMut::new();
                }
                return Ok(Some(success.into_api_response(app)));
            }
            Ok(success) => {
                if let Some(body) = write_success(&mut self.out, common_headers, success, self.date.now()) {
                    self.flush().await?;
                    self.send(&body).await?;
                }
            }
            Err(failure) => write_response(
                &mut self.out,
                &failure.into_api_response(&app.cluster_id),
                self.date.now(),
            ),
        }

        self.io.state.set_idle();
        Ok(None)
    }

    /// Sends the buffered responses.
    async fn flush(&mut self) -> Result<(), ConnectionClosed> {
        let mut out = std::mem::take(&mut self.out);
        self.send(&out).await?;
        out.clear();
        out.shrink_to(RETAINED_BUFFER_BYTES);
        self.out = out;
        Ok(())
    }

    /// Writes and flushes `out`, yielding between chunks. Fails if the client stops reading.
    async fn send(&mut self, out: &[u8]) -> Result<(), ConnectionClosed> {
        let mut sent = 0;
        let mut stall: Option<Stall> = None;
        loop {
            let step = if sent < out.len() {
                let end = out.len().min(sent + WRITE_CHUNK_BYTES);
                self.io.socket.try_write(&out[sent..end])
            } else {
                self.io.socket.try_flush().map(|()| 0)
            };

            match step {
                Ok(_) if sent == out.len() => return Ok(()),
                Ok(count) => {
                    sent += count;
                    if sent < out.len() {
                        yield_now().await;
                    }
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    let ongoing = stall.take().filter(|stall| sent - stall.offset < MIN_PROGRESS_BYTES);
                    let stall = stall.insert(ongoing.unwrap_or_else(|| Stall {
                        offset: sent,
                        backlog_entry: self.shared.backlog.add_response(out.len() - sent),
                        deadline: Instant::now() + Duration::from_millis(STALL_TIMEOUT_MS),
                    }));
                    self.wait_until_writable(stall.deadline, &mut stall.backlog_entry)
                        .await?;
                }
                Err(_) => return Err(ConnectionClosed),
            }
        }
    }

    async fn wait_until_writable(
        &mut self,
        deadline: Instant,
        backlog_entry: &mut StalledResponse,
    ) -> Result<(), ConnectionClosed> {
        let ready = tokio::select! {
            biased;
            ready = timeout_at(deadline, self.io.socket.writable()) => ready.ok(),
            () = backlog_entry => None,
            _ = self.phase.wait_for(|phase| *phase == Phase::Aborted) => return Err(ConnectionClosed),
        };
        match ready {
            Some(ready) => ready.map_err(|_| ConnectionClosed),
            None => {
                self.close_slow_client();
                Err(ConnectionClosed)
            }
        }
    }

    fn close_slow_client(&self) -> NextStep {
        Metrics::add(&self.shared.metrics.evicted_connections, 1);
        NextStep::Close
    }
}

fn parse_request(head: &RequestHead<'_>, key: &[u8], body: &[u8]) -> Result<KeysRequest, KeysError> {
    let form = keys::has_form(&head.method, head.content_type)?.then_some(body);
    Ok(keys_parse::parse(&head.method, key, head.query, form)?)
}

/// Encodes a successful response. A large body is returned instead, to be sent separately without copying.
fn write_success(
    out: &mut Vec<u8>,
    common_headers: &CommonHeaders,
    success: KeysResponse,
    date: &str,
) -> Option<Bytes> {
    let Body::Full(body) = success.body else {
        return None;
    };
    let is_long = body.len() > MAX_BATCH_BYTES;
    out.reserve(common_headers.headers.len() + if is_long { 0 } else { body.len() } + 256);

    if success.status == StatusCode::CREATED {
        out.extend_from_slice(b"HTTP/1.1 201 Created\r\n");
    } else {
        out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
    }
    out.extend_from_slice(&common_headers.headers);
    json::write_u64(out, success.index);
    out.extend_from_slice(b"\r\nX-Raft-Index: ");
    json::write_u64(out, success.raft_index);
    out.extend_from_slice(b"\r\nX-Raft-Term: ");
    json::write_u64(out, success.raft_term);
    finish_headers(out, body.len(), date);

    if is_long {
        return Some(body);
    }
    out.extend_from_slice(&body);
    None
}

/// Encodes any non-streaming response.
fn write_response(out: &mut Vec<u8>, response: &ApiResponse, date: &str) {
    let Body::Full(body) = response.body() else { return };
    let status = response.status();
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(status.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
    for (name, value) in response.headers() {
        out.extend_from_slice(b"\r\n");
        append_title_case(out, name);
        out.extend_from_slice(b": ");
        out.extend_from_slice(value.as_bytes());
    }
    finish_headers(out, body.len(), date);
    out.extend_from_slice(body);
}

/// Writes `Content-Length`, `Date` and the blank line that ends the headers.
fn finish_headers(out: &mut Vec<u8>, length: usize, date: &str) {
    out.extend_from_slice(b"\r\nContent-Length: ");
    json::write_u64(out, length as u64);
    out.extend_from_slice(b"\r\nDate: ");
    out.extend_from_slice(date.as_bytes());
    out.extend_from_slice(b"\r\n\r\n");
}
