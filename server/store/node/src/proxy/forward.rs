//! HTTP request forwarding in the proxy.

use crate::api::body::{self, FormError, MAX_FORM_BYTES};
use crate::budget::{ConnectionMemory, MemoryBudget, MemoryShares, memory_limit};
use crate::peers::wire;
use crate::proxy::ProxyConfig;
use crate::proxy::health::EjectableBody;
use crate::proxy::members::Members;
use crate::proxy::upstream::UpstreamError;
use berth_access::{Arrival, WebPageError, WebPages};
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// How long a request's body counts against the shared upload memory pool while awaiting the response. This
/// keeps long waits, such as for a lock, from blocking other clients' uploads.
const UPLOAD_MEMORY_HOLD_TIMEOUT: Duration = Duration::from_secs(2);

/// Path of the proxy's status endpoint.
const STATUS_PATH: &str = "/v2/config/local/proxy";

/// Hop-by-hop headers (RFC 9110, 7.6.1, plus those that etcd's proxy drops).
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailers",
    "transfer-encoding",
    "upgrade",
];

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The body of a response that the proxy sends to a client.
type Body = BoxBody<Bytes, std::io::Error>;

fn body_error_response(error: &FormError) -> Response<Body> {
    match error {
        FormError::TooLarge => json_error_response(StatusCode::PAYLOAD_TOO_LARGE, "proxy: request body too large"),
        FormError::Truncated => json_error_response(StatusCode::BAD_REQUEST, "proxy: unexpected EOF"),
        FormError::Stalled => {
            json_error_response(StatusCode::REQUEST_TIMEOUT, "proxy: timed out reading the request body")
        }
        FormError::Overloaded => json_error_response(StatusCode::SERVICE_UNAVAILABLE, "proxy: too many requests"),
    }
}

/// State shared by all of the proxy's client connections.
#[derive(Debug)]
pub(super) struct Gateway {
    members: Arc<Members>,
    read_only: bool,
    /// Only for the `Host` header. The members check the origin, since they have `--cors`.
    web_pages: WebPages,
    /// Memory budget for request bodies, which are buffered until a member responds.
    budget: Arc<MemoryBudget>,
}

impl Gateway {
    pub(super) fn new(members: Arc<Members>, config: &ProxyConfig) -> Gateway {
        Gateway {
            members,
            read_only: config.read_only,
            web_pages: WebPages::new(&[], &config.host_whitelist, &[]),
            budget: Arc::new(MemoryBudget::new(MemoryShares::new(memory_limit(), 0))),
        }
    }

    /// Tunnels a gRPC connection to a member. A read-only proxy closes it instead, because it cannot filter out writes.
    pub(super) async fn tunnel(&self, client: impl AsyncRead + AsyncWrite + Unpin) {
        if !self.read_only {
            super::tunnel::relay(client, &self.members).await;
        }
    }

    /// Forwards a request and returns the response of the first member that responds.
    pub(super) async fn respond(
        &self,
        request: Request<Incoming>,
        client: SocketAddr,
        arrival: Arrival,
    ) -> Response<Body> {
        let host = request
            .headers()
            .get(header::HOST)
            .map_or(&b""[..], HeaderValue::as_bytes);
        if !self.web_pages.allows_host(arrival, host) {
            return text_response(StatusCode::MISDIRECTED_REQUEST, WebPageError::UnknownHost.text());
        }

        if request.uri().path() == STATUS_PATH {
            return self.status_response(request.method());
        }
        if self.read_only && request.method() != Method::GET {
            return text_response(StatusCode::NOT_IMPLEMENTED, "");
        }
        if request.method() == Method::CONNECT || !request.uri().path().starts_with('/') {
            return text_response(StatusCode::BAD_REQUEST, "");
        }

        if crate::http::is_grpc(&request) {
            let response = Box::pin(super::tunnel::relay_call(request, &self.members)).await;
            return response.map_or_else(|| bad_gateway(1), |response| response.map(Body::new));
        }

        let account = self.budget.open_account();
        tokio::select! {
            response = self.read_and_forward(request, client, &account) => response,
            () = std::future::poll_fn(|context| account.poll_closed(context)) => with_connection_close(bad_gateway(1)),
        }
    }

