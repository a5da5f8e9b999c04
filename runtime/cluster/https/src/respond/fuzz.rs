//! The fuzz target `proxy`. Its input is what a client sends: an optional PROXY header, and requests in HTTP/1.1. Each
//! request comes from a visitor and from a trusted peer, with and without TLS, and also as the head of HTTP/2.
//!
//! - A PROXY header means the same in any split into reads.
//! - A task reads exactly one request, with the client's method, target, host, body and end-to-end headers.
//! - That request has the same route, by a plain search of the table, however an application reads its path.
//! - It has passed the password check of that route's service, which only the right password passes at once.
//! - A visitor sets no forwarding header or trailer in any spelling, and is never served without TLS.
//! - No upgrade leads to a protocol that carries further requests.
//! - A route's plain path is not refused, and a redirect stays with the name or its target.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONNECTION, HOST, LOCATION, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{Builder, Runtime};

use super::{Decision, Own, Responder};
use crate::clients::Clients;
use crate::head::{Head, Origin, Scheme, clean_trailers};
use crate::limits::{Limits, MAX_HEADER_FIELDS};
use crate::reason::Reason;
use crate::routing::Router;
use crate::socket::parse_preamble;
use crate::table::{Action, Backend, Protocol, Route, Table};
use crate::users::{Credentials, Users};

/// Longer inputs are skipped, so that no limit of size applies.
const MAX_INPUT_BYTES: usize = 16 << 10;
/// Further requests of an input are skipped, for speed.
const MAX_REQUESTS: usize = 2;
/// A PROXY header is split at each offset up to this one, which is beyond the longest in text.
const MAX_SPLIT_BYTES: usize = 128;
/// A task also reads the headers that the proxy adds.
const MAX_TASK_HEADER_FIELDS: usize = MAX_HEADER_FIELDS + 10;

/// Names, prefixes and services.
const ROUTES: [(&str, &str, &str); 7] = [
    ("shop.example", "", "web"),
    ("shop.example", "/api", "api"),
    ("shop.example", "/api/admin", GUARDED_SERVICE),
    ("shop.example", "/admin", GUARDED_SERVICE),
    ("*.w.example", "", "web"),
    ("a.w.example", "/admin", GUARDED_SERVICE),
    ("api.example", "/v1", "api"),
];
const GUARDED_SERVICE: &str = "admin";
const REDIRECTED_NAME: &str = "www.example";
const REDIRECT_TARGET: &str = "shop.example";

const USERS_FILE: &str = "ann:$apr1$fuzz$zcT/XlZv7AnmgZcpjViX4.";
/// `ann:secret` in Base64, without its padding.
const LOGIN: &str = "YW5uOnNlY3JldA";

const VISITOR: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7));
const TRUSTED_PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

/// The headers that the proxy writes again for each hop.
const REWRITTEN_HEADERS: [&str; 7] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "te",
    "transfer-encoding",
    "upgrade",
];
const DROPPED_HEADERS: [&str; 5] = [
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
];

static FIXTURE: LazyLock<Fixture> = LazyLock::new(Fixture::new);

struct Fixture {
    runtime: Runtime,
    visitor_with_tls: Responder,
    visitor_without_tls: Responder,
    trusted_without_tls: Responder,
    /// They remember the right password.
    users: Users,
}

/// A complete request, as a server has read it.
#[derive(Clone)]
struct Received {
    head: Parts,
    body: WholeBody,
}

#[derive(Clone)]
struct WholeBody {
    is_absent: bool,
    announced_length: Option<u64>,
    data: Vec<u8>,
    trailers: Option<HeaderMap>,
}

/// Panics if the proxy breaks a property for a client that sends `input`.
pub fn check(input: &[u8]) {
    if input.len() > MAX_INPUT_BYTES {
        return;
    }
    let Some(requests) = skip_preamble(input) else {
        return;
    };

    let fixture = &*FIXTURE;
    fixture.runtime.block_on(async {
        let received = receive(tokio::io::join(requests, tokio::io::sink()), MAX_HEADER_FIELDS).await;
        for sent in received.iter().take(MAX_REQUESTS) {
            check_request(&fixture.visitor_with_tls, sent).await;
            check_request(&fixture.visitor_with_tls, &as_http2(sent)).await;
            check_request(&fixture.visitor_without_tls, sent).await;
            check_request(&fixture.trusted_without_tls, sent).await;
        }
    });
}

/// What follows the PROXY header; `None` if that is malformed or incomplete.
fn skip_preamble(input: &[u8]) -> Option<&[u8]> {
    let whole = parse_preamble(input);
    let mut starts = (1..input.len().min(MAX_SPLIT_BYTES)).map(|end| parse_preamble(&input[..end]));
    if let Some(early) = starts.find(Poll::is_ready) {
        assert_eq!(early, whole);
    }

    let Poll::Ready(Some((length, _))) = whole else {
        return None;
    };
    Some(&input[length..])
}

