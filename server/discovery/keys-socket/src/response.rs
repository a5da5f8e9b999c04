//! Responses and errors in the form of etcd's v2 API.

use berth_sdk::SdkError;
use berth_services::error_codes::{FIRST_RAFT_ERROR, HISTORY_CLEARED, KEY_NOT_FOUND, UNAUTHORIZED};
use berth_wire::etcd::ErrorBody;
use berth_wire::message::Message;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Either, Full};
use serde::Serialize;

const X_ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");

pub(crate) type Body = Either<Full<Bytes>, UnsyncBoxBody<Bytes, hyper::Error>>;
pub(crate) type Response = http::Response<Body>;

pub(crate) fn json_line(document: &impl Serialize) -> Bytes {
    let mut line = Vec::with_capacity(256);
    // Serializing strings and numbers cannot fail.
    drop(serde_json::to_writer(&mut line, document));
    line.push(b'\n');
    line.into()
}

pub(crate) fn full(bytes: Bytes) -> Body {
    Either::Left(Full::new(bytes))
}

/// A JSON response. `headers` are those that describe the store.
pub(crate) fn keys_response(status: StatusCode, mut headers: HeaderMap, index: u64, body: Body) -> Response {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(X_ETCD_INDEX, index.into());
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

/// The store index in a response's headers.
pub(crate) fn index_in(headers: &HeaderMap) -> Option<u64> {
    headers.get(X_ETCD_INDEX)?.to_str().ok()?.parse().ok()
}

/// Why a request failed.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct KeysError {
    #[serde(skip)]
    pub(crate) status: StatusCode,
    #[serde(flatten)]
    pub(crate) body: ErrorBody,
    /// A field of its own, because clients parse `message` and `cause`.
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
}

impl KeysError {
    pub(crate) fn new(status: StatusCode, error_code: u16, message: &str, cause: String) -> Self {
        let body = ErrorBody {
            error_code,
            message: message.to_owned(),
            cause,
            ..ErrorBody::default()
        };
        Self {
            status,
            body,
            hint: None,
        }
    }

    fn at(mut self, index: u64) -> Self {
        self.body.index = index;
        self
    }

    pub(crate) fn not_found(key: &str, index: u64) -> Self {
        Self::new(StatusCode::NOT_FOUND, KEY_NOT_FOUND, "Key not found", key.to_owned()).at(index)
    }

    pub(crate) fn not_a_directory(key: &str, index: u64) -> Self {
        Self::bad_request(104, "Not a directory", key).at(index)
    }

    pub(crate) fn bad_request(code: u16, message: &str, cause: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message, cause.to_owned())
    }

    pub(crate) fn with_hint(mut self, hint: String) -> Self {
        self.hint = Some(hint);
        self
    }

    pub(crate) fn history_cleared(oldest: u64, requested: u64, index: u64) -> Self {
        let message = "The event in requested index is outdated and cleared";
        let cause = format!("the requested history has been cleared [{oldest}/{requested}]");
        Self::new(StatusCode::BAD_REQUEST, HISTORY_CLEARED, message, cause).at(index)
    }

    pub(crate) fn invalid_field(name: &str) -> Self {
        Self::new(
            StatusCode::BAD_REQUEST,
            209,
            "Invalid field",
            format!("invalid value for {name:?}"),
        )
    }

    pub(crate) fn invalid_index(name: &str) -> Self {
        let message = "The given index in POST form is not a number";
        Self::new(
            StatusCode::BAD_REQUEST,
            203,
            message,
            format!("invalid value for {name:?}"),
        )
    }

    pub(crate) fn invalid_form(status: StatusCode, cause: &str) -> Self {
        Self::new(status, 210, "Invalid POST form", cause.to_owned())
    }

    pub(crate) fn denied(cause: impl Into<Message>) -> Self {
        let cause = cause.into();
        let message = "The request requires user authentication";
        let mut error = Self::new(StatusCode::UNAUTHORIZED, UNAUTHORIZED, message, cause.text().to_owned());
        error.body.remedies = cause.remedies().into();
        error
    }

    pub(crate) fn over_limit(cause: String) -> Self {
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            FIRST_RAFT_ERROR,
            "Too many requests",
            cause,
        )
    }

    pub(crate) fn unavailable(reason: impl std::fmt::Display) -> Self {
        let cause = format!("the store is unavailable: {reason}");
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            FIRST_RAFT_ERROR,
            "Raft Internal Error",
            cause,
        )
    }

    pub(crate) fn is_denial(&self) -> bool {
        matches!(self.status, StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS)
    }

    pub(crate) fn to_response(&self, mut headers: HeaderMap) -> Response {
        if matches!(
            self.status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
        ) {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        keys_response(self.status, headers, self.body.index, full(json_line(self)))
    }
}

impl From<SdkError> for KeysError {
    fn from(error: SdkError) -> Self {
        if let SdkError::Store {
            status,
            code,
            message,
            cause,
            index,
            remedies,
        } = error
        {
            let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            let mut error = Self::new(status, code, &message, cause).at(index);
            error.body.remedies = remedies;
            return error;
        }
        // The details name the store's addresses, which a container need not know.
        tracing::debug!(error = error.chain(), "a container's request failed");
        Self::unavailable("it did not respond")
    }
}