    async fn read_and_forward(
        &self,
        request: Request<Incoming>,
        client: SocketAddr,
        account: &Arc<ConnectionMemory>,
    ) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let expects_continue = head.headers.contains_key(header::EXPECT);
        let (body, mut upload) = match body::read(body, expects_continue, MAX_FORM_BYTES, account).await {
            Ok(read) => read,
            Err(error) => return with_connection_close(body_error_response(&error)),
        };
        strip_hop_by_hop(&mut head.headers);
        append_forwarded_for(&mut head.headers, client);
        let mut response = std::pin::pin!(self.forward(&head, body));
        if let Ok(response) = tokio::time::timeout(UPLOAD_MEMORY_HOLD_TIMEOUT, &mut response).await {
            return response;
        }
        upload.release_pool_permits();
        response.await
    }

    /// Tries the available members in order. A write goes to the next member only if it certainly had no effect.
    async fn forward(&self, head: &http::request::Parts, body: Bytes) -> Response<Body> {
        let urls = self.members.available_urls();
        if urls.is_empty() {
            return json_error_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "proxy: zero endpoints currently available",
            );
        }

        for url in &urls {
            let request = upstream_request(head, body.clone(), url);
            let sent = tokio::select! {
                sent = self.members.upstream.send(url, request) => sent,
                () = self.members.until_ejected(url) => if head.method.is_safe() { continue } else { return bad_gateway(1) },
            };

            match sent {
                Ok(response) => {
                    if !self.members.accepts_response(url, response.headers()).await {
                        continue;
                    }
                    let (mut head, body) = response.into_parts();
                    strip_hop_by_hop(&mut head.headers);
                    let body = EjectableBody {
                        body,
                        ejected: Box::pin(self.members.until_ejected(url)),
                        has_started: false,
                    };
                    return Response::from_parts(head, body.boxed());
                }
                Err(failure) => {
                    let error = &failure as &dyn std::error::Error;
                    tracing::warn!(member = url, error, "a member did not respond");
                    // Do not mark the only available member as failed over a broken connection: healthy
                    // members also close connections to free memory.
                    if urls.len() > 1 || !matches!(failure, UpstreamError::Broken(_)) {
                        self.members.mark_failed(url);
                    }
                    // A write that was already sent may have been applied, so retrying could apply it twice.
                    if !failure.is_unsent() && !head.method.is_safe() {
                        return bad_gateway(1);
                    }
                }
            }
        }
        bad_gateway(urls.len())
    }

    /// Serves the status endpoint, which lists the upstream members.
    fn status_response(&self, method: &Method) -> Response<Body> {
        if method != Method::GET {
            let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            response
                .headers_mut()
                .insert(header::ALLOW, HeaderValue::from_static("GET"));
            return response;
        }
        let text = serde_json::json!({ "endpoints": self.members.urls() }).to_string() + "\n";
        let mut response = text_response(StatusCode::OK, text);
        let json = HeaderValue::from_static("application/json");
        response.headers_mut().insert(header::CONTENT_TYPE, json);
        response
    }
}

/// A copy of the client's request for the member at `url`.
fn upstream_request(head: &http::request::Parts, body: Bytes, url: &str) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = strip_scheme_and_host(&head.uri);
    *request.headers_mut() = head.headers.clone();

    if !head.headers.contains_key(header::HOST)
        && let Some((_, address)) = wire::split_url(url)
        && let Ok(host) = HeaderValue::from_str(address)
    {
        request.headers_mut().insert(header::HOST, host);
    }
    request
}

fn bad_gateway(count: usize) -> Response<Body> {
    let text = format!("proxy: unable to get response from {count} endpoint(s)");
    json_error_response(StatusCode::BAD_GATEWAY, &text)
}

fn text_response(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(|never| match never {});
    let mut response = Response::new(body.boxed());
    *response.status_mut() = status;
    response
}

fn json_error_response(status: StatusCode, text: &str) -> Response<Body> {
    let document = serde_json::json!({ "message": text }).to_string();
    let mut response = text_response(status, document);
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Adds `Connection: close`, because the request body was not fully read.
fn with_connection_close(mut response: Response<Body>) -> Response<Body> {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

/// Strips the scheme and host from a request target.
fn strip_scheme_and_host(uri: &http::Uri) -> http::Uri {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    target.parse().unwrap_or_default()
}

/// Removes hop-by-hop headers, including those listed in `Connection`.
fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let listed: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in listed {
        // Do not let the `Connection` header strip `Content-Length` or `Host`.
        if name != header::CONTENT_LENGTH && name != header::HOST {
            headers.remove(name);
        }
    }
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Appends the client's address to `X-Forwarded-For`.
fn append_forwarded_for(headers: &mut HeaderMap, client: SocketAddr) {
    let before: Vec<&str> = headers
        .get_all(FORWARDED_FOR)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .collect();
    let own = client.ip().to_string();
    let all = before.into_iter().chain([own.as_str()]).collect::<Vec<_>>().join(", ");
    if let Ok(value) = HeaderValue::from_str(&all) {
        headers.insert(FORWARDED_FOR, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_headers_are_stripped() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "x-own, Keep-Alive, content-length"),
            ("x-own", "1"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("proxy-authorization", "secret"),
            ("content-length", "3"),
            ("authorization", "Basic x"),
            ("x-forwarded-for", "10.0.0.1"),
            ("x-forwarded-for", "10.0.0.2"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        strip_hop_by_hop(&mut headers);
        append_forwarded_for(&mut headers, SocketAddr::from(([127, 0, 0, 1], 9)));
        let mut left: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}={}", value.to_str().unwrap()))
            .collect();
        left.sort();
        assert_eq!(
            left,
            [
                "authorization=Basic x",
                "content-length=3",
                "x-forwarded-for=10.0.0.1, 10.0.0.2, 127.0.0.1"
            ]
        );
        assert_eq!(strip_scheme_and_host(&"http://h:1/a?b=c".parse().unwrap()), "/a?b=c");
    }
}
