//! Plain requests to `/v2/keys`, answered without hyper: read, parsed, carried out and written by one small loop. Whatever
//! is not plain (see `head`) is left untouched in the buffer, and the connection goes on with hyper.

pub(crate) mod head;

use crate::budget::Charge;
use crate::clients::listener::Phase;
use crate::clients::live::title_case;
use crate::http::date::Date;
use crate::http::pace::{HEAD_MS, Paced, STALL_BYTES, STALL_MS};
use crate::http::path::{self, Path};
use crate::http::socket::Socket;
use crate::json;
use crate::metrics::Metrics;
use crate::requests::Shared;
use crate::v2::auth::{self, AuthorizedRequest};
use crate::v2::body::Body;
use crate::v2::error::Failure;
use crate::v2::keys::{self, Success};
use crate::v2::keys_parse::{self, KeysRequest};
use crate::v2::{Answer, App};
use crate::waiting::PendingAnswer;
use bytes::{Buf as _, Bytes, BytesMut};
use head::{Head, Parsed};
use http::StatusCode;
use std::pin::pin;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

/// The largest plain request, head and body; a larger one is hyper's. It bounds what an idle connection holds.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// Room for the next bytes of a request; most requests come in one piece.
const READ_BYTES: usize = 2 << 10;
/// Answers to requests that came together are sent together, until they are this long.
const MAX_WAITING_BYTES: usize = 64 << 10;
/// Bytes of a long answer that are sent before other connections have their turn.
const PIECE_BYTES: usize = 256 << 10;
/// Room that is kept from one answer to the next.
const KEPT_BYTES: usize = 4 << 10;

/// How a connection goes on.
pub(crate) enum NextStep {
    /// Not at all.
    Ended,
    /// With hyper: the next request is in the buffer and was not looked at by anybody.
    Hyper,
    /// With an answer that stays open.
    Open(Answer),
}

/// What the beginning of every success has in common: the headers between the status line and the store's index.
#[derive(Debug)]
pub(crate) struct CommonHeaders {
    headers: Vec<u8>,
}

impl CommonHeaders {
    pub(crate) fn new(app: &App) -> CommonHeaders {
        let mut headers = b"Content-Type: application/json\r\nX-Etcd-Cluster-Id: ".to_vec();
        headers.extend_from_slice(app.cluster_id.as_bytes());
        headers.extend_from_slice(b"\r\nX-Etcd-Index: ");
        CommonHeaders { headers }
    }
}

/// Why the connection cannot go on: the client left, is too slow, or the node ends.
struct ConnectionEnded;

/// Answers plain requests for as long as only such come.
pub(crate) async fn serve<S: Socket>(
    io: &mut Paced<S>,
    app: &App,
    fixed: &CommonHeaders,
    shared: &Shared,
    phase: &mut watch::Receiver<Phase>,
) -> NextStep {
    let mut phases = phase.clone();
    let mut draining = pin!(phases.wait_for(|phase| *phase > Phase::Open));
    let mut look = pin!(tokio::time::sleep(Duration::from_millis(HEAD_MS)));
    let mut connection = Connection {
        io,
        shared,
        phase,
        out: Vec::new(),
        date: Date::default(),
    };
    let mut in_body = false;
    loop {
        let wanted = match connection.next_request(app) {
            Buffered::Request(wanted, reserved) => (wanted, reserved),
            Buffered::Part(body) => {
                if connection.flush().await.is_err() {
                    return NextStep::Ended;
                }
                if body && !in_body {
                    connection.io.pace.body();
                }
                in_body = body;
                if !connection.io.ahead.is_empty() {
                    connection.io.pace.received();
                }
                connection.io.ahead.reserve(READ_BYTES);
                tokio::select! {
                    biased;
                    read = connection.io.socket.read_buf(&mut connection.io.ahead) => match read {
                        Ok(0) | Err(_) => return NextStep::Ended,
                        Ok(_) => connection.io.pace.received(),
                    },
                    () = look.as_mut() => match connection.io.pace.left() {
                        Some(left) => look.as_mut().reset(Instant::now() + left),
                        None => return connection.too_slow(),
                    },
                    _ = draining.as_mut() => return NextStep::Ended,
                }
                continue;
            }
            Buffered::Other => {
                return match connection.flush().await {
                    Ok(()) => NextStep::Hyper,
                    Err(ConnectionEnded) => NextStep::Ended,
                };
            }
        };
        in_body = false;
        match connection.answer(app, fixed, wanted.0).await {
            Ok(None) => {}
            Ok(Some(open)) => return NextStep::Open(open),
            Err(ConnectionEnded) => return NextStep::Ended,
        }
        drop(wanted.1);
        if *connection.phase.borrow() > Phase::Open {
            // Nobody needs to know more than that the connection ends here.
            drop(connection.flush().await);
            return NextStep::Ended;
        }
    }
}