async fn check_request(responder: &Responder, sent: &Received) {
    let origin = &responder.origin;
    let (decision, _) = responder.decide(sent.head.clone(), !sent.body.is_absent);
    let (head, route, login) = match decision {
        Decision::Respond(own) => return check_own_response(&own, &sent.head, origin),
        Decision::Forward(head, route, login) => (head, route, login),
    };

    let mut body = sent.body.clone();
    body.trailers.iter_mut().for_each(clean_trailers);
    if let Some(request) = head.to_request(Protocol::H2c, body.clone()) {
        let (request, body) = request.into_parts();
        check_head(&sent.head, &request, origin);
        let trailers = body.trailers.unwrap_or_default();
        assert!(!trailers.keys().any(|name| names_origin(name.as_str())));
    }

    let request = head.to_request(Protocol::Http1, body).expect("a request for the task");
    let received = send_to_task(request).await;
    assert_eq!(received.len(), 1);
    let forwarded = &received[0];
    check_head(&sent.head, &forwarded.head, origin);
    assert_eq!(forwarded.body.data, sent.body.data);

    let name = host_name(&forwarded.head);
    for path in readings(forwarded.head.uri.path()) {
        let (name, prefix, service) = reference_route(&name, &path).expect("a route for each reading");
        assert_eq!((name, prefix), (route.name.as_str(), route.prefix.as_str()));
        assert_eq!(login.is_some(), service == GUARDED_SERVICE);
    }

    if let Some(login) = login {
        assert!(origin.address == Some(TRUSTED_PEER) || login.visitor == Some(VISITOR));
        check_password(&head);
    }
}

fn check_own_response(Own(response, fault): &Own, sent: &Parts, origin: &Origin) {
    let (name, path, reason) = (host_name(sent), sent.uri.path(), fault.reason);
    if matches!(reason, Reason::UnknownName | Reason::Misdirected | Reason::UnknownPath) {
        assert_eq!(reference_route(&name, path.as_bytes()), None);
    }
    if matches!(reason, Reason::DotSegment | Reason::AmbiguousPath) {
        assert!(["%", "\\", ";", "//", "/."].iter().any(|odd| path.contains(odd)));
    }

    let Some(location) = response.headers().get(LOCATION) else {
        return;
    };
    let is_renamed = name == REDIRECTED_NAME;
    assert!(is_renamed || origin.scheme == Scheme::Http);
    let name = if is_renamed { REDIRECT_TARGET } else { name.as_str() };
    let location = Uri::try_from(location.as_bytes()).expect("a URL to redirect to");
    assert_eq!((location.scheme_str(), location.host()), (Some("https"), Some(name)));
    assert_eq!((location.path(), location.query()), (path, sent.uri.query()));
}

/// Compares what a task gets with what the client has sent.
fn check_head(sent: &Parts, forwarded: &Parts, origin: &Origin) {
    assert_eq!(forwarded.method, sent.method);
    assert_eq!(forwarded.uri.path(), sent.uri.path());
    assert_eq!(forwarded.uri.query(), sent.uri.query());
    assert_eq!(host(forwarded), host(sent));
    check_origin(sent, &forwarded.headers, origin);

    let listed = tokens(&sent.headers, CONNECTION.as_str());
    let names = sent.headers.keys().chain(forwarded.headers.keys());
    for name in names.map(HeaderName::as_str) {
        if REWRITTEN_HEADERS.contains(&name) || names_origin(name) {
            continue;
        }
        let is_for_proxy = DROPPED_HEADERS.contains(&name) || listed.iter().any(|token| token == name);
        let expected = value(&sent.headers, name).filter(|_| !is_for_proxy);
        assert_eq!(value(&forwarded.headers, name), expected, "{name}");
    }

    let options = tokens(&forwarded.headers, CONNECTION.as_str());
    assert!(options.iter().all(|option| option == "upgrade"));
    for protocol in tokens(&forwarded.headers, UPGRADE.as_str()) {
        let name = protocol.split('/').next();
        assert!(!matches!(name, Some("h2c" | "h2" | "http" | "tls")));
    }
}

