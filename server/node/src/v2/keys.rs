//! `/v2/keys`: parse, ask, render.

use crate::budget::{Account, Class, Permit, Reservation, Upload};
use crate::handle::{Handle, Refusal};
use crate::http::form;
use crate::http::pace::Pace;
use crate::keys_render;
use crate::metrics::Metrics;
use crate::requests::{Published, WatchRequest};
use crate::v2::auth::{self, AuthorizedRequest, RequestCredentials};
use crate::v2::body::{self, Body};
use crate::v2::error::{self, Failure};
use crate::v2::keys_parse::{self, KeysRequest, bad};
use crate::v2::{Answer, App, watch};
use berth_store::{Key, Kind, NodeView, StoreError, code};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header};
use http_body::Body as _;
use hyper::body::Incoming;
use std::sync::Arc;
use tokio::task::spawn_blocking;

pub(crate) const X_ETCD_CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const X_ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const X_RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const X_RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Nodes of a listing that is read at once, which takes less than a millisecond; a longer one is read beside.
const SHORT_LISTING: usize = 256;

/// Long listings that are made at a time. Each may take as much memory as all keys, and the time of a processor.
pub(crate) const LONG_LISTINGS: usize = 1;

const ALLOW: &str = "HEAD,GET,PUT,POST,DELETE";

/// Answers a request to a key, which is the decoded path after `/v2/keys`.
pub(crate) async fn answer(app: &App, pace: &Arc<Pace>, key: &[u8], request: Request<Incoming>) -> Answer {
    let (head, incoming) = request.into_parts();
    match head.method {
        Method::GET | Method::HEAD | Method::PUT | Method::POST | Method::DELETE => {}
        _ => return error::method_not_allowed(ALLOW),
    }
    match attempt(app, pace, key, head, incoming).await {
        Ok(success) => success.into_answer(app),
        Err(failure) => failure.answer(&app.cluster_id),
    }
}

/// An answer that is no refusal.
pub(crate) struct Success {
    pub(crate) status: StatusCode,
    /// The store's index.
    pub(crate) index: u64,
    /// The Raft index and term.
    pub(crate) raft: (u64, u64),
    /// [`Body::Full`] or [`Body::Watch`].
    pub(crate) body: Body,
}

async fn attempt(
    app: &App,
    pace: &Arc<Pace>,
    key: &[u8],
    head: Parts,
    incoming: Incoming,
) -> Result<Success, Failure> {
    let mut reserved = None;
    let mut form = None;
    let content_type = head.headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    if has_form(&head.method, content_type)? {
        let (body, upload) = read_body(app, pace, &head, incoming).await?;
        (form, reserved) = (Some(body), Some(upload));
    } else if !incoming.is_end_stream() {
        pace.body();
        body::ignore(incoming, head.headers.contains_key(header::EXPECT)).await;
        pace.work();
    }
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let wanted = keys_parse::parse(&head.method, key, query, form.as_deref())?;
    drop(form);
    let credentials = RequestCredentials::new(&head.headers, &head.extensions);
    let permitted = auth::permit(app, credentials, key, wanted).await?;
    let success = carry_out(app, pace, permitted).await;
    drop(reserved);
    success
}

/// Reads a form or a document.
pub(crate) async fn read_body(
    app: &App,
    pace: &Pace,
    head: &Parts,
    incoming: Incoming,
) -> Result<(Bytes, Upload), Failure> {
    if body::may_be_long(&incoming) {
        auth::classify(app, RequestCredentials::new(&head.headers, &head.extensions)).await;
    }
    let expects_continue = head.headers.contains_key(header::EXPECT);
    body::read(incoming, expects_continue, body::MAX_FORM_BYTES, &pace.account)
        .await
        .map_err(Failure::Form)
}

/// Does what a request asks for.
pub(crate) async fn carry_out(
    app: &App,
    pace: &Arc<Pace>,
    permitted: AuthorizedRequest,
) -> Result<Success, Failure> {
    let AuthorizedRequest { wanted, guard } = permitted;
    match wanted {
        KeysRequest::Get {
            key,
            recursive,
            quorum,
        } => get(app, &pace.account, &key, recursive, quorum).await,
        KeysRequest::Write { kind, brief } => write(app, &pace.account, kind, brief).await,
        KeysRequest::Watch {
            key,
            recursive,
            stream,
            since,
            progress,
        } => {
            let watch = WatchRequest {
                key,
                recursive,
                stream,
                since,
                progress,
            };
            watch::answer(app, pace, watch, guard).await
        }
    }
}

/// Whether the body counts: that of a PUT or POST, if it says that it is a form.
pub(crate) fn has_form(method: &Method, content_type: Option<&[u8]>) -> Result<bool, Failure> {
    if *method != Method::PUT && *method != Method::POST {
        return Ok(false);
    }
    form::is_form(content_type).map_err(|cause| bad(code::INVALID_FORM, cause).into())
}

