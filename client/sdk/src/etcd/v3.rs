//! Client for the etcd v3 JSON gateway under `/v3/`, using the messages of `berth-etcd3`.

use berth_etcd3::json::{self, Json};
use http::header::HeaderValue;
use http::{Method, StatusCode};
use serde_json::Value;

use super::{EtcdClient, Failures, JSON_TYPE, OutgoingRequest};
use crate::error::SdkError;
use crate::streams::LineStream;
use crate::transport::Transport;

/// Maximum size of one streamed response; a larger one fails the stream. A watch fragment is 2 MiB as
/// protobuf, and small events are six times larger as JSON.
const MAX_LINE_BYTES: usize = 64 << 20;

/// Why a v3 call failed.
#[derive(Debug, thiserror::Error)]
pub enum V3Error {
    /// The store returned an API error.
    #[error("{message}")]
    Status {
        /// The gRPC status code.
        code: i64,
        /// The error message, such as `etcdserver: permission denied`.
        message: String,
    },
    /// No valid API response was received. A store without v3 yields [`SdkError::Unexpected`] with status 404.
    #[error(transparent)]
    Call(#[from] SdkError),
}

/// The gRPC status codes that callers handle.
const DEADLINE_EXCEEDED: i64 = 4;
const NOT_FOUND: i64 = 5;
const UNAVAILABLE: i64 = 14;
const UNAUTHENTICATED: i64 = 16;

impl V3Error {
    /// Whether the error is transient: the store is unreachable or has no leader.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Status { code, .. } => [DEADLINE_EXCEEDED, UNAVAILABLE].contains(code),
            Self::Call(error) => error.may_pass(),
        }
    }

    /// Whether the call referred to a lease that does not exist.
    #[must_use]
    pub fn is_lease_missing(&self) -> bool {
        matches!(self, Self::Status { code: NOT_FOUND, message } if message.contains("lease"))
    }

    /// Whether the store rejected the auth token, for example because it expired.
    #[must_use]
    pub fn is_token_refused(&self) -> bool {
        matches!(self, Self::Status { code, .. } if *code == UNAUTHENTICATED)
    }

    /// The error message followed by those of all its sources, on one line.
    #[must_use]
    pub fn chain(&self) -> String {
        berth_wire::failure::chain(self)
    }
}

/// The responses of a streaming call.
#[derive(Debug)]
pub struct V3Stream {
    lines: LineStream,
    member: Transport,
}

impl V3Stream {
    /// Waits for the next response, without a timeout. Cancel-safe.
    ///
    /// # Errors
    /// If the store returns an error, or the connection breaks or closes.
    pub async fn next<A: Json>(&mut self) -> Result<A, V3Error> {
        let broken = |source| SdkError::Broken {
            endpoint: self.member.endpoint().clone(),
            source,
        };
        let line = self.lines.next_line().await;
        let line = line.and_then(|line| line.ok_or(std::io::ErrorKind::UnexpectedEof.into()));
        let line = line.map_err(|error| broken(error.into()))?;
        let line: Value = berth_wire::json::from_str(&line).map_err(|error| broken(error.into()))?;
        match parse_api_error(&line) {
            Some(failure) => Err(failure),
            None => Ok(json::from_value(&line["result"]).map_err(|why| broken(why.into()))?),
        }
    }
}

impl EtcdClient {
    /// Sends a token from `auth/authenticate` with every request instead of a user name and password.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.authorization = HeaderValue::from_str(token).ok();
        self
    }

    /// Sends neither a password nor a token. etcd rejects even a login that carries an invalid token.
    #[must_use]
    pub fn without_credentials(mut self) -> Self {
        self.authorization = None;
        self
    }

    /// Calls a unary method, or `lease/keepalive` with a single request. `path` is relative to `/v3/`, such
    /// as `kv/range`.
    ///
    /// # Errors
    /// If the store returns an error or no member responds. After a transient error ([`V3Error::may_pass`]),
    /// a write may have been applied.
    pub async fn v3<A: Json>(&self, path: &str, request: &impl Json) -> Result<A, V3Error> {
        let (path, text) = encode_path_and_body(path, request);
        let reply = self.send_with_failover(&post(&path, &text)).await;
        let reply = reply.map_err(Failures::into_error)?;
        self.switch_member_if_unavailable(&reply);
        let document: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
        if let Some(failure) = parse_api_error(&document) {
            return Err(failure);
        }
        let message = json::from_value(document.get("result").unwrap_or(&document)).ok();
        let message = message.filter(|_| reply.status == StatusCode::OK);
        Ok(message.ok_or_else(|| self.unexpected_response_error(&reply))?)
    }

    /// Calls a streaming method, such as `watch`, on the member that responded last.
    ///
    /// # Errors
    /// If the store returns an error or does not respond.
    pub async fn v3_stream(&self, path: &str, request: &impl Json) -> Result<V3Stream, V3Error> {
        let (path, text) = encode_path_and_body(path, request);
        let member = self.member_transport(self.preferred.load(std::sync::atomic::Ordering::Relaxed));
        let response = member.open(self.build_call(member, &post(&path, &text))).await?;
        if response.status() != StatusCode::OK {
            let reply = member.collect(response).await?;
            let document: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
            return Err(parse_api_error(&document).unwrap_or_else(|| member.unexpected_response_error(&reply).into()));
        }
        Ok(V3Stream {
            lines: LineStream::new(response).with_max_line_bytes(MAX_LINE_BYTES),
            member: member.clone(),
        })
    }
}

fn encode_path_and_body(path: &str, request: &impl Json) -> (String, String) {
    (format!("/v3/{path}"), json::to_string(request))
}

fn post<'a>(path: &'a str, text: &'a str) -> OutgoingRequest<'a> {
    OutgoingRequest {
        method: &Method::POST,
        path,
        body: Some((JSON_TYPE, text)),
    }
}

/// Extracts an API error from a JSON response. In streams it is nested under `error`, and etcd 3.4 and 3.5
/// name the code `grpc_code`.
fn parse_api_error(document: &Value) -> Option<V3Error> {
    let status = document
        .get("error")
        .filter(|inner| inner.is_object())
        .unwrap_or(document);
    let code = status.get("code").or(status.get("grpc_code"))?.as_i64()?;
    let message = status["message"].as_str()?.to_owned();
    Some(V3Error::Status { code, message })
}
