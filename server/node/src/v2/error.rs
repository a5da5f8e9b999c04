//! The only place that chooses status codes of refusals.

use crate::handle::AdmissionError;
use crate::json;
use crate::keys_render;
use crate::v2::ApiResponse;
use crate::v2::body::{Body, FormError};
use crate::v2::keys::{X_ETCD_CLUSTER_ID, X_ETCD_INDEX};
use axum::response::{IntoResponse, Response};
use berth_replica::ReplyError;
use berth_store::{StoreError, code};
use berth_wire::failure::explained;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, Version, header};

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// What clients of a member hear that was restored from a backup while the others went on.
const STALE_DATA_MESSAGE: &str = "this member has old data, as after a restore of a backup: ask another one; its log and \
                        cluster-health say how it is mended";

/// Why a request to `/v2/keys` has no result.
#[derive(Debug)]
pub(crate) enum KeysError {
    /// The keyspace or a parameter check refused: no effect.
    Store(StoreError),
    /// The replica has no result.
    Reply(ReplyError),
    /// Turned away before the replica saw it: no effect.
    Rejected(AdmissionError),
    /// The form could not be read: no effect.
    Form(FormError),
    /// A listing is above the limit of one response.
    ResponseTooLarge,
    /// There are as many watches as there may be.
    TooManyWatches,
}

impl From<StoreError> for KeysError {
    fn from(error: StoreError) -> KeysError {
        KeysError::Store(error)
    }
}

impl From<ReplyError> for KeysError {
    fn from(error: ReplyError) -> KeysError {
        KeysError::Reply(error)
    }
}

impl From<AdmissionError> for KeysError {
    fn from(error: AdmissionError) -> KeysError {
        KeysError::Rejected(error)
    }
}

impl KeysError {
    /// The status and the document.
    fn parts(self) -> (StatusCode, StoreError) {
        let internal = |cause: &str| StoreError::new(code::RAFT_INTERNAL, cause, 0);
        let form = |cause: &str| StoreError::new(code::INVALID_FORM, cause, 0);
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;
        match self {
            KeysError::Store(error) => (status_of(error.code), error),
            KeysError::Reply(ReplyError::Store(error)) => (status_of(error.code), error),
            KeysError::Reply(error) => (
                reply_error_status(&error),
                internal(&format!("etcdserver: {error}")),
            ),
            KeysError::Rejected(AdmissionError::DiskFull) => (
                unavailable,
                internal(&explained(
                    "the disk is full: writes are refused until there is room".to_owned(),
                )),
            ),
            KeysError::Rejected(AdmissionError::StaleData) => (unavailable, internal(STALE_DATA_MESSAGE)),
            KeysError::Rejected(AdmissionError::MemoryFull) => (
                unavailable,
                internal("the keys have used up their memory: delete some, or raise --memory-budget"),
            ),
            KeysError::ResponseTooLarge => (
                unavailable,
                internal("the response would not fit into the memory: read smaller directories"),
            ),
            KeysError::Form(FormError::Stalled) => {
                (StatusCode::REQUEST_TIMEOUT, form("the body came too slowly"))
            }
            KeysError::Rejected(AdmissionError::Overloaded) | KeysError::Form(FormError::Overloaded) => {
                (unavailable, internal("etcdserver: too many requests"))
            }
            KeysError::Rejected(AdmissionError::Stopped) => (
                StatusCode::INTERNAL_SERVER_ERROR,
                internal("etcdserver: server stopped"),
            ),
            KeysError::Form(FormError::TooLarge) => {
                (StatusCode::PAYLOAD_TOO_LARGE, form("http: POST too large"))
            }
            KeysError::Form(FormError::Truncated) => (StatusCode::BAD_REQUEST, form("unexpected EOF")),
            KeysError::TooManyWatches => (unavailable, internal("too many watches")),
        }
    }

