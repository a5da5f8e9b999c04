//! The `/v2/keys` handler: parses, executes and renders requests.

use crate::api::auth::{RequestCredentials, unauthorized};
use crate::api::body::{self, Body};
use crate::api::error::{self, KeysError, request_error};
use crate::api::{ApiResponse, AppState, X_ETCD_CLUSTER_ID, X_ETCD_INDEX};
use crate::backup::SERVICE_LEASES_DIR;
use crate::budget::{ConnectionClass, ConnectionMemory, Permit, RequestBodyMemory, Reservation};
use crate::client::AuditedChange;
use crate::handle::{AdmissionError, Handle};
use crate::http::form;
use crate::http::timeouts::ConnectionState;
use crate::keys_render;
use crate::metrics::Metrics;
use crate::private_keys;
use crate::published::PublishedState;
use crate::requests::{WatchKind, WatchRequest};
use crate::v2::auth::{self, AuthorizedRequest};
use crate::v2::keys_parse::{self, KeysRequest};
use crate::v2::watch::{self, Content};
use berth_futures::spawn_blocking;
use berth_replica::{Reply, ReplyError};
use berth_store::{Condition, Key, Kind, NodeView, StoreError, code};
use berth_wire::access::{Identity, KEYS_HOST};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header};
use http_body::Body as _;
use hyper::body::Incoming;
use std::sync::Arc;

const X_RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const X_RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
/// Confirms the `progress` parameter, so that a client knows at once that the store is Berth.
const X_BERTH_PROGRESS: HeaderName = HeaderName::from_static("x-berth-progress");

/// Listings up to this many nodes are rendered inline, in under a millisecond. Larger ones run on the blocking pool.
const MAX_INLINE_LISTING_NODES: usize = 256;

const ALLOWED_METHODS: &str = "HEAD,GET,PUT,POST,DELETE";

/// Handles a keys request. `key` is the decoded path after `/v2/keys`.
pub(crate) async fn respond(
    app: &AppState,
    state: &Arc<ConnectionState>,
    key: &[u8],
    request: Request<Incoming>,
) -> ApiResponse {
    let (parts, incoming) = request.into_parts();
    match parts.method {
        Method::GET | Method::HEAD | Method::PUT | Method::POST | Method::DELETE => {}
        _ => return error::method_not_allowed(ALLOWED_METHODS),
    }
    match try_respond(app, state, key, parts, incoming).await {
        Ok(success) => success.into_api_response(app),
        Err(failure) => failure.into_api_response(&app.cluster_id),
    }
}

/// A successful keys response.
pub(crate) struct KeysResponse {
    pub(crate) status: StatusCode,
    /// The store's index.
    pub(crate) index: u64,
    /// The last applied Raft index.
    pub(crate) raft_index: u64,
    pub(crate) raft_term: u64,
    /// The response body: [`Body::Watch`] for a watch, otherwise [`Body::Full`].
    pub(crate) body: Body,
}

/// Reads, parses, authorizes and executes a keys request. `key` is the part of the path after `/v2/keys`.
async fn try_respond(
    app: &AppState,
    state: &Arc<ConnectionState>,
    key: &[u8],
    parts: Parts,
    incoming: Incoming,
) -> Result<KeysResponse, KeysError> {
    let mut body_memory = None;
    let mut form = None;
    let content_type = parts.headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    if has_form(&parts.method, content_type)? {
        let (body, upload) = read_body(app, state, &parts, incoming).await?;
        form = Some(body);
        body_memory = Some(upload);
    } else if !incoming.is_end_stream() {
        state.set_reading_body();
        body::drain_unused(incoming, parts.headers.contains_key(header::EXPECT)).await;
        state.set_processing();
    }

    let query = parts.uri.query().unwrap_or_default().as_bytes();
    let request = keys_parse::parse(&parts.method, key, query, form.as_deref())?;
    drop(form);
    if state.client.restricted().is_none() {
        reject_registration_without_address(&parts, &request)?;
    }

    let credentials = RequestCredentials::new(&parts.headers, &parts.extensions);
    let authorized = auth::authorize(app, credentials, key, request).await?;
    let success = execute(app, state, authorized).await;
    drop(body_memory);
    success
}

/// In the host's network, the containers' name for the store leads here, where nothing fills in their address.
fn reject_registration_without_address(parts: &Parts, request: &KeysRequest) -> Result<(), StoreError> {
    if let KeysRequest::Write { kind, .. } = request
        && let Some(put) = kind
            .single_put()
            .filter(|put| put.value.is_empty() && !put.refresh && !put.dir)
        && [b"-tcp", b"-udp"].iter().any(|end| put.key.as_bytes().ends_with(*end))
        && parts
            .headers
            .get(header::HOST)
            .is_some_and(|host| host.as_bytes().starts_with(KEYS_HOST.as_bytes()))
    {
        return Err(request_error(
            code::INVALID_FIELD,
            "with --network host, a registration needs value=IP:PORT, and each instance a key of its own: PORT-PROTOCOL.NAME",
        ));
    }
    Ok(())
}