async fn get(
    app: &App,
    account: &Arc<Account>,
    key: &Key,
    recursive: bool,
    quorum: bool,
) -> Result<Success, Failure> {
    if quorum {
        app.handle.quorum_read().await??;
    }
    let read = read(app, account, key, recursive).await?;
    let metrics = &app.handle.shared.metrics;
    Metrics::add(
        if read.is_ok() {
            &metrics.gets
        } else {
            &metrics.failed_gets
        },
        1,
    );
    Ok(read?)
}

/// Reads a node. While its response waits for memory it holds nothing, and afterwards it is read again.
async fn read(
    app: &App,
    account: &Arc<Account>,
    key: &Key,
    recursive: bool,
) -> Result<Result<Success, StoreError>, Failure> {
    let mut room = Room {
        account: Arc::clone(account),
        reserved: None,
    };
    loop {
        let short = {
            let published = app.handle.shared.published.load();
            let node = published
                .view
                .get_short(key, recursive, SHORT_LISTING)
                .transpose();
            node.map(|node| Ok(room.render(&app.handle, &published, &node?)))
        };
        let rendered = match short {
            Some(rendered) => rendered,
            None => Box::pin(long_listing(app, room, key.clone(), recursive)).await?,
        };
        let bytes = match rendered {
            Err(error) => return Ok(Err(error)),
            Ok(Rendered::Done(success)) => return Ok(Ok(success)),
            Ok(Rendered::TooLarge) => return Err(Failure::ResponseTooLarge),
            // It may grow meanwhile.
            Ok(Rendered::Needs(bytes)) => bytes + bytes / 8,
        };
        room = Room {
            account: Arc::clone(account),
            reserved: Some((bytes, account.reserve_unread(bytes).await)),
        };
    }
}

/// The memory for the response to a get.
struct Room {
    account: Arc<Account>,
    reserved: Option<(usize, Reservation)>,
}

enum Rendered {
    Done(Success),
    Needs(usize),
    TooLarge,
}

impl Room {
    fn render(&mut self, handle: &Handle, published: &Published, node: &NodeView) -> Rendered {
        let bytes = keys_render::got_len(node);
        if bytes > handle.shared.budget.shares.max_response && self.account.class() != Class::Host {
            return Rendered::TooLarge;
        }
        let reserved = self
            .reserved
            .take()
            .and_then(|(room, reservation)| (room >= bytes).then_some(reservation));
        let Some(reservation) = reserved.or_else(|| self.account.try_reserve(bytes)) else {
            return Rendered::Needs(bytes);
        };
        let now = published.times.cluster_now(&published.view, handle.clock.now());
        Rendered::Done(Success {
            status: StatusCode::OK,
            index: published.view.index(),
            raft: (published.status.applied, published.status.term),
            body: Body::Full(reservation.attach(keys_render::got(node, published.times, now))),
        })
    }
}

/// Reads and renders a listing beside the thread that serves all clients. The state as published stands still meanwhile.
async fn long_listing(
    app: &App,
    mut room: Room,
    key: Key,
    recursive: bool,
) -> Result<Result<Rendered, StoreError>, Failure> {
    // It is never closed.
    let turn = Arc::clone(&app.long_listings).acquire_owned().await;
    let handle = app.handle.clone();
    let read = spawn_blocking(move || {
        let (_turn, published) = (turn, handle.published());
        Ok(room.render(&handle, &published, &published.view.get(&key, recursive)?))
    });
    // Only a runtime that ends gives up such work.
    read.await.map_err(|_| Refusal::Stopped.into())
}

async fn write(app: &App, account: &Arc<Account>, kind: Kind, brief: bool) -> Result<Success, Failure> {
    let reply = app
        .handle
        .propose_as(account.class(), kind, Permit::default())
        .await?;
    let applied = reply.outcome?;
    let times = app.handle.shared.published.load().times;
    // A write of a client makes one event.
    let Some(event) = applied.event() else {
        return Err(bad(code::RAFT_INTERNAL, "no event").into());
    };
    let status = if event.is_new() {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let body = if brief {
        keys_render::brief(event.action).into()
    } else {
        account
            .reserve(keys_render::events_len(&applied.events))
            .await
            .attach(keys_render::event(event, times))
    };
    Ok(Success {
        status,
        index: event.index,
        raft: (reply.applied, reply.term),
        body: Body::Full(body),
    })
}

impl Success {
    /// The answer, with the headers of a success.
    pub(crate) fn into_answer(self, app: &App) -> Answer {
        let mut answer = Answer::new(self.body);
        *answer.status_mut() = self.status;
        let headers = answer.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(X_ETCD_CLUSTER_ID, app.cluster_id.clone());
        headers.insert(X_ETCD_INDEX, HeaderValue::from(self.index));
        headers.insert(X_RAFT_INDEX, HeaderValue::from(self.raft.0));
        headers.insert(X_RAFT_TERM, HeaderValue::from(self.raft.1));
        answer
    }
}
