//! Serves one client connection: simple v2 key requests on a hand-written fast path, everything else through
//! hyper. Also enforces timeouts and dispatches requests.

use crate::api::auth::{Credential, RequestCredentials};
use crate::api::body::Body;
use crate::api::error::{KeysError, RouteError};
use crate::api::{ApiResponse, AppState, error};
use crate::budget::MemoryGuard;
use crate::clients::fast_path::{self, CommonHeaders, NextStep};
use crate::clients::listener::Phase;
use crate::clients::{http2, streaming};
use crate::handle::AdmissionError;
use crate::http::MAX_TARGET_BYTES;
use crate::http::cors;
use crate::http::path::{self, ParsedPath};
use crate::http::socket::Socket;
use crate::http::timeouts::{ConnectionState, HEADER_TIMEOUT_MS, MAX_BUFFER_BYTES, TrackedSocket};
use crate::metrics::Metrics;
use crate::requests::SharedNodeState;
use crate::v2::{auth, feed, keys, transaction};
use crate::v3::{gateway, grpc_http1};
use axum::Router;
use axum::response::IntoResponse as _;
use berth_access::LocalUsers;
use berth_wire::access::Identity;
use berth_wire::web::Initiator;
use bytes::BytesMut;
use http::{HeaderValue, Method, Request, StatusCode, Version, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Size limit for a request head: the target plus 32 KiB of headers. A larger head, or more than 100 headers,
/// gets a 431.
const MAX_HEAD_BYTES: usize = MAX_TARGET_BYTES + (32 << 10);

/// Memory that hyper uses for a connection with small requests.
const HYPER_OVERHEAD_BYTES: usize = 20 << 10;

/// The service offered on a listener.
#[derive(Debug)]
pub(crate) enum PortService {
    /// The listener serves the full client API.
    Clients {
        app: Arc<AppState>,
        routes: TowerToHyperService<Router>,
        common_headers: CommonHeaders,
    },
    /// The listener serves only the metrics and health endpoints.
    Metrics { routes: TowerToHyperService<Router> },
}

impl PortService {
    pub(crate) fn clients(app: Arc<AppState>, routes: Router) -> PortService {
        PortService::Clients {
            common_headers: CommonHeaders::new(&app),
            app,
            routes: TowerToHyperService::new(routes),
        }
    }

    pub(crate) fn metrics(routes: Router) -> PortService {
        PortService::Metrics {
            routes: TowerToHyperService::new(routes),
        }
    }

    /// The users to tell apart. Metrics are the same for all.
    pub(crate) fn local_users(&self) -> Option<&Arc<LocalUsers>> {
        match self {
            PortService::Clients { app, .. } => app.local_users.as_ref(),
            PortService::Metrics { .. } => None,
        }
    }

    /// Responds to a request that hyper has parsed, unless another site has caused it. Adds the CORS headers.
    async fn respond(&self, request: Request<Incoming>, state: &Arc<ConnectionState>) -> ApiResponse {
        let (app, routes) = match self {
            PortService::Clients { app, routes, .. } => (app, routes),
            PortService::Metrics { routes } => {
                let Ok(response) = routes.call(request).await.map_err(|error: Infallible| error);
                return response.map(Body::Routed);
            }
        };

        if let Some(response) = reject_other_site(app, state, &request) {
            return response;
        }

        let origin = cors::allow_origin_header(&app.web_pages, request.headers());
        let mut response = PortService::dispatch(app, routes, request, state).await;
        if let Some(origin) = origin {
            cors::add_headers(response.headers_mut(), origin);
        }
        response
    }

    /// Validates the request, and passes it to the v3 API, the v2 keys or the router.
    async fn dispatch(
        app: &Arc<AppState>,
        routes: &TowerToHyperService<Router>,
        mut request: Request<Incoming>,
        state: &Arc<ConnectionState>,
    ) -> ApiResponse {
        request.extensions_mut().insert(Arc::clone(&state.account));
        request.extensions_mut().insert(Arc::clone(state));

        if let Some(response) = error::reject_bad_host_header(&request) {
            return response;
        }
        if *request.method() == Method::OPTIONS {
            return error::plain_text_response(StatusCode::OK, "");
        }
        let uri = request.uri().clone();
        let target_bytes = uri.path_and_query().map_or(0, |target| target.as_str().len());
        if target_bytes > MAX_TARGET_BYTES {
            return error::plain_text_response(StatusCode::URI_TOO_LONG, "414 URI Too Long\n");
        }

        if crate::http::is_grpc(&request) {
            return grpc_http1::respond(app, state, request);
        }
        let path = path::parse(uri.path());
        if let ParsedPath::Clean(path) = &path
            && app.enable_grpc_gateway
            && let Some(method) = gateway::method_path(path)
        {
            return Box::pin(gateway::respond(app, state, method, request)).await;
        }

        if !app.catch_up.is_done()
            && let ParsedPath::Clean(path) = &path
            && let Err(failure) = Box::pin(wait_for_catch_up(app, state, request.method().is_safe(), path)).await
        {
            return failure.into_api_response(&app.cluster_id);
        }

        match path {
            ParsedPath::Malformed => error::malformed_path_response(),
            ParsedPath::Redirect(clean) => error::redirect(&clean, uri.query(), request.method()),
            ParsedPath::Clean(path) if app.is_disabled_path(&path) => error::page_not_found().await.map(Body::Routed),
            ParsedPath::Clean(path) if app.handle.check_serves_clients().is_err() && serves_replicated_state(&path) => {
                KeysError::from(AdmissionError::StaleData).into_api_response(&app.cluster_id)
            }
            ParsedPath::Clean(path) => match path.strip_prefix(b"/v2/keys") {
                Some(key) if key.is_empty() || key.starts_with(b"/") => keys::respond(app, state, key, request).await,
                _ if *path == *transaction::ENDPOINT_PATH => transaction::respond(app, state, request).await,
                _ if feed::serves(state, &uri) => Box::pin(feed::respond(app, state, &uri)).await,
                _ => PortService::route(app, routes, request, state, &path).await,
            },
        }
    }

    /// Authorizes a request and passes it to the router. `path` is its normalized path. A request that may change
    /// something is audited.
    async fn route(
        app: &AppState,
        routes: &TowerToHyperService<Router>,
        request: Request<Incoming>,
        state: &ConnectionState,
        path: &[u8],
    ) -> ApiResponse {
        let credentials = RequestCredentials::on(state, request.headers());
        let method = request.method();
        if let Err(failure) = auth::authorize_route(app, credentials, method, path).await {
            return RouteError::Failed(failure).into_response().map(Body::Routed);
        }

        let describe = || {
            (
                format!("http.{method}"),
                vec![String::from_utf8_lossy(path).into_owned()],
            )
        };
        let may_change = !method.is_safe() && state.client.restricted().is_none();
        let audited = may_change.then(|| state.client.audit_change(describe));

        let charge = Arc::new(Mutex::new(state.account.track_memory(0)));
        let request = request.map(|body| track_body_memory(body, Arc::clone(&charge)));
        let Ok(response) = routes.call(request).await.map_err(|error: Infallible| error);
        if let Some(audited) = audited.filter(|_| !response.status().is_server_error()) {
            audited.finish(response.status().is_success(), None);
        }
        response.map(Body::Routed)
    }
}

/// The response to a request that a page of another site may have caused.
fn reject_other_site(app: &AppState, state: &ConnectionState, request: &Request<Incoming>) -> Option<ApiResponse> {
    let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    let (status, cause) = match state.client.info.identity {
        Identity::Host | Identity::Container(_) => return None,
        // A browser presents a person's certificate for any site's requests, so `--cors` does not count.
        Identity::Person(_) if Initiator::of(header) != Initiator::OtherSite => return None,
        Identity::Person(_) => (
            StatusCode::FORBIDDEN,
            "a grant is not valid for requests of another site\n",
        ),
        Identity::Anonymous | Identity::Certified(_) => {
            let error = app.web_pages.check(state.client.arrival, header).err()?;
            let has_tokens = false;
            if let Credential::Host = RequestCredentials::on(state, request.headers()).select(app, has_tokens) {
                return None;
            }
            (
                StatusCode::from_u16(error.status()).unwrap_or(StatusCode::FORBIDDEN),
                error.text(),
            )
        }
    };

    let (action, path) = (format!("http.{}", request.method()), request.uri().path());
    state
        .client
        .audit_denial(None, &action, path.as_bytes(), cause.trim_end());
    Some(error::plain_text_response(status, cause))
}

/// Counts a request body towards the memory budget as it arrives, at twice its size to cover the decoded
/// copy. The handlers limit the body size.
fn track_body_memory(body: Incoming, charge: Arc<Mutex<MemoryGuard>>) -> axum::body::Body {
    // Handlers keep each chunk separately, and a chunk can be a single byte.
    const CHUNK_OVERHEAD_BYTES: usize = 96;
    axum::body::Body::new(body.map_frame(move |frame| {
        let mut charge = charge.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = charge.bytes() + CHUNK_OVERHEAD_BYTES + 2 * frame.data_ref().map_or(0, bytes::Bytes::len);
        charge.set(bytes);
        // Copy the chunk, which would otherwise keep its whole read buffer alive.
        frame.map_data(|chunk| bytes::Bytes::copy_from_slice(&chunk))
    }))
}

/// Holds back the requests that read keys or need authorization.
async fn wait_for_catch_up(
    app: &AppState,
    state: &ConnectionState,
    is_read: bool,
    path: &[u8],
) -> Result<(), KeysError> {
    let is_in = |routes: &[&str]| routes.iter().any(|route| path.starts_with(route.as_bytes()));
    let has_keys = is_in(&["/v2/keys", "/v2/auth", "/mod/", "/berth/transaction"]);
    let is_held = has_keys || is_in(&["/berth/"]) || (!is_read && is_in(&["/v2/members"]));
    if !is_held || app.handle.check_serves_clients().is_err() {
        return Ok(());
    }
    app.catch_up
        .admit(&app.handle, &state.client, is_read || !has_keys)
        .await
}

/// Whether the path serves replicated state rather than process-local information.
fn serves_replicated_state(path: &[u8]) -> bool {
    let local = [
        "/health",
        "/livez",
        "/readyz",
        "/metrics",
        "/version",
        "/debug/",
        "/config/",
        "/ui",
        "/v2/stats/",
        "/berth/backup",
    ];
    !local.iter().any(|local| path.starts_with(local.as_bytes()))
}

/// Serves a connection until it closes.
pub(crate) async fn serve<S: Socket>(
    socket: S,
    state: Arc<ConnectionState>,
    port_service: &Arc<PortService>,
    shared: &SharedNodeState,
    mut phase: watch::Receiver<Phase>,
) {
    let mut io = TrackedSocket::new(socket, state);
    let mut may_be_http2 = true;

    loop {
        // Box the fast-path future so that its memory is freed when it completes, instead of being held
        // during a long-lived watch.
        let response = match Box::pin(serve_fast_path(&mut io, port_service, shared, &mut phase)).await {
            NextStep::Close => return io.socket.try_close_notify(),
            NextStep::Stream(response) => response,
            NextStep::Hyper => {
                if let PortService::Clients { app, .. } = &**port_service
                    && std::mem::take(&mut may_be_http2)
                {
                    let Some(is_http2) = Box::pin(http2::detect_preface(&mut io, &mut phase)).await else {
                        return;
                    };
                    if is_http2 {
                        return Box::pin(http2::serve(io, app, &mut phase)).await;
                    }
                }

                let _hyper_memory = io.state.account.track_memory(HYPER_OVERHEAD_BYTES);
                let served = Box::pin(serve_with_hyper(io, port_service, shared, &mut phase)).await;
                let Some((returned_io, response)) = served else { return };
                io = returned_io;
                io.buffer.set(0);
                response
            }
        };

        if let Err(error) = streaming::send_response(&mut io, shared, response, &mut phase).await {
            tracing::debug!(%error, "connection ended");
            return;
        }
        if *phase.borrow() > Phase::Open {
            return io.socket.try_close_notify();
        }
    }
}

/// Serves simple v2 key requests on the fast path. Most connections send nothing else.
async fn serve_fast_path<S: Socket>(
    io: &mut TrackedSocket<S>,
    port_service: &PortService,
    shared: &SharedNodeState,
    phase: &mut watch::Receiver<Phase>,
) -> NextStep {
    match port_service {
        // If every response needs CORS headers, use hyper: the fast path does not add them.
        PortService::Clients { app, .. } if app.web_pages.allows_all_origins() => NextStep::Hyper,
        PortService::Metrics { .. } => NextStep::Hyper,
        PortService::Clients {
            app, common_headers, ..
        } => fast_path::serve(io, app, common_headers, shared, phase).await,
    }
}

fn http1_server() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        // Send header names in title case, because some old clients compare them case-sensitively.
        .title_case_headers(true)
        // We enforce our own timeouts, which differ for the first request's headers and for idle time between requests.
        .header_read_timeout(None)
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES);
    builder
}