    /// The answer. Errors carry the index of their document and no Raft headers.
    pub(crate) fn into_api_response(self, cluster_id: &HeaderValue) -> ApiResponse {
        let (status, error) = self.parts();
        let mut response = ApiResponse::new(Body::Full(keys_render::error(&error).into()));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, JSON);
        headers.insert(X_ETCD_CLUSTER_ID, cluster_id.clone());
        headers.insert(X_ETCD_INDEX, HeaderValue::from(error.index));
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// The status of an error of the keys API; any code without one of its own is 400.
fn status_of(number: u16) -> StatusCode {
    match number {
        code::KEY_NOT_FOUND => StatusCode::NOT_FOUND,
        code::COMPARE_FAILED | code::KEY_EXISTS => StatusCode::PRECONDITION_FAILED,
        code::NOT_A_FILE | code::DIRECTORY_NOT_EMPTY => StatusCode::FORBIDDEN,
        code::UNAUTHORIZED => StatusCode::UNAUTHORIZED,
        code::AUTH_FORBIDDEN => StatusCode::FORBIDDEN,
        code::AUTH_NOT_FOUND => StatusCode::NOT_FOUND,
        code::AUTH_CONFLICT => StatusCode::CONFLICT,
        code::UNSUPPORTED_BY_MEMBER => StatusCode::SERVICE_UNAVAILABLE,
        code::RAFT_INTERNAL | code::LEADER_ELECTION => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// 500 if nobody can know whether it was done, another status if it certainly was not.
fn reply_error_status(error: &ReplyError) -> StatusCode {
    match error {
        ReplyError::Store(refused) => status_of(refused.code),
        ReplyError::TimedOut | ReplyError::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
        ReplyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ReplyError::NoLeader | ReplyError::Overloaded | ReplyError::Dropped | ReplyError::Superseded => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

/// A short answer in plain text.
pub(crate) fn plain(status: StatusCode, text: &'static str) -> ApiResponse {
    let mut response = ApiResponse::new(Body::Full(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    if !text.is_empty() {
        response.headers_mut().insert(header::CONTENT_TYPE, TEXT);
    }
    response
}

/// A method that the route does not have.
pub(crate) fn method_not_allowed(allow: &'static str) -> ApiResponse {
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    let headers = response.headers_mut();
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    if !allow.is_empty() {
        headers.insert(header::ALLOW, HeaderValue::from_static(allow));
    }
    response
}

/// A path with a percent sign that means nothing.
pub(crate) fn malformed_path() -> ApiResponse {
    malformed("400 Bad Request")
}

/// What is wrong with the hosts that a request names: HTTP/1.1 wants exactly one.
pub(crate) fn malformed_host<B>(request: &Request<B>) -> Option<ApiResponse> {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => Some(malformed("400 Bad Request")),
        (None, _) if request.version() == Version::HTTP_11 => {
            Some(malformed("400 Bad Request: missing required Host header"))
        }
        (Some(_), None) | (None, _) => None,
    }
}

/// Who sends this may send anything next: the connection ends.
fn malformed(text: &'static str) -> ApiResponse {
    let mut response = plain(StatusCode::BAD_REQUEST, text);
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

/// A path that is not in its clean form: the client is sent to that, and nothing is done.
pub(crate) fn redirect(path: &str, query: Option<&str>, method: &Method) -> ApiResponse {
    let location = match query {
        Some(query) if !query.is_empty() => format!("{path}?{query}"),
        Some(_) | None => path.to_owned(),
    };
    let mut response = plain(StatusCode::MOVED_PERMANENTLY, "");
    if method == Method::GET || method == Method::HEAD {
        let link = location
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;")
            .replace('\'', "&#39;");
        let text = format!("<a href=\"{link}\">Moved Permanently</a>.\n\n");
        *response.body_mut() = Body::Full(text.into());
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, html);
    }
    // What came in as a target is a valid value, and so is its encoded form.
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// A route that does not exist.
pub(crate) async fn page_not_found() -> Response {
    not_found()
}

fn not_found() -> Response {
    let nosniff = [
        (header::CONTENT_TYPE, TEXT),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
    ];
    (StatusCode::NOT_FOUND, nosniff, "404 page not found\n").into_response()
}

/// Why a route other than `/v2/keys` refuses.
#[derive(Debug)]
pub(crate) enum RouteError {
    /// The route does not have the method; these it has.
    Method(&'static str),
    /// There is no such thing.
    NotFound,
    /// Nobody leads at the moment.
    DuringElection,
    /// This member does not lead.
    NotLeader,
    /// The document has another type than JSON.
    ContentType(String),
    /// The document cannot be read, or means nothing.
    InvalidBody(String),
    /// There is no such member.
    NoMember(String),
    /// The member has left for ever.
    MemberRemoved(String),
    /// Another member has the URL.
    PeerUrlExists,
    /// Another member has the id.
    MemberExists,
    /// The change is not possible, for this reason.
    Conflict(String),
    /// It cannot be done, or nobody knows whether it was.
    Internal,
    /// The member is not healthy.
    Unhealthy,
    /// What was asked for cannot be had now, for this reason.
    Unavailable(&'static str),
    /// The parameters of the request mean nothing.
    InvalidParameters(&'static str),
    /// The document of a user or a role, or its path, makes no sense; this is why.
    InvalidAuthRequest(&'static str),
    /// The document is larger than any that makes sense.
    BodyTooLarge,
    /// The credentials do not suffice, a change of users and roles is refused, or there is no result.
    Failed(KeysError),
    /// There is no such level of the log.
    LogLevel(String),
    /// The request is no JSON document with a level.
    InvalidLogLevelBody,
    /// The log cannot be changed from here.
    LogLevelFixed,
}

impl IntoResponse for RouteError {
    fn into_response(self) -> Response {
        let (status, message) = match self {
            RouteError::Method(allow) => {
                return method_not_allowed(allow)
                    .map(axum::body::Body::new)
                    .into_response();
            }
            RouteError::Unhealthy => {
                let body = "{\"health\":\"false\"}\n";
                return (
                    StatusCode::SERVICE_UNAVAILABLE,
                    [(header::CONTENT_TYPE, TEXT)],
                    body,
                )
                    .into_response();
            }
            RouteError::LogLevel(level) => {
                let message = format!("Invalid log level {level}");
                return message_response(StatusCode::BAD_REQUEST, &message);
            }
            RouteError::Failed(failure) => {
                let (status, error) = failure.parts();
                let text = match status {
                    StatusCode::INTERNAL_SERVER_ERROR => "Internal Server Error",
                    _ => &error.cause,
                };
                return message_response(status, text);
            }
            RouteError::InvalidAuthRequest(reason) => (StatusCode::BAD_REQUEST, reason),
            RouteError::BodyTooLarge => (
                StatusCode::PAYLOAD_TOO_LARGE,
                "the document is too large, or was cut",
            ),
            RouteError::InvalidLogLevelBody => (StatusCode::BAD_REQUEST, "Invalid json body"),
            RouteError::Unavailable(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
            RouteError::InvalidParameters(reason) => (StatusCode::BAD_REQUEST, reason),
            RouteError::LogLevelFixed => (
                StatusCode::NOT_IMPLEMENTED,
                "the level of the log cannot be changed while it runs",
            ),
            RouteError::NotFound => (StatusCode::NOT_FOUND, "Not found"),
            RouteError::DuringElection => (StatusCode::SERVICE_UNAVAILABLE, "During election"),
            RouteError::NotLeader => (StatusCode::FORBIDDEN, "not current leader"),
            RouteError::ContentType(kind) => {
                let message = format!("Bad Content-Type {kind}, accept application/json");
                return message_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, &message);
            }
            RouteError::InvalidBody(reason) => return message_response(StatusCode::BAD_REQUEST, &reason),
            RouteError::NoMember(id) => {
                return message_response(StatusCode::NOT_FOUND, &format!("No such member: {id}"));
            }
            RouteError::MemberRemoved(id) => {
                let message = format!("Member permanently removed: {id}");
                return message_response(StatusCode::GONE, &message);
            }
            RouteError::Conflict(reason) => return message_response(StatusCode::CONFLICT, &reason),
            RouteError::PeerUrlExists => (StatusCode::CONFLICT, "membership: peerURL exists"),
            RouteError::MemberExists => (StatusCode::CONFLICT, "membership: ID exists"),
            RouteError::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error"),
        };
        message_response(status, message)
    }
}

fn message_response(status: StatusCode, message: &str) -> Response {
    let mut body = b"{\"message\":".to_vec();
    json::text(&mut body, message.as_bytes());
    body.push(b'}');
    (status, [(header::CONTENT_TYPE, JSON)], body).into_response()
}

/// Why the lock or the leader module refuses.
#[derive(Debug)]
pub(crate) enum LockError {
    /// The method is not one of the route's.
    Route(RouteError),
    /// The route needs a name.
    NoRoute,
    /// A parameter is missing or wrong: no effect.
    Parameter(StoreError),
    /// The credentials do not suffice, or could not be checked: no effect.
    NotPermitted(KeysError),
    /// The form is too large, or was cut: no effect.
    Unreadable,
    /// The lock was not free in time; the place in its queue is gone.
    TimedOut,
    /// As for keys.
    Failed(KeysError),
}

impl From<RouteError> for LockError {
    fn from(error: RouteError) -> LockError {
        LockError::Route(error)
    }
}

impl<E: Into<KeysError>> From<E> for LockError {
    fn from(failure: E) -> LockError {
        LockError::Failed(failure.into())
    }
}

impl IntoResponse for LockError {
    /// Parameters are refused with a document, all else with a line of text; both are called text.
    fn into_response(self) -> Response {
        let text = [(header::CONTENT_TYPE, TEXT)];
        match self {
            LockError::Route(refused) => refused.into_response(),
            LockError::NoRoute => not_found(),
            LockError::Parameter(error) => {
                let index = [(X_ETCD_INDEX, HeaderValue::from(0))];
                (StatusCode::BAD_REQUEST, text, index, keys_render::error(&error)).into_response()
            }
            LockError::NotPermitted(failure) => {
                let (status, error) = failure.parts();
                (status, text, keys_render::error(&error)).into_response()
            }
            LockError::Unreadable => {
                let close = [(header::CONNECTION, HeaderValue::from_static("close"))];
                let status = StatusCode::PAYLOAD_TOO_LARGE;
                (status, text, close, "the form is too large, or was cut\n").into_response()
            }
            LockError::TimedOut => {
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                (status, text, "the lock was not free in time\n").into_response()
            }
            LockError::Failed(failure) => {
                let (status, error) = failure.parts();
                // What the keyspace refuses is an error of the module, which has only 500 for those.
                let status = if status.is_client_error() {
                    StatusCode::INTERNAL_SERVER_ERROR
                } else {
                    status
                };
                (status, text, format!("{error}\n")).into_response()
            }
        }
    }
}

/// Lets only these methods pass.
pub(crate) fn allow(method: &Method, allow: &'static str) -> Result<(), RouteError> {
    if allow.split(',').any(|allowed| allowed == method.as_str()) {
        Ok(())
    } else {
        Err(RouteError::Method(allow))
    }
}