fn check_origin(sent: &Parts, forwarded: &HeaderMap, origin: &Origin) {
    let senders = tokens(forwarded, "x-forwarded-for");
    if origin.address == Some(TRUSTED_PEER) {
        let schemes = tokens(&sent.headers, "x-forwarded-proto");
        assert_eq!(schemes.first().map(String::as_str), Some("https"));
        assert_eq!(senders.last(), Some(&TRUSTED_PEER.to_string()));
        return;
    }

    assert_eq!(origin.scheme, Scheme::Https);
    assert_eq!(senders, [VISITOR.to_string()]);
    assert_eq!(tokens(forwarded, "x-forwarded-proto"), ["https"]);
    assert_eq!(tokens(forwarded, "x-forwarded-host"), [host(sent)]);
    let claims = forwarded.keys().filter(|name| names_origin(name.as_str()));
    assert_eq!(claims.count(), 3);
}

fn check_password(head: &Head) {
    let Some(header) = head.authorization() else {
        return;
    };
    let passes = Credentials::parse(header).is_some_and(|credentials| FIXTURE.users.remembers(&credentials));

    let text = String::from_utf8_lossy(header.as_bytes());
    let (scheme, token) = text.split_once(' ').unwrap_or_default();
    let is_right = scheme.eq_ignore_ascii_case("basic") && token.trim().trim_end_matches('=') == LOGIN;
    assert!(is_right || !passes);
    assert!(passes || text != format!("Basic {LOGIN}=="));
}

/// The route with the longest prefix among those of the name, or else of its wildcard.
fn reference_route(name: &str, path: &[u8]) -> Option<(&'static str, &'static str, &'static str)> {
    let parent = name.split_once('.').filter(|(label, _)| !label.is_empty());
    let wildcard = parent.map(|(_, parent)| format!("*.{parent}"));
    let path = [path, &b"/"[..]].concat();

    let matching = ROUTES.into_iter().filter(|(known, prefix, _)| {
        (*known == name || Some(*known) == wildcard.as_deref()) && path.starts_with(format!("{prefix}/").as_bytes())
    });
    matching.max_by_key(|(known, prefix, _)| (*known == name, prefix.len()))
}

/// The paths that applications see: as sent, as Go and nginx read it, as a servlet does, and as on Windows.
fn readings(path: &str) -> [Vec<u8>; 5] {
    let decode = |path: &str| Vec::from_iter(percent_decode(path.as_bytes()));
    let names = path
        .split('/')
        .map(|segment| segment.split_once(';').map_or(segment, |(name, _)| name));
    let without_parameters = Vec::from_iter(names).join("/");
    [
        path.as_bytes().to_vec(),
        decode(path),
        resolve(&decode(path), b"/"),
        resolve(&decode(&without_parameters), b"/"),
        resolve(&decode(path), b"/\\"),
    ]
}

/// Applies dot segments, and drops empty ones.
fn resolve(path: &[u8], separators: &[u8]) -> Vec<u8> {
    let mut segments = Vec::new();
    for segment in path.split(|byte| separators.contains(byte)) {
        match segment {
            b"" | b"." => {}
            b".." => segments.truncate(segments.len().saturating_sub(1)),
            name => segments.push([&b"/"[..], name].concat()),
        }
    }
    segments.concat()
}

/// Whether an application takes the header for a forwarding one, under the name that CGI gives it.
fn names_origin(name: &str) -> bool {
    let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    name.starts_with("x_forwarded_") || name == "forwarded" || name == "x_real_ip"
}

/// The target's authority, or else all `Host` headers, in lower case.
fn host(head: &Parts) -> String {
    match head.uri.authority() {
        Some(authority) => authority.as_str().to_ascii_lowercase(),
        None => tokens(&head.headers, HOST.as_str()).join(","),
    }
}

fn host_name(head: &Parts) -> String {
    let host = host(head);
    let name = host.split(':').next().unwrap_or_default();
    name.strip_suffix('.').unwrap_or(name).to_owned()
}

/// All values of a header, joined as cookies are.
fn value(headers: &HeaderMap, name: &str) -> Option<Vec<u8>> {
    let values = headers.iter().filter(|(known, _)| known.as_str() == name);
    let values = Vec::from_iter(values.map(|(_, value)| value.as_bytes()));
    (!values.is_empty()).then(|| values.join(&b"; "[..]).trim_ascii().to_vec())
}

/// The entries of a header that is a list, in lower case.
fn tokens(headers: &HeaderMap, name: &str) -> Vec<String> {
    let lists = headers.get_all(name).into_iter();
    let entries = lists.flat_map(|list| list.as_bytes().split(|&byte| byte == b','));
    Vec::from_iter(entries.map(|entry| String::from_utf8_lossy(entry.trim_ascii()).to_ascii_lowercase()))
}