/// What the buffer begins with.
enum Buffered {
    /// A request, taken out of the buffer; what is held for its body is given back with the answer.
    Request(Result<AuthorizedRequest, Failure>, Charge),
    /// The beginning of one; `true` if only its body lacks something.
    Part(bool),
    /// Something for hyper.
    Other,
}

struct Connection<'a, S> {
    io: &'a mut Paced<S>,
    shared: &'a Shared,
    phase: &'a mut watch::Receiver<Phase>,
    /// Answers not sent yet.
    out: Vec<u8>,
    date: Date,
}

impl<S: Socket> Connection<'_, S> {
    fn next_request(&mut self, app: &App) -> Buffered {
        let ahead = &mut self.io.ahead;
        let (wanted, reserved, length) = match head::parse(ahead) {
            Parsed::Part if ahead.len() < MAX_REQUEST_BYTES => return Buffered::Part(false),
            Parsed::Part | Parsed::Other => return Buffered::Other,
            Parsed::Whole(head) => {
                let length = head.length + head.body;
                let Path::Clean(path) = path::read(head.path) else {
                    return Buffered::Other;
                };
                let key = path.strip_prefix(b"/v2/keys").unwrap_or_default();
                if length > MAX_REQUEST_BYTES || !(key.is_empty() || key.starts_with(b"/")) {
                    return Buffered::Other;
                }
                if ahead.len() < length {
                    return Buffered::Part(true);
                }
                let body = &ahead[head.length..length];
                let admitted = app.handle.admit().map_err(Failure::from);
                let wanted = admitted.and_then(|()| wanted(&head, key, body));
                let permitted = wanted.and_then(|wanted| {
                    let name = self.io.pace.client_name();
                    auth::permit_bare(app, name.map(|name| &**name), key, wanted)
                });
                // A short request is a part of what its connection is charged.
                (
                    permitted,
                    self.io.pace.account.charge(2 * length.saturating_sub(READ_BYTES)),
                    length,
                )
            }
        };
        ahead.advance(length);
        Buffered::Request(wanted, reserved)
    }

    /// Carries a request out; its answer waits to be sent, unless it stays open.
    async fn answer(
        &mut self,
        app: &App,
        fixed: &CommonHeaders,
        permitted: Result<AuthorizedRequest, Failure>,
    ) -> Result<Option<Answer>, ConnectionEnded> {
        let outcome = match permitted {
            Ok(permitted) => {
                let waits = permitted.wanted.waits();
                // What is answered at once needs no pace of its own.
                if waits {
                    self.io.pace.work();
                }
                if !self.out.is_empty() && (waits || self.out.len() >= MAX_WAITING_BYTES) {
                    self.flush().await?;
                }
                let mut work = pin!(keys::carry_out(app, &self.io.pace, permitted));
                tokio::select! {
                    biased;
                    outcome = work.as_mut() => outcome,
                    _ = self.phase.wait_for(|phase| *phase == Phase::Cut) => return Err(ConnectionEnded),
                }
            }
            Err(failure) => Err(failure),
        };
        match outcome {
            Ok(success) if matches!(success.body, Body::Watch(_)) => {
                self.flush().await?;
                if self.io.ahead.is_empty() {
                    // An idle watch holds no buffers.
                    self.io.ahead = BytesMut::new();
                }
                return Ok(Some(success.into_answer(app)));
            }
            Ok(success) => {
                if let Some(body) = write_success(&mut self.out, fixed, success, self.date.now()) {
                    self.flush().await?;
                    self.send(&body).await?;
                }
            }
            Err(failure) => write_answer(&mut self.out, &failure.answer(&app.cluster_id), self.date.now()),
        }
        self.io.pace.idle();
        Ok(None)
    }

    /// Sends what waits.
    async fn flush(&mut self) -> Result<(), ConnectionEnded> {
        let mut out = std::mem::take(&mut self.out);
        self.send(&out).await?;
        out.clear();
        out.shrink_to(KEPT_BYTES);
        self.out = out;
        Ok(())
    }

    async fn send(&mut self, out: &[u8]) -> Result<(), ConnectionEnded> {
        let mut sent = 0;
        // Where sending stood, and when it has to have gone on by enough.
        let mut stall: Option<(usize, Instant, PendingAnswer)> = None;
        loop {
            let step = if sent < out.len() {
                let end = out.len().min(sent + PIECE_BYTES);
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
                    let goes_on = stall.take().filter(|(from, ..)| sent - from < STALL_BYTES);
                    let (_, until, place) = stall.insert(goes_on.unwrap_or_else(|| {
                        let place = self.shared.waiting.answer(out.len() - sent);
                        (sent, Instant::now() + Duration::from_millis(STALL_MS), place)
                    }));
                    self.writable(*until, place).await?;
                }
                Err(_) => return Err(ConnectionEnded),
            }
        }
    }

    async fn writable(&mut self, until: Instant, place: &mut PendingAnswer) -> Result<(), ConnectionEnded> {
        let ready = tokio::select! {
            biased;
            ready = timeout_at(until, self.io.socket.writable()) => ready.ok(),
            () = place => None,
            _ = self.phase.wait_for(|phase| *phase == Phase::Cut) => return Err(ConnectionEnded),
        };
        match ready {
            Some(ready) => ready.map_err(|_| ConnectionEnded),
            None => {
                self.too_slow();
                Err(ConnectionEnded)
            }
        }
    }

    fn too_slow(&self) -> NextStep {
        Metrics::add(&self.shared.metrics.cut_connections, 1);
        NextStep::Ended
    }
}

