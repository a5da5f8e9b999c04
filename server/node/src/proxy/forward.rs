//! A request on its way through a gateway, and its answer on the way back.

use crate::budget::{Account, Budget, Shares, memory_limit};
use crate::peers::wire;
use crate::proxy::ProxyConfig;
use crate::proxy::health::UntilAbandoned;
use crate::proxy::members::Members;
use crate::v2::body::{self, FormError, MAX_FORM_BYTES};
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// Where a gateway tells of itself.
const OWN_PATH: &str = "/v2/config/local/proxy";

/// Headers that belong to one connection (RFC 9110, 7.6.1, and what etcd's proxy drops).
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

/// The body of an answer.
type Body = BoxBody<Bytes, std::io::Error>;

fn unread(error: &FormError) -> Response<Body> {
    match error {
        FormError::TooLarge => message(StatusCode::PAYLOAD_TOO_LARGE, "proxy: request body too large"),
        FormError::Cut => message(StatusCode::BAD_REQUEST, "proxy: unexpected EOF"),
        FormError::Stalled => message(
            StatusCode::REQUEST_TIMEOUT,
            "proxy: the body did not come in time",
        ),
        FormError::Overloaded => message(StatusCode::SERVICE_UNAVAILABLE, "proxy: too many requests"),
    }
}

/// What all connections share.
#[derive(Debug)]
pub(super) struct Gateway {
    members: Arc<Members>,
    read_only: bool,
    /// For the bodies of requests, which are held until a member has responded.
    budget: Arc<Budget>,
}

impl Gateway {
    pub(super) fn new(members: Arc<Members>, config: &ProxyConfig) -> Gateway {
        Gateway {
            members,
            read_only: config.read_only,
            budget: Arc::new(Budget::new(Shares::new(memory_limit(), 0))),
        }
    }

    /// Hands a connection of gRPC to a member. What it would write cannot be seen, so a gateway that only reads closes it.
    pub(super) async fn tunnel(&self, client: impl AsyncRead + AsyncWrite + Unpin) {
        if !self.read_only {
            super::tunnel::pass(client, &self.members).await;
        }
    }

    /// The answer of the first member that gives one.
    pub(super) async fn answer(&self, request: Request<Incoming>, client: SocketAddr) -> Response<Body> {
        if request.uri().path() == OWN_PATH {
            return self.own(request.method());
        }
        if self.read_only && request.method() != Method::GET {
            return whole(StatusCode::NOT_IMPLEMENTED, "");
        }
        if request.method() == Method::CONNECT || !request.uri().path().starts_with('/') {
            return whole(StatusCode::BAD_REQUEST, "");
        }
        let account = self.budget.open_account();
        tokio::select! {
            response = self.read_and_forward(request, client, &account) => response,
            () = std::future::poll_fn(|context| account.poll_closed(context)) => closing(unanswered(1)),
        }
    }