/// Serves requests with hyper until the connection closes or a streaming response starts, which is returned
/// with the socket.
async fn serve_with_hyper<S: Socket>(
    io: TrackedSocket<S>,
    port_service: &Arc<PortService>,
    shared: &SharedNodeState,
    phase: &mut watch::Receiver<Phase>,
) -> Option<(TrackedSocket<S>, ApiResponse)> {
    let state = Arc::clone(&io.state);
    let streaming_response = Mutex::new(None);
    let service = service_fn(|request: Request<Incoming>| {
        state.set_processing();
        // Call `defer_eof` before creating the response future, because hyper checks for client EOF before it
        // first polls that future.
        if request.body().is_end_stream() && !may_wait(&request) {
            state.defer_eof();
        }

        let port_service = Arc::clone(port_service);
        let state = Arc::clone(&state);
        let streaming_response = &streaming_response;

        async move {
            let can_stream = can_stream_without_hyper(&request);
            let response = port_service.respond(request, &state).await;
            state.set_response_size(response.body().size_hint().lower());
            if !matches!(response.body(), Body::Watch(_)) {
                state.set_idle();
            } else if can_stream {
                // Hyper never gets this response: the loop below takes it, together with the socket.
                *lock_streaming_response(streaming_response) = Some(response);
                return std::future::pending().await;
            }
            Ok::<_, Infallible>(response)
        }
    });

    let mut connection = http1_server().serve_connection(TokioIo::new(io), service);
    let mut timer = pin!(tokio::time::sleep(Duration::from_millis(HEADER_TIMEOUT_MS)));
    let mut last_phase = Phase::Open;
    let mut backlog_entry = None;

    let response = loop {
        tokio::select! {
            biased;
            next = poll_fn(|context| {
                let next = poll_hyper_connection(&mut connection, &streaming_response, &state, context);
                if next.is_pending() && state.is_evicted(&mut backlog_entry, &shared.backlog, context) {
                    Metrics::add(&shared.metrics.evicted_connections, 1);
                    return Poll::Ready(None);
                }
                next.map(Some)
            }) => break next?,
            () = timer.as_mut() => match state.next_check() {
                Some(left) => timer.as_mut().reset(Instant::now() + left),
                None => {
                    Metrics::add(&shared.metrics.evicted_connections, 1);
                    return None;
                }
            },
            changed = phase.wait_for(|phase| *phase > last_phase) => {
                // If the server handle was dropped, close the connection.
                last_phase = changed.map_or(Phase::Aborted, |phase| *phase);
                if last_phase == Phase::Aborted {
                    return None;
                }
                Pin::new(&mut connection).graceful_shutdown();
            }
        }
    };

    let parts = connection.into_parts();
    let mut io = parts.io.into_inner();
    let Some(response) = response else {
        // A handler may respond without reading the body. An idle client must not delay a shutdown.
        if last_phase == Phase::Open {
            berth_tls::close_lingering(io.socket).await;
        }
        return None;
    };

    // Keep any pipelined requests in order: first the unparsed bytes from hyper's buffer, then the bytes that
    // hyper has not read yet.
    let mut ahead = BytesMut::from(&parts.read_buf[..]);
    ahead.unsplit(std::mem::take(&mut io.read_ahead));
    io.read_ahead = ahead;
    Some((io, response))
}

