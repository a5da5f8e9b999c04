//! Maps client API errors to HTTP responses.

use crate::api::body::{Body, FormError};
use crate::api::{ApiResponse, X_ETCD_CLUSTER_ID, X_ETCD_INDEX};
use crate::handle::AdmissionError;
use crate::json;
use crate::keys_render;
use axum::response::{IntoResponse, Response};
use berth_replica::ReplyError;
use berth_store::{StoreError, code};
use berth_wire::failure::explained;
use berth_wire::message::Message;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, Version, header};

const TEXT_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json");

/// The error returned by a member that was restored from a backup while its peers kept running.
const STALE_DATA_MESSAGE: &str = "this member has old data, as after a restore of a backup: ask another one; its log and \
                        cluster-health say how to repair it";

/// A failed `/v2/keys` request.
#[derive(Debug)]
pub(crate) enum KeysError {
    /// The store or parameter validation rejected the request; it had no effect.
    Store(StoreError),
    /// The caller lacks a permission; the request had no effect.
    Denied(Box<Message>),
    /// The request reached the Raft replica, which returned an error.
    Reply(ReplyError),
    /// The request was rejected before it reached Raft, and had no effect.
    Rejected(AdmissionError),
    /// The form body could not be read; the request had no effect.
    Form(FormError),
    /// A directory listing exceeds the response size limit.
    ResponseTooLarge,
    /// The watch limit is reached.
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
    /// A denial's message, whose reason and remedies go beside etcd's fields. It is empty for any other error.
    fn denial(&self) -> Message {
        if let KeysError::Denied(cause) = self {
            Message::clone(cause)
        } else {
            Message::default()
        }
    }

    /// The HTTP status and the error body.
    fn into_status_and_error(self) -> (StatusCode, StoreError) {
        let internal = |cause: &str| StoreError::new(code::RAFT_INTERNAL, cause, 0);
        let form = |cause: &str| StoreError::new(code::INVALID_FORM, cause, 0);
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;

        match self {
            KeysError::Store(error) => (status_for_error_code(error.code), error),
            KeysError::Denied(cause) => (
                StatusCode::UNAUTHORIZED,
                request_error(code::UNAUTHORIZED, cause.text()),
            ),
            KeysError::Reply(ReplyError::Store(error)) => (status_for_error_code(error.code), error),
            KeysError::Reply(error) => (reply_error_status(&error), internal(&format!("etcdserver: {error}"))),

            KeysError::Rejected(AdmissionError::DiskFull) => (
                unavailable,
                internal(&explained(
                    "the disk is full: writes are refused until space is freed".to_owned(),
                )),
            ),
            KeysError::Rejected(AdmissionError::StaleData) => (unavailable, internal(STALE_DATA_MESSAGE)),
            KeysError::Rejected(AdmissionError::MemoryFull) => (
                unavailable,
                internal("the keys have used up their memory: delete some, or raise --memory-budget"),
            ),
            KeysError::Rejected(AdmissionError::HalfFull) => (unavailable, internal(HALF_FULL)),

            KeysError::Rejected(AdmissionError::Overloaded) | KeysError::Form(FormError::Overloaded) => {
                (unavailable, internal("etcdserver: too many requests"))
            }
            KeysError::Rejected(AdmissionError::Stopped) => (
                StatusCode::INTERNAL_SERVER_ERROR,
                internal("etcdserver: server stopped"),
            ),

            KeysError::Form(FormError::Stalled) => {
                (StatusCode::REQUEST_TIMEOUT, form("timed out reading the request body"))
            }
            KeysError::Form(FormError::TooLarge) => (StatusCode::PAYLOAD_TOO_LARGE, form("http: POST too large")),
            KeysError::Form(FormError::Truncated) => (StatusCode::BAD_REQUEST, form("unexpected EOF")),

            KeysError::ResponseTooLarge => (
                unavailable,
                internal("the response would not fit into the memory: read smaller directories"),
            ),
            KeysError::TooManyWatches => (unavailable, internal("too many watches")),
        }
    }