/// Reads a form or JSON request body.
pub(crate) async fn read_body(
    app: &AppState,
    state: &ConnectionState,
    parts: &Parts,
    incoming: Incoming,
) -> Result<(Bytes, RequestBodyMemory), KeysError> {
    if body::may_be_large(&incoming) {
        auth::authenticate_before_upload(app, RequestCredentials::new(&parts.headers, &parts.extensions)).await;
    }
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    body::read(incoming, expects_continue, body::MAX_FORM_BYTES, &state.account)
        .await
        .map_err(KeysError::Form)
}

/// Executes an authorized request.
pub(crate) async fn execute(
    app: &AppState,
    state: &Arc<ConnectionState>,
    authorized: AuthorizedRequest,
) -> Result<KeysResponse, KeysError> {
    let AuthorizedRequest {
        request,
        guard,
        omits_private_keys,
    } = authorized;
    match request {
        KeysRequest::Get { key, recursive, quorum } => {
            if quorum {
                app.handle.quorum_read().await??;
            }
            if guard.is_some_and(|mut guard| !guard.is_still_allowed(&app.handle.shared)) {
                return Err(unauthorized());
            }
            let listing = Listing {
                key,
                recursive,
                omits_private_keys,
            };
            execute_get(app, &state.account, &listing).await
        }

        KeysRequest::Write {
            mut kind,
            brief,
            keeps_lease,
        } => {
            if keeps_lease {
                Box::pin(keep_lease(app, &mut kind)).await?;
            }
            write(app, state, kind, brief).await
        }

        KeysRequest::Watch {
            key,
            recursive,
            stream,
            since,
            progress,
        } => {
            let is_cache = stream && progress.is_some() && state.client.info.identity == Identity::Host;
            let watch = WatchRequest {
                kind: if is_cache { WatchKind::Host } else { WatchKind::Client },
                key,
                recursive,
                stream,
                since,
                progress,
            };
            let content = if omits_private_keys {
                Content::PublicEvents
            } else {
                Content::Events
            };
            watch::open(app, state, watch, guard, content).await
        }
    }
}

/// Whether the body is parsed as a form: only for PUT or POST with a form `Content-Type`.
pub(crate) fn has_form(method: &Method, content_type: Option<&[u8]>) -> Result<bool, KeysError> {
    if *method != Method::PUT && *method != Method::POST {
        return Ok(false);
    }
    form::is_form(content_type).map_err(|cause| request_error(code::INVALID_FORM, cause).into())
}

/// What a get reads.
#[derive(Clone)]
struct Listing {
    key: Key,
    recursive: bool,
    omits_private_keys: bool,
}

impl Listing {
    /// The part of `node` that the client gets.
    fn visible(&self, mut node: NodeView) -> NodeView {
        if self.omits_private_keys {
            private_keys::omit_from(&mut node);
        }
        node
    }
}

