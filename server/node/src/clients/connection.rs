//! One connection: plain requests to keys by a loop of our own, all else by hyper; the pace it has to keep, and where its
//! requests go.

use crate::budget::Charge;
use crate::clients::direct::{self, CommonHeaders, NextStep};
use crate::clients::listener::Phase;
use crate::clients::{http2, live};
use crate::handle::Refusal;
use crate::http::MAX_TARGET_BYTES;
use crate::http::cors::Cors;
use crate::http::pace::{HEAD_MS, MAX_BUFFER_BYTES, Pace, Paced};
use crate::http::path::{self, Path};
use crate::http::socket::Socket;
use crate::metrics::Metrics;
use crate::requests::Shared;
use crate::v2::auth::{self, CertificateName, RequestCredentials};
use crate::v2::body::Body;
use crate::v2::error::{Failure, Refused};
use crate::v2::{Answer, App, error, keys, transaction};
use crate::v3::gateway;
use axum::Router;
use axum::response::IntoResponse as _;
use bytes::BytesMut;
use http::{HeaderMap, Method, Request, StatusCode, Version, header};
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

/// The head of a request: the target and 32 KiB of headers; a larger one is 431, as is one with more than 100 headers.
const MAX_HEAD_BYTES: usize = MAX_TARGET_BYTES + (32 << 10);

/// What hyper holds for a connection with short requests.
const HYPER_BYTES: usize = 20 << 10;

/// What a port answers.
#[derive(Debug)]
pub(crate) enum PortService {
    /// Clients.
    Clients {
        app: Arc<App>,
        routes: TowerToHyperService<Router>,
        fixed: CommonHeaders,
    },
    /// Who asks for figures.
    Figures { routes: TowerToHyperService<Router> },
}

impl PortService {
    pub(crate) fn clients(app: Arc<App>, routes: Router) -> PortService {
        PortService::Clients {
            fixed: CommonHeaders::new(&app),
            app,
            routes: TowerToHyperService::new(routes),
        }
    }

    pub(crate) fn figures(routes: Router) -> PortService {
        PortService::Figures {
            routes: TowerToHyperService::new(routes),
        }
    }

    async fn answer(&self, request: Request<Incoming>, pace: &Arc<Pace>) -> Answer {
        let (app, routes) = match self {
            PortService::Clients { app, routes, .. } => (app, routes),
            PortService::Figures { routes } => {
                let Ok(answer) = routes.call(request).await.map_err(|error: Infallible| error);
                return answer.map(Body::Routed);
            }
        };
        let is_host = || {
            app.hosts_key
                .as_ref()
                .is_some_and(|key| key.is_shown(request.headers()))
        };
        if !pace.is_secure() && !app.hosts.let_in(request.headers()) && !is_host() {
            return error::plain(StatusCode::MISDIRECTED_REQUEST, crate::http::hosts::MISDIRECTED);
        }
        let origin = app.cors.origin(request.headers());
        let mut answer = PortService::reply(app, routes, request, pace).await;
        if let Some(origin) = origin {
            Cors::mark(answer.headers_mut(), origin);
        }
        answer
    }

    async fn reply(
        app: &Arc<App>,
        routes: &TowerToHyperService<Router>,
        mut request: Request<Incoming>,
        pace: &Arc<Pace>,
    ) -> Answer {
        request.extensions_mut().insert(Arc::clone(&pace.account));
        if let Some(name) = pace.client_name() {
            request.extensions_mut().insert(CertificateName(Arc::clone(name)));
        }
        if let Some(answer) = error::malformed_host(&request) {
            return answer;
        }
        if *request.method() == Method::OPTIONS {
            return error::plain(StatusCode::OK, "");
        }
        let uri = request.uri().clone();
        if uri
            .path_and_query()
            .is_some_and(|target| target.as_str().len() > MAX_TARGET_BYTES)
        {
            return error::plain(StatusCode::URI_TOO_LONG, "414 URI Too Long\n");
        }
        let path = path::read(uri.path());
        if let Path::Clean(path) = &path
            && let Some(method) = gateway::method_path(path)
        {
            return Box::pin(gateway::answer(app, pace, method, request)).await;
        }
        match path {
            Path::Malformed => error::malformed_path(),
            Path::Elsewhere(clean) => error::elsewhere(&clean, uri.query(), request.method()),
            Path::Clean(path) if app.handle.admit().is_err() && tells_data(&path) => {
                Failure::from(Refusal::OldData).answer(&app.cluster_id)
            }
            Path::Clean(path) => match path.strip_prefix(b"/v2/keys") {
                Some(key) if key.is_empty() || key.starts_with(b"/") => {
                    keys::answer(app, pace, key, request).await
                }
                _ if *path == *transaction::PATH => transaction::answer(app, pace, request).await,
                _ => {
                    if auth::is_for_root(request.method(), &path) {
                        let credentials = RequestCredentials::new(request.headers(), request.extensions());
                        if let Err(failure) = auth::require_root(app, credentials).await {
                            return Refused::Failed(failure).into_response().map(Body::Routed);
                        }
                    }
                    let charge = Arc::new(Mutex::new(pace.account.charge(0)));
                    let request = request.map(|body| charged(body, Arc::clone(&charge)));
                    let Ok(answer) = routes.call(request).await.map_err(|error: Infallible| error);
                    answer.map(Body::Routed)
                }
            },
        }
    }
}