    async fn read_and_forward(
        &self,
        request: Request<Incoming>,
        client: SocketAddr,
        account: &Arc<Account>,
    ) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let expects_continue = head.headers.contains_key(header::EXPECT);
        let (body, _upload) = match body::read(body, expects_continue, MAX_FORM_BYTES, account).await {
            Ok(read) => read,
            Err(error) => return closing(unread(&error)),
        };
        pass_on(&mut head.headers);
        forwarded_for(&mut head.headers, client);
        self.forward(&head, body).await
    }

    async fn forward(&self, head: &http::request::Parts, body: Bytes) -> Response<Body> {
        let urls = self.members.available();
        if urls.is_empty() {
            return message(
                StatusCode::SERVICE_UNAVAILABLE,
                "proxy: zero endpoints currently available",
            );
        }
        for url in &urls {
            let mut request = Request::new(Full::new(body.clone()));
            *request.method_mut() = head.method.clone();
            *request.uri_mut() = origin_form(&head.uri);
            *request.headers_mut() = head.headers.clone();
            if !head.headers.contains_key(header::HOST)
                && let Some((_, place)) = wire::place(url)
                && let Ok(host) = HeaderValue::from_str(place)
            {
                request.headers_mut().insert(header::HOST, host);
            }
            let sent = tokio::select! {
                sent = self.members.upstream.send(url, request) => sent,
                () = self.members.until_abandoned(url) => if head.method.is_safe() { continue } else { return unanswered(1) },
            };
            match sent {
                Ok(answer) => {
                    if !self.members.takes_answer(url, answer.headers()).await {
                        continue;
                    }
                    let (mut head, body) = answer.into_parts();
                    pass_on(&mut head.headers);
                    let abandoned = Box::pin(self.members.until_abandoned(url));
                    return Response::from_parts(
                        head,
                        UntilAbandoned {
                            body,
                            abandoned,
                            has_begun: false,
                        }
                        .boxed(),
                    );
                }
                Err(lost) => {
                    let error = &lost as &dyn std::error::Error;
                    tracing::warn!(member = url, error, "a member did not answer");
                    self.members.failed(url);
                    // Of a write that left nobody knows whether it was done: a second one could do it twice.
                    if !lost.is_unsent() && !head.method.is_safe() {
                        return unanswered(1);
                    }
                }
            }
        }
        unanswered(urls.len())
    }

    /// Who requests go to.
    fn own(&self, method: &Method) -> Response<Body> {
        if method != Method::GET {
            let mut answer = whole(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            answer
                .headers_mut()
                .insert(header::ALLOW, HeaderValue::from_static("GET"));
            return answer;
        }
        let text = serde_json::json!({ "endpoints": self.members.urls() }).to_string() + "\n";
        let mut answer = whole(StatusCode::OK, text);
        let json = HeaderValue::from_static("application/json");
        answer.headers_mut().insert(header::CONTENT_TYPE, json);
        answer
    }
}

fn unanswered(count: usize) -> Response<Body> {
    let text = format!("proxy: unable to get response from {count} endpoint(s)");
    message(StatusCode::BAD_GATEWAY, &text)
}

fn whole(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(|never| match never {});
    let mut answer = Response::new(body.boxed());
    *answer.status_mut() = status;
    answer
}

fn message(status: StatusCode, text: &str) -> Response<Body> {
    let document = serde_json::json!({ "message": text }).to_string();
    let mut answer = whole(status, document);
    let json = HeaderValue::from_static("application/json");
    answer.headers_mut().insert(header::CONTENT_TYPE, json);
    answer
}

/// The rest of the body was not read.
fn closing(mut answer: Response<Body>) -> Response<Body> {
    let close = HeaderValue::from_static("close");
    answer.headers_mut().insert(header::CONNECTION, close);
    answer
}

/// A target without scheme and host, as servers want it.
fn origin_form(uri: &http::Uri) -> http::Uri {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    target.parse().unwrap_or_default()
}

/// Drops what belongs to one connection only, also by its own words.
fn pass_on(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named {
        // What a message is about is not for the connection to drop.
        if name != header::CONTENT_LENGTH && name != header::HOST {
            headers.remove(name);
        }
    }
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Adds the client to those that the request came through.
fn forwarded_for(headers: &mut HeaderMap, client: SocketAddr) {
    let before: Vec<&str> = headers
        .get_all(FORWARDED_FOR)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .collect();
    let own = client.ip().to_string();
    let all = before
        .into_iter()
        .chain([own.as_str()])
        .collect::<Vec<_>>()
        .join(", ");
    if let Ok(value) = HeaderValue::from_str(&all) {
        headers.insert(FORWARDED_FOR, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_one_connection_stay_behind() {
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
        pass_on(&mut headers);
        forwarded_for(&mut headers, SocketAddr::from(([127, 0, 0, 1], 9)));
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
        assert_eq!(origin_form(&"http://h:1/a?b=c".parse().unwrap()), "/a?b=c");
    }
}