async fn execute_get(
    app: &AppState,
    account: &Arc<ConnectionMemory>,
    listing: &Listing,
) -> Result<KeysResponse, KeysError> {
    let read = read_key(app, account, listing).await?;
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

/// Reads a v2 key or directory. If the response has to wait for memory, the store snapshot is released during
/// the wait and the key is read again afterwards.
async fn read_key(
    app: &AppState,
    account: &Arc<ConnectionMemory>,
    listing: &Listing,
) -> Result<Result<KeysResponse, StoreError>, KeysError> {
    let mut memory = ResponseMemory {
        account: Arc::clone(account),
        reserved: None,
    };
    loop {
        // This is `None` if the listing is too large to render on this thread.
        let inline = {
            let published = app.handle.shared.published.load();
            let node = published
                .view
                .get_limited(&listing.key, listing.recursive, MAX_INLINE_LISTING_NODES)
                .transpose();
            node.map(|node| Ok(memory.render(&app.handle, &published, &listing.visible(node?))))
        };
        let rendered = match inline {
            Some(rendered) => rendered,
            None => Box::pin(render_large_listing(app, memory, listing.clone())).await?,
        };

        let bytes = match rendered {
            Err(error) => return Ok(Err(error)),
            Ok(RenderOutcome::Done(success)) => return Ok(Ok(success)),
            Ok(RenderOutcome::TooLarge) => return Err(KeysError::ResponseTooLarge),
            // Reserve 1/8 extra, since the key or directory may grow while this request waits for memory.
            Ok(RenderOutcome::NeedsMemory(bytes)) => bytes + bytes / 8,
        };
        memory = ResponseMemory {
            account: Arc::clone(account),
            reserved: Some((bytes, account.reserve_before_read(bytes).await)),
        };
    }
}

/// The memory reservation for a get response.
struct ResponseMemory {
    account: Arc<ConnectionMemory>,
    reserved: Option<(usize, Reservation)>,
}

enum RenderOutcome {
    Done(KeysResponse),
    NeedsMemory(usize),
    TooLarge,
}

impl ResponseMemory {
    fn render(&mut self, handle: &Handle, published: &PublishedState, node: &NodeView) -> RenderOutcome {
        let bytes = keys_render::get_response_len(node);
        if bytes > handle.shared.budget.shares.max_response && self.account.connection_class() != ConnectionClass::Host
        {
            return RenderOutcome::TooLarge;
        }
        let reserved = self
            .reserved
            .take()
            .and_then(|(capacity, reservation)| (capacity >= bytes).then_some(reservation));
        let Some(reservation) = reserved.or_else(|| self.account.try_reserve(bytes)) else {
            return RenderOutcome::NeedsMemory(bytes);
        };
        let now = published.times.cluster_now(&published.view, handle.clock.now());
        RenderOutcome::Done(KeysResponse {
            status: StatusCode::OK,
            index: published.view.index(),
            raft_index: published.status.applied,
            raft_term: published.status.term,
            body: Body::Full(reservation.attach_to_buffer(keys_render::render_get_response(
                node,
                published.times,
                now,
            ))),
        })
    }
}

/// Reads and renders a large directory listing on the blocking pool, from a read-only copy of the store.
async fn render_large_listing(
    app: &AppState,
    mut memory: ResponseMemory,
    listing: Listing,
) -> Result<Result<RenderOutcome, StoreError>, KeysError> {
    // Acquiring cannot fail, because the semaphore is never closed.
    let permit = Arc::clone(&app.long_listings).acquire_owned().await;
    let handle = app.handle.clone();
    let read = spawn_blocking(move || {
        let (_permit, published) = (permit, handle.latest_state());
        let node = published.view.get(&listing.key, listing.recursive)?;
        Ok(memory.render(&handle, &published, &listing.visible(node)))
    });
    // Report a join error as a shutdown, since only runtime shutdown cancels the blocking task.
    read.await.map_err(|_| AdmissionError::Stopped.into())
}

/// Logs the result of a write, unless that is unknown.
pub(crate) fn finish_audit(audited: AuditedChange<'_>, reply: &Reply) {
    match &reply.outcome {
        Ok(applied) => audited.finish(true, applied.events.last().map(|event| event.index)),
        Err(ReplyError::Store(_)) => audited.finish(false, None),
        Err(_) => {}
    }
}

/// Names the key's current lease in the write, which would otherwise detach it. `prevIndex` makes the write fail if the
/// key changes after this read.
async fn keep_lease(app: &AppState, kind: &mut Kind) -> Result<(), KeysError> {
    let Kind::CompareAndSwap(put, Condition { prev_index: 1.., .. }) = kind else {
        return Err(request_error(code::INVALID_FIELD, "keepLease needs a PUT with prevIndex").into());
    };

    app.handle.quorum_read().await??;

    // An engine forgets a key that another writer has changed, so its lease would keep that key for ever.
    let is_of_engine = |lease: &Key| Key::parse(SERVICE_LEASES_DIR).is_ok_and(|leases| leases.is_ancestor_of(lease));
    if let Some(lease) = app.handle.latest_state().view.lease_of(&put.key)
        && !is_of_engine(lease)
    {
        put.lease = Some(lease.clone());
        put.ttl = None;
    }
    Ok(())
}

/// Proposes a write and renders its event. With `brief`, the response contains only the action.
async fn write(app: &AppState, state: &ConnectionState, kind: Kind, brief: bool) -> Result<KeysResponse, KeysError> {
    let account = &state.account;
    let describe = || {
        (
            auth::write_action(&kind).to_owned(),
            kind.key().into_iter().map(Key::to_string).collect(),
        )
    };
    let audited = state.client.audit_change(describe);

    let reply = app
        .handle
        .propose_as(account.connection_class(), kind, Permit::default())
        .await?;
    finish_audit(audited, &reply);
    let applied = reply.outcome?;

    let times = app.handle.shared.published.load().times;
    // A successful v2 write always produces exactly one event, so a missing one is an internal error.
    let Some(event) = applied.event() else {
        return Err(request_error(code::RAFT_INTERNAL, "no event").into());
    };

    let status = if event.is_new() {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let body = if brief {
        keys_render::render_action_only(event.action).into()
    } else {
        account
            .reserve(keys_render::estimate_events_json_len(&applied.events))
            .await
            .attach_to_buffer(keys_render::render_event(event, times))
    };
    Ok(KeysResponse {
        status,
        index: event.index,
        raft_index: reply.applied,
        raft_term: reply.term,
        body: Body::Full(body),
    })
}

impl KeysResponse {
    /// Builds the HTTP response with etcd's cluster, index and Raft headers.
    pub(crate) fn into_api_response(self, app: &AppState) -> ApiResponse {
        let reports_progress = matches!(&self.body, Body::Watch(watch) if watch.format.reports_progress);
        let mut response = ApiResponse::new(self.body);
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(X_ETCD_CLUSTER_ID, app.cluster_id.clone());
        headers.insert(X_ETCD_INDEX, HeaderValue::from(self.index));
        headers.insert(X_RAFT_INDEX, HeaderValue::from(self.raft_index));
        headers.insert(X_RAFT_TERM, HeaderValue::from(self.raft_term));
        if reports_progress {
            headers.insert(X_BERTH_PROGRESS, HeaderValue::from_static("true"));
        }
        response
    }
}