/// Charges a body's bytes as they arrive, and a decoded copy of them. The routes bound its length.
fn charged(body: Incoming, charge: Arc<Mutex<Charge>>) -> axum::body::Body {
    axum::body::Body::new(body.map_frame(move |frame| {
        let mut charge = charge.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = charge.bytes() + 2 * frame.data_ref().map_or(0, bytes::Bytes::len);
        charge.set(bytes);
        frame
    }))
}

/// Whether what is there is told by the replicated state, and not by this process alone.
fn tells_data(path: &[u8]) -> bool {
    let own = [
        "/health",
        "/metrics",
        "/version",
        "/debug/",
        "/config/",
        "/ui",
        "/v2/stats/",
        "/berth/backup",
    ];
    !own.iter().any(|own| path.starts_with(own.as_bytes()))
}

/// Serves a connection to its end.
pub(crate) async fn serve<S: Socket>(
    socket: S,
    pace: Arc<Pace>,
    port_service: &Arc<PortService>,
    shared: &Shared,
    mut phase: watch::Receiver<Phase>,
) {
    let mut io = Paced::new(socket, pace);
    let mut is_new = true;
    loop {
        // Boxed so that its memory is free while a watch is open.
        let answer = match Box::pin(plain(&mut io, port_service, shared, &mut phase)).await {
            NextStep::Ended => return io.socket.part(),
            NextStep::Open(answer) => answer,
            NextStep::Hyper => {
                if let PortService::Clients { app, .. } = &**port_service
                    && std::mem::take(&mut is_new)
                {
                    match Box::pin(http2::is_spoken(&mut io, &mut phase)).await {
                        Some(true) => return Box::pin(http2::serve(io, app, &mut phase)).await,
                        Some(false) => {}
                        None => return,
                    }
                }
                let _hyper = io.pace.account.charge(HYPER_BYTES);
                let Some((back, answer)) = Box::pin(exchange(io, port_service, shared, &mut phase)).await
                else {
                    return;
                };
                io = back;
                io.buffer.set(0);
                answer
            }
        };
        if let Err(error) = live::send(&mut io, shared, answer, &mut phase).await {
            tracing::debug!(%error, "connection ended");
            return;
        }
        if *phase.borrow() > Phase::Open {
            return io.socket.part();
        }
    }
}

/// Answers plain requests to keys, of which most connections have no others.
async fn plain<S: Socket>(
    io: &mut Paced<S>,
    port_service: &PortService,
    shared: &Shared,
    phase: &mut watch::Receiver<Phase>,
) -> NextStep {
    match port_service {
        // Where every answer names the pages that may read it, hyper's side does so.
        PortService::Clients { app, .. } if app.cors.origin(&HeaderMap::new()).is_some() => NextStep::Hyper,
        // Nor does the short way look at the host.
        PortService::Clients { app, .. } if !S::SECURE && app.hosts.are_few() => NextStep::Hyper,
        PortService::Figures { .. } => NextStep::Hyper,
        PortService::Clients { app, fixed, .. } => direct::serve(io, app, fixed, shared, phase).await,
    }
}