/// The same request as h2 would deliver it, which refuses the headers of a connection.
fn as_http2(request: &Received) -> Received {
    let mut request = request.clone();
    let head = &mut request.head;
    head.version = Version::HTTP_2;
    for name in [CONNECTION, TRANSFER_ENCODING, UPGRADE] {
        head.headers.remove(name);
    }

    if let (None, Some(host), Some(target)) = (head.uri.authority(), head.headers.get(HOST), head.uri.path_and_query())
        && let Ok(uri) = Uri::builder()
            .scheme("https")
            .authority(host.as_bytes())
            .path_and_query(target.clone())
            .build()
    {
        head.uri = uri;
        head.headers.remove(HOST);
    }
    request
}

/// Writes a request with hyper, as the pool does, and returns all that a server reads from those bytes.
async fn send_to_task(request: Request<WholeBody>) -> Vec<Received> {
    let (near, far) = tokio::io::duplex(MAX_INPUT_BYTES);
    let mut builder = hyper::client::conn::http1::Builder::new();
    let handshake = builder.title_case_headers(true).handshake(TokioIo::new(near));
    let (mut sender, connection) = handshake.await.expect("a connection in memory");

    // The connection ends when the sender is dropped.
    let exchange = async move { sender.send_request(request).await.is_ok() };
    let (has_response, _, received) = tokio::join!(exchange, connection, receive(far, MAX_TASK_HEADER_FIELDS));
    assert!(has_response);
    received
}

/// The complete requests on a connection, up to the first that hyper cannot parse.
async fn receive(stream: impl AsyncRead + AsyncWrite + Unpin, max_headers: usize) -> Vec<Received> {
    let received = RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| {
        let received = &received;
        async move {
            let (head, body) = request.into_parts();
            if let Some(body) = WholeBody::read(body).await {
                received.borrow_mut().push(Received { head, body });
            }
            Ok::<_, Infallible>(Response::new(String::new()))
        }
    });

    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.half_close(true).preserve_header_case(true);
    builder.max_headers(max_headers);
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    received.into_inner()
}

impl Fixture {
    fn new() -> Self {
        let router = Arc::new(Router::new(Limits::default()));
        router.set(table());
        let responder = |scheme, address: IpAddr| Responder {
            router: router.clone(),
            clients: Arc::new(Clients::new(Limits::default())),
            origin: Origin {
                scheme,
                address: Some(address),
                forwarded_for: address.to_string().try_into().expect("an address as a header"),
            },
        };

        let users = Users::parse(USERS_FILE).expect("an htpasswd file");
        let header = HeaderValue::try_from(format!("Basic {LOGIN}")).expect("a header");
        assert!(users.verify(&Credentials::parse(&header).expect("credentials")));

        Self {
            runtime: Builder::new_current_thread().build().expect("a runtime"),
            visitor_with_tls: responder(Scheme::Https, VISITOR),
            visitor_without_tls: responder(Scheme::Http, VISITOR),
            trusted_without_tls: responder(Scheme::Http, TRUSTED_PEER),
            users,
        }
    }
}

fn table() -> Table {
    let mut table = Table {
        routes: vec![Route {
            name: REDIRECTED_NAME.to_owned(),
            prefix: String::new(),
            action: Action::Redirect(REDIRECT_TARGET.to_owned()),
        }],
        users: BTreeMap::from([("users".to_owned(), USERS_FILE.to_owned())]),
        challenges: BTreeMap::from([("token".to_owned(), "proof".to_owned())]),
        trusted: vec!["10.0.0.0/8".to_owned()],
        ..Table::default()
    };
    for (name, prefix, service) in ROUTES {
        table.routes.push(Route {
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            action: Action::Forward(service.to_owned()),
        });
        let backend = Backend {
            users: (service == GUARDED_SERVICE).then(|| "users".to_owned()),
            endpoints: BTreeSet::new(),
        };
        table.backends.insert(service.to_owned(), backend);
    }
    table
}

impl WholeBody {
    /// Returns `None` if the body is malformed or cut off.
    async fn read(mut body: Incoming) -> Option<Self> {
        let mut whole = Self {
            is_absent: body.is_end_stream(),
            announced_length: body.size_hint().exact(),
            data: Vec::new(),
            trailers: None,
        };
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            match frame.ok()?.into_data() {
                Ok(data) => whole.data.extend_from_slice(&data),
                Err(trailers) => whole.trailers = trailers.into_trailers().ok(),
            }
        }
        Some(whole)
    }
}

impl Body for WholeBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = if self.data.is_empty() {
            self.trailers.take().map(Frame::trailers)
        } else {
            Some(Frame::data(Bytes::from(std::mem::take(&mut self.data))))
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.is_absent
    }

    fn size_hint(&self) -> SizeHint {
        self.announced_length
            .map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("proxy", 20_000, super::check);
    }
}