/// Resolves to `None` when the connection closes, or to a streaming response once all earlier responses are sent.
fn poll_hyper_connection<C: Future<Output = hyper::Result<()>> + Unpin>(
    connection: &mut C,
    streaming_response: &Mutex<Option<ApiResponse>>,
    state: &ConnectionState,
    context: &mut Context<'_>,
) -> Poll<Option<ApiResponse>> {
    if let Poll::Ready(end) = Pin::new(connection).poll(context) {
        if let Err(error) = end {
            tracing::debug!(%error, "connection ended");
        }
        return Poll::Ready(None);
    }
    if state.is_stalled() {
        return Poll::Pending;
    }
    match lock_streaming_response(streaming_response).take() {
        Some(response) => Poll::Ready(Some(response)),
        None => Poll::Pending,
    }
}

/// Whether the response can be streamed without hyper: an HTTP/1.1 keep-alive request with no body.
fn can_stream_without_hyper(request: &Request<Incoming>) -> bool {
    request.version() == Version::HTTP_11
        && request.body().is_end_stream()
        && !request.headers().contains_key(header::CONNECTION)
}

/// Whether the request may block indefinitely: a watch, or a request to the lock or leader module.
fn may_wait(request: &Request<Incoming>) -> bool {
    let uri = request.uri();
    uri.query().is_some_and(|query| query.contains("wait")) || uri.path().starts_with("/mod/")
}

/// Locks the slot for the connection's streaming response. Never contended: only the connection's own task uses it.
fn lock_streaming_response(streaming_response: &Mutex<Option<ApiResponse>>) -> MutexGuard<'_, Option<ApiResponse>> {
    streaming_response.lock().unwrap_or_else(PoisonError::into_inner)
}
