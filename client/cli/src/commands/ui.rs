//! `berth ui`: relays the web UI from the store to a port on loopback, with the rights of this command.

mod gate;

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use berth_sdk::{Endpoint, EngineClient, EtcdClient, query_of};
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use crate::args::{GlobalFlags, LOCAL_SOCKET};
use crate::commands::documents;
use crate::plumbing::exit::{Outcome, store_failure};
use crate::plumbing::terminal::{StopSignals, eprint_message, print_line};
use crate::remote;
use gate::Gate;

/// A browser opens six. Further connections wait, so that other users cannot take all descriptors.
const MAX_CONNECTIONS: usize = 256;
/// A connection that has sent no request for this long is closed.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// More than the store accepts. A larger body gets a 413.
const MAX_BODY_BYTES: usize = 64 << 20;
/// Delay after a failed `accept`.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The headers that pass. Cookies belong to other servers of this machine, and `Referer` has the token.
const REQUEST_HEADERS: [&str; 3] = ["authorization", "content-type", "if-none-match"];
const RESPONSE_HEADERS: [&str; 6] = [
    "cache-control",
    "content-security-policy",
    "content-type",
    "etag",
    "location",
    "x-etcd-index",
];

/// For a response that lacks them. A key's value or a log must never run as a page, which could read the token.
const DEFAULT_HEADERS: [(&str, &str); 6] = [
    ("cache-control", "no-store"),
    (
        "content-security-policy",
        "sandbox; default-src 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

const TEXT_TYPE: &str = "text/plain; charset=utf-8";

type Body = Either<Full<Bytes>, Incoming>;

struct Relay {
    gate: Gate,
    store: EtcdClient,
    /// Has the logs and details that the store shows only to root and to the holders of grants.
    engine: Option<EngineClient>,
}

pub(crate) async fn run(global: &GlobalFlags, store: EtcdClient) -> Outcome {
    store.version().await.map_err(store_failure)?;
    let mut signals = StopSignals::new()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let relay = Arc::new(Relay {
        gate: Gate::new(listener.local_addr()?.port())?,
        engine: engine_of(global, &store),
        store,
    });
    eprint_message("The web UI is at this address until you press Ctrl-C. Whoever has the address has your rights.");
    print_line(&relay.gate.url())?;
    tokio::select! {
        _ = signals.next() => {}
        () = accept(listener, relay) => {}
    }
    Ok(0)
}

/// The engine on the store's host, if this command reaches its socket.
fn engine_of(global: &GlobalFlags, store: &EtcdClient) -> Option<EngineClient> {
    let engine = remote::engine_client(global).ok()?;
    let is_local = |member: &Endpoint| match member {
        Endpoint::Unix(_) => true,
        Endpoint::Tcp { host, .. } => {
            let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
            host == "localhost" || address.is_ok_and(|address| address.is_loopback())
        }
    };
    // Another store than the default one is not that of the default engine.
    let are_both_local = matches!(engine.endpoint(), Endpoint::Unix(_))
        && store.endpoints().all(is_local)
        && (global.endpoints_default || global.host != LOCAL_SOCKET);
    (are_both_local || store.endpoints().any(Endpoint::is_behind_ssh)).then_some(engine)
}

async fn accept(listener: TcpListener, relay: Arc<Relay>) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        start_connection(stream, Arc::clone(&relay), slot);
    }
}

fn start_connection(stream: TcpStream, relay: Arc<Relay>, slot: OwnedSemaphorePermit) {
    drop(stream.set_nodelay(true));
    let held = Arc::new((relay, slot));
    let service = service_fn(move |request: Request<Incoming>| {
        let held = Arc::clone(&held);
        async move {
            let mut response = held.0.respond(request).await;
            for (name, value) in DEFAULT_HEADERS {
                response
                    .headers_mut()
                    .entry(name)
                    .or_insert(HeaderValue::from_static(value));
            }
            Ok::<Response<Body>, Infallible>(response)
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    // Its result is of no interest: a browser ends a watch by closing the connection.
    berth_futures::spawn(builder.serve_connection(TokioIo::new(stream), service));
}

impl Relay {
    /// Checks that a browser's request may pass, then serves it from the engine or forwards it to the store.
    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let path = match self.gate.admit(head.uri.path(), &head.headers) {
            Ok(path) => path,
            Err(cause) => return text_response(StatusCode::FORBIDDEN, cause),
        };

        if head.method == Method::GET
            && let Some(response) = self.ask_engine(path).await
        {
            return response;
        }

        let Some(body) = read_body(body).await else {
            return text_response(StatusCode::PAYLOAD_TOO_LARGE, "the body is too large or incomplete");
        };
        let target = match head.uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path.to_owned(),
        };
        let Ok(mut request) = Request::builder().method(head.method.clone()).uri(target).body(body) else {
            return text_response(StatusCode::BAD_REQUEST, "the path is invalid");
        };
        *request.headers_mut() = copy_headers(&head.headers, &REQUEST_HEADERS);

        match self.store.forward(&request).await {
            Ok(response) => {
                let (head, body) = response.into_parts();
                let mut response: Response<Body> = Response::new(Either::Right(body));
                *response.status_mut() = head.status;
                *response.headers_mut() = copy_headers(&head.headers, &RESPONSE_HEADERS);
                response
            }
            Err(error) => text_response(StatusCode::BAD_GATEWAY, &error.chain()),
        }
    }

    /// `None` leaves the request to the store, also if the engine refuses it or its socket is closed to this user.
    async fn ask_engine(&self, path: &str) -> Option<Response<Body>> {
        let query = query_of(&[("path", path.strip_prefix("/berth/hosts/")?)]);
        let target = format!("/berth/ui?{query}");
        let document: Value = documents::get(self.engine.as_ref()?, &target).await.ok()?;
        Some(match document.as_str() {
            Some(log) => text_response(StatusCode::OK, log),
            None => typed_response(StatusCode::OK, "application/json", document.to_string()),
        })
    }
}

async fn read_body(body: Incoming) -> Option<Bytes> {
    let collected = Limited::new(body, MAX_BODY_BYTES).collect().await;
    collected.ok().map(|collected| collected.to_bytes())
}

fn copy_headers(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    typed_response(status, TEXT_TYPE, text.to_owned())
}

fn typed_response(status: StatusCode, kind: &'static str, body: String) -> Response<Body> {
    let mut response: Response<Body> = Response::new(Either::Left(Full::new(Bytes::from(body))));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