    /// Builds the error response. `X-Etcd-Index` matches the body's index, and there are no Raft headers.
    pub(crate) fn into_api_response(self, cluster_id: &HeaderValue) -> ApiResponse {
        let denial = self.denial();
        let (status, error) = self.into_status_and_error();
        let mut response = ApiResponse::new(Body::Full(keys_render::render_error(&error, &denial).into()));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, JSON_CONTENT_TYPE);
        headers.insert(X_ETCD_CLUSTER_ID, cluster_id.clone());
        headers.insert(X_ETCD_INDEX, HeaderValue::from(error.index));
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// Builds a v2 error for an invalid request. Its `index` field is 0, since the store was not consulted.
pub(crate) fn request_error(code: u16, cause: impl std::fmt::Display) -> StoreError {
    StoreError::new(code, cause, 0)
}

/// The cause of [`AdmissionError::HalfFull`].
pub(crate) const HALF_FULL: &str = "containers may fill only half of the store: delete keys and compact, or raise --memory-budget and --quota-backend-bytes";

/// The HTTP status for a v2 error code; defaults to 400.
fn status_for_error_code(number: u16) -> StatusCode {
    match number {
        code::KEY_NOT_FOUND => StatusCode::NOT_FOUND,
        code::COMPARE_FAILED | code::KEY_EXISTS => StatusCode::PRECONDITION_FAILED,
        code::NOT_A_FILE | code::DIRECTORY_NOT_EMPTY => StatusCode::FORBIDDEN,
        code::UNAUTHORIZED => StatusCode::UNAUTHORIZED,
        code::AUTH_FORBIDDEN => StatusCode::FORBIDDEN,
        code::AUTH_NOT_FOUND => StatusCode::NOT_FOUND,
        code::AUTH_CONFLICT => StatusCode::CONFLICT,
        code::RAFT_INTERNAL | code::LEADER_ELECTION => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// Returns 500 if the write's outcome is unknown, and another status if it definitely had no effect.
fn reply_error_status(error: &ReplyError) -> StatusCode {
    match error {
        ReplyError::Store(refused) => status_for_error_code(refused.code),
        ReplyError::TimedOut | ReplyError::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
        ReplyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ReplyError::NoLeader
        | ReplyError::Overloaded
        | ReplyError::Dropped
        | ReplyError::DiskFull
        | ReplyError::Superseded => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// A short plain-text response.
pub(crate) fn plain_text_response(status: StatusCode, text: &'static str) -> ApiResponse {
    let mut response = ApiResponse::new(Body::Full(Bytes::from_static(text.as_bytes())));
    *response.status_mut() = status;
    if !text.is_empty() {
        response.headers_mut().insert(header::CONTENT_TYPE, TEXT_CONTENT_TYPE);
    }
    response
}

/// A 405 response.
pub(crate) fn method_not_allowed(allow: &'static str) -> ApiResponse {
    let mut response = plain_text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if !allow.is_empty() {
        headers.insert(header::ALLOW, HeaderValue::from_static(allow));
    }
    response
}

/// A 400 response for an invalid percent escape in the path.
pub(crate) fn malformed_path_response() -> ApiResponse {
    bad_request_and_close("400 Bad Request")
}

/// A 400 response if the `Host` header is repeated, or missing in HTTP/1.1.
pub(crate) fn reject_bad_host_header<B>(request: &Request<B>) -> Option<ApiResponse> {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => Some(bad_request_and_close("400 Bad Request")),
        (None, _) if request.version() == Version::HTTP_11 => {
            Some(bad_request_and_close("400 Bad Request: missing required Host header"))
        }
        (Some(_), None) | (None, _) => None,
    }
}

/// A 400 response that closes the connection, since further input cannot be trusted.
fn bad_request_and_close(text: &'static str) -> ApiResponse {
    let mut response = plain_text_response(StatusCode::BAD_REQUEST, text);
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

/// A 301 redirect to the canonical path.
pub(crate) fn redirect(path: &str, query: Option<&str>, method: &Method) -> ApiResponse {
    let location = match query {
        Some(query) if !query.is_empty() => format!("{path}?{query}"),
        Some(_) | None => path.to_owned(),
    };
    let mut response = plain_text_response(StatusCode::MOVED_PERMANENTLY, "");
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
    // A valid request target, encoded or not, is always a valid header value.
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// The 404 fallback handler.
pub(crate) async fn page_not_found() -> Response {
    not_found()
}

fn not_found() -> Response {
    let nosniff = [
        (header::CONTENT_TYPE, TEXT_CONTENT_TYPE),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    (StatusCode::NOT_FOUND, nosniff, "404 page not found\n").into_response()
}

/// An error from a route other than `/v2/keys`.
#[derive(Debug)]
pub(crate) enum RouteError {
    /// Method not allowed; holds the `Allow` header value.
    Method(&'static str),
    NotFound,
    /// There is currently no leader.
    DuringElection,
    /// This member is not the leader.
    NotLeader,
    /// The `Content-Type` is not JSON.
    ContentType(String),
    /// The request body is malformed or invalid.
    InvalidBody(String),
    /// There is no such member.
    NoMember(String),
    /// The member was permanently removed.
    MemberRemoved(String),
    /// Another member already uses the peer URL.
    PeerUrlExists,
    /// Another member has the id.
    MemberExists,
    /// The requested change conflicts with the current state; holds the reason.
    Conflict(Message),
    /// The operation failed, or its outcome is unknown.
    Internal,
    /// The member is not healthy.
    Unhealthy,
    /// Temporarily unavailable, with the reason.
    Unavailable(&'static str),
    /// This member cannot confirm that its data is current, with the reason.
    NoCurrentData(Message),
    /// The request parameters are invalid.
    InvalidParameters(&'static str),
    /// A user or role request has an invalid body or path, with the reason.
    InvalidAuthRequest(&'static str),
    /// The request body exceeds the size limit.
    BodyTooLarge,
    /// Insufficient credentials, a rejected user or role change, or a failed proposal.
    Failed(KeysError),
    /// Unknown log level.
    LogLevel(String),
    /// The log level request is not valid JSON.
    InvalidLogLevelBody,
    /// The log level cannot be changed at runtime.
    LogLevelFixed,
}

impl IntoResponse for RouteError {
    fn into_response(self) -> Response {
        let (status, message) = match self {
            RouteError::Method(allow) => {
                return method_not_allowed(allow).map(axum::body::Body::new).into_response();
            }
            RouteError::Unhealthy => {
                let headers = [(header::CONTENT_TYPE, TEXT_CONTENT_TYPE)];
                return (StatusCode::SERVICE_UNAVAILABLE, headers, "{\"health\":\"false\"}\n").into_response();
            }

            RouteError::LogLevel(level) => {
                let message = format!("Invalid log level {level}");
                return message_response(StatusCode::BAD_REQUEST, &message);
            }
            RouteError::Failed(failure) => {
                let denial = failure.denial();
                let (status, error) = failure.into_status_and_error();
                let text = match status {
                    StatusCode::INTERNAL_SERVER_ERROR => "Internal Server Error",
                    _ => &error.cause,
                };
                return advised_response(status, &denial.with_text(text.to_owned()));
            }

            RouteError::InvalidAuthRequest(reason) => (StatusCode::BAD_REQUEST, reason),
            RouteError::BodyTooLarge => (
                StatusCode::PAYLOAD_TOO_LARGE,
                "the request body is too large or truncated",
            ),
            RouteError::InvalidLogLevelBody => (StatusCode::BAD_REQUEST, "Invalid json body"),
            RouteError::Unavailable(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
            RouteError::InvalidParameters(reason) => (StatusCode::BAD_REQUEST, reason),
            RouteError::LogLevelFixed => (
                StatusCode::NOT_IMPLEMENTED,
                "the log level cannot be changed at runtime",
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
            RouteError::Conflict(reason) => {
                return advised_response(StatusCode::CONFLICT, &reason);
            }
            RouteError::NoCurrentData(reason) => {
                return advised_response(StatusCode::SERVICE_UNAVAILABLE, &reason);
            }

            RouteError::PeerUrlExists => (StatusCode::CONFLICT, "membership: peerURL exists"),
            RouteError::MemberExists => (StatusCode::CONFLICT, "membership: ID exists"),
            RouteError::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error"),
        };

        message_response(status, message)
    }
}

fn message_response(status: StatusCode, message: &str) -> Response {
    advised_response(status, &message.into())
}

fn advised_response(status: StatusCode, message: &Message) -> Response {
    let mut body = b"{\"message\":".to_vec();
    json::write_string(&mut body, message.text().as_bytes());
    keys_render::write_values(&mut body, message);
    body.push(b'}');
    (status, [(header::CONTENT_TYPE, JSON_CONTENT_TYPE)], body).into_response()
}

/// An error from the lock or leader module.
#[derive(Debug)]
pub(crate) enum LockError {
    /// The method is not allowed.
    Route(RouteError),
    /// The path has no lock name.
    NoRoute,
    /// A request parameter is missing or invalid; the request had no effect.
    Parameter(StoreError),
    /// The credentials are insufficient or could not be checked; the request had no effect.
    NotPermitted(KeysError),
    /// The form body is too large or truncated; the request had no effect.
    Unreadable,
    /// Timed out waiting for the lock; the queue entry was removed.
    TimedOut,
    /// The underlying key operation failed.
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
    /// Parameter and auth errors have a JSON body, and others a line of text. Both are sent as `text/plain`.
    fn into_response(self) -> Response {
        let text = [(header::CONTENT_TYPE, TEXT_CONTENT_TYPE)];
        match self {
            // The path names a lock, but the method is not allowed.
            LockError::Route(refused) => refused.into_response(),
            // The path names no lock.
            LockError::NoRoute => not_found(),

            LockError::Parameter(error) => {
                // The request has not reached the store, so there is no store index to report.
                let index = [(X_ETCD_INDEX, HeaderValue::from(0))];
                (
                    StatusCode::BAD_REQUEST,
                    text,
                    index,
                    keys_render::render_error(&error, &Message::default()),
                )
                    .into_response()
            }
            LockError::NotPermitted(failure) => {
                let denial = failure.denial();
                let (status, error) = failure.into_status_and_error();
                (status, text, keys_render::render_error(&error, &denial)).into_response()
            }

            LockError::Unreadable => {
                let close = [(header::CONNECTION, HeaderValue::from_static("close"))];
                let status = StatusCode::PAYLOAD_TOO_LARGE;
                (status, text, close, "the form is too large or truncated\n").into_response()
            }
            LockError::TimedOut => {
                // The v2 lock API reports a failed operation as 500, and a timeout is one.
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                (status, text, "the lock was not free in time\n").into_response()
            }

            LockError::Failed(failure) => {
                let (status, error) = failure.into_status_and_error();
                // The v2 lock API returns 500 even for store errors that the keys API reports as 4xx.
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

/// Fails with 405 unless the method is in the comma-separated list.
pub(crate) fn require_method(method: &Method, allow: &'static str) -> Result<(), RouteError> {
    if allow.split(',').any(|allowed| allowed == method.as_str()) {
        Ok(())
    } else {
        Err(RouteError::Method(allow))
    }
}