/// Lets hyper answer requests, to the end of the connection or to an answer that stays open, which is given back.
async fn exchange<S: Socket>(
    io: Paced<S>,
    port_service: &Arc<PortService>,
    shared: &Shared,
    phase: &mut watch::Receiver<Phase>,
) -> Option<(Paced<S>, Answer)> {
    let pace = Arc::clone(&io.pace);
    let kept = Mutex::new(None);
    let service = service_fn(|request: Request<Incoming>| {
        pace.work();
        // At once: hyper looks for an end of the connection before it first polls what is below.
        if request.body().is_end_stream() && !may_wait(&request) {
            pace.owe();
        }
        let (port_service, pace, kept) = (Arc::clone(port_service), Arc::clone(&pace), &kept);
        async move {
            let plain = is_plain(&request);
            let answer = port_service.answer(request, &pace).await;
            pace.holds(answer.body().size_hint().lower());
            if !matches!(answer.body(), Body::Watch(_)) {
                pace.idle();
            } else if plain {
                *lock(kept) = Some(answer);
                return std::future::pending().await;
            }
            Ok::<_, Infallible>(answer)
        }
    });
    let mut connection = http1::Builder::new()
        // Some old clients compare the names of headers as text.
        .title_case_headers(true)
        // Our own pace has different limits for the first head and for the time between requests.
        .header_read_timeout(None)
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(io), service);
    let mut look = pin!(tokio::time::sleep(Duration::from_millis(HEAD_MS)));
    let mut seen = Phase::Open;
    let mut waits = None;
    let answer = loop {
        tokio::select! {
            biased;
            next = poll_fn(|context| {
                let next = poll(&mut connection, &kept, &pace, context);
                if next.is_pending() && pace.is_evicted(&mut waits, &shared.waiting, context) {
                    Metrics::add(&shared.metrics.cut_connections, 1);
                    return Poll::Ready(None);
                }
                next
            }) => break next?,
            () = look.as_mut() => match pace.left() {
                Some(left) => look.as_mut().reset(Instant::now() + left),
                None => {
                    Metrics::add(&shared.metrics.cut_connections, 1);
                    return None;
                }
            },
            changed = phase.wait_for(|phase| *phase > seen) => {
                // Whoever served this port is gone: so is the connection.
                seen = changed.map_or(Phase::Cut, |phase| *phase);
                if seen == Phase::Cut {
                    return None;
                }
                Pin::new(&mut connection).graceful_shutdown();
            }
        }
    };
    let parts = connection.into_parts();
    let mut io = parts.io.into_inner();
    // The next requests may have come already. Bytes that the connection put back are before those not read yet.
    let mut ahead = BytesMut::from(&parts.read_buf[..]);
    ahead.unsplit(std::mem::take(&mut io.ahead));
    io.ahead = ahead;
    Some((io, answer))
}

/// The end of the connection as `None`; or an answer that stays open, once all before it is sent.
fn poll<C: Future<Output = hyper::Result<()>> + Unpin>(
    connection: &mut C,
    kept: &Mutex<Option<Answer>>,
    pace: &Pace,
    context: &mut Context<'_>,
) -> Poll<Option<Answer>> {
    if let Poll::Ready(end) = Pin::new(connection).poll(context) {
        if let Err(error) = end {
            tracing::debug!(%error, "connection ended");
        }
        return Poll::Ready(None);
    }
    if pace.is_stalled() {
        return Poll::Pending;
    }
    match lock(kept).take() {
        Some(answer) => Poll::Ready(Some(answer)),
        None => Poll::Pending,
    }
}

/// Whether nothing but the answer is left of a request, and the connection goes on after it.
fn is_plain(request: &Request<Incoming>) -> bool {
    request.version() == Version::HTTP_11
        && request.body().is_end_stream()
        && !request.headers().contains_key(header::CONNECTION)
}

/// Whether the answer may take for as long as nothing happens: that of a watch, and of the modules with their queues.
fn may_wait(request: &Request<Incoming>) -> bool {
    let uri = request.uri();
    uri.query().is_some_and(|query| query.contains("wait")) || uri.path().starts_with("/mod/")
}

/// Only the connection's own task comes here.
fn lock(kept: &Mutex<Option<Answer>>) -> MutexGuard<'_, Option<Answer>> {
    kept.lock().unwrap_or_else(PoisonError::into_inner)
}
