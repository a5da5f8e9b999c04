//! `/v2/keys`: parse, ask, render.

use crate::clock::Clock;
use crate::handle::Refusal;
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
        pace.body();
        reserved = Some(app.handle.reserve(body::expected_bytes(&incoming))?);
        let expects_continue = head.headers.contains_key(header::EXPECT);
        form = Some(
            body::read(incoming, expects_continue)
                .await
                .map_err(Failure::Form)?,
        );
        pace.work();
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
        } => get(app, &key, recursive, quorum).await,
        KeysRequest::Write { kind, brief } => write(app, kind, brief).await,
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

async fn get(app: &App, key: &Key, recursive: bool, quorum: bool) -> Result<Success, Failure> {
    if quorum {
        app.handle.quorum_read().await??;
    }
    let published = app.handle.shared.published.load();
    let short = published.view.get_short(key, recursive, SHORT_LISTING);
    let read = match short.transpose() {
        Some(read) => read.map(|node| got(&published, &node, app.handle.clock)),
        None => {
            drop(published);
            long_listing(app, key.clone(), recursive).await?
        }
    };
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

fn got(published: &Published, node: &NodeView, clock: Clock) -> Success {
    let times = published.times;
    let now = times.cluster_now(&published.view, clock.now());
    Success {
        status: StatusCode::OK,
        index: published.view.index(),
        raft: (published.status.applied, published.status.term),
        body: full(keys_render::got(node, times, now)),
    }
}

/// Reads and renders a listing beside the thread that serves all clients. The state as published stands still meanwhile.
async fn long_listing(app: &App, key: Key, recursive: bool) -> Result<Result<Success, StoreError>, Failure> {
    // It is never closed.
    let turn = Arc::clone(&app.long_listings).acquire_owned().await;
    let (published, clock) = (app.handle.published(), app.handle.clock);
    let read = spawn_blocking(move || {
        let _turn = turn;
        let node = published.view.get(&key, recursive)?;
        Ok(got(&published, &node, clock))
    });
    // Only a runtime that ends gives up such work.
    read.await.map_err(|_| Refusal::Stopped.into())
}

async fn write(app: &App, kind: Kind, brief: bool) -> Result<Success, Failure> {
    let reply = app.handle.propose(kind).await?;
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
        keys_render::brief(event.action)
    } else {
        keys_render::event(event, times)
    };
    Ok(Success {
        status,
        index: event.index,
        raft: (reply.applied, reply.term),
        body: full(body),
    })
}

fn full(document: Vec<u8>) -> Body {
    Body::Full(Bytes::from(document))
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