fn wanted(head: &Head<'_>, key: &[u8], body: &[u8]) -> Result<KeysRequest, Failure> {
    let form = keys::has_form(&head.method, head.content_type)?.then_some(body);
    Ok(keys_parse::parse(&head.method, key, head.query, form)?)
}

/// Writes a success. A long body is given back: it is to follow by itself, not copied.
fn write_success(out: &mut Vec<u8>, fixed: &CommonHeaders, success: Success, date: &str) -> Option<Bytes> {
    let Body::Full(body) = success.body else {
        return None;
    };
    let is_long = body.len() > MAX_WAITING_BYTES;
    out.reserve(fixed.headers.len() + if is_long { 0 } else { body.len() } + 256);
    if success.status == StatusCode::CREATED {
        out.extend_from_slice(b"HTTP/1.1 201 Created\r\n");
    } else {
        out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
    }
    out.extend_from_slice(&fixed.headers);
    json::number(out, success.index);
    out.extend_from_slice(b"\r\nX-Raft-Index: ");
    json::number(out, success.raft.0);
    out.extend_from_slice(b"\r\nX-Raft-Term: ");
    json::number(out, success.raft.1);
    write_end(out, body.len(), date);
    if is_long {
        return Some(body);
    }
    out.extend_from_slice(&body);
    None
}

/// An answer of any kind that is whole.
fn write_answer(out: &mut Vec<u8>, answer: &Answer, date: &str) {
    let Body::Full(body) = answer.body() else { return };
    let status = answer.status();
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(status.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
    for (name, value) in answer.headers() {
        out.extend_from_slice(b"\r\n");
        title_case(out, name);
        out.extend_from_slice(b": ");
        out.extend_from_slice(value.as_bytes());
    }
    write_end(out, body.len(), date);
    out.extend_from_slice(body);
}

/// Writes the end of a head, before a body of this length.
fn write_end(out: &mut Vec<u8>, length: usize, date: &str) {
    out.extend_from_slice(b"\r\nContent-Length: ");
    json::number(out, length as u64);
    out.extend_from_slice(b"\r\nDate: ");
    out.extend_from_slice(date.as_bytes());
    out.extend_from_slice(b"\r\n\r\n");
}
