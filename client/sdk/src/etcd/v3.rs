//! etcd's v3 API in its JSON form, below `/v3/`. The messages are those of `berth-etcd3`.

use berth_etcd3::json::{self, Json};
use http::header::HeaderValue;
use http::{Method, StatusCode};
use serde_json::Value;

use super::{EtcdClient, Failures, JSON_TYPE, OutgoingRequest};
use crate::error::SdkError;
use crate::streams::LineStream;
use crate::transport::Transport;

/// Longest answer within a stream; a longer one breaks it. A fragment of a watch has 2 MiB as protobuf, and small events take
/// six times as much as JSON.
const MAX_LINE_BYTES: usize = 64 << 20;

/// Why a call of v3 failed.
#[derive(Debug, thiserror::Error)]
pub enum V3Error {
    /// The store answered with an error of the API.
    #[error("{message}")]
    Status {
        /// The status code of gRPC.
        code: i64,
        /// What the store says, such as `etcdserver: permission denied`.
        message: String,
    },
    /// No answer of the API came. A store without v3 gives [`SdkError::Unexpected`] with status 404.
    #[error(transparent)]
    Call(#[from] SdkError),
}

/// The status codes of gRPC that callers tell apart.
const DEADLINE_EXCEEDED: i64 = 4;
const NOT_FOUND: i64 = 5;
const UNAVAILABLE: i64 = 14;
const UNAUTHENTICATED: i64 = 16;

impl V3Error {
    /// Whether the same call may work soon: the store is away or has no leader.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Status { code, .. } => [DEADLINE_EXCEEDED, UNAVAILABLE].contains(code),
            Self::Call(error) => error.may_pass(),
        }
    }

    /// Whether the call named a lease that the store does not have.
    #[must_use]
    pub fn is_lease_missing(&self) -> bool {
        matches!(self, Self::Status { code: NOT_FOUND, message } if message.contains("lease"))
    }

    /// Whether the store does not accept the token, as when it has expired.
    #[must_use]
    pub fn is_token_refused(&self) -> bool {
        matches!(self, Self::Status { code, .. } if *code == UNAUTHENTICATED)
    }

    /// The text with those of all sources, for a log line.
    #[must_use]
    pub fn chain(&self) -> String {
        berth_wire::failure::chain(self)
    }
}

/// The answers of a call that has many.
#[derive(Debug)]
pub struct V3Stream {
    lines: LineStream,
    member: Transport,
}

impl V3Stream {
    /// Waits for the next answer, without a limit. Loses nothing when it is dropped meanwhile.
    ///
    /// # Errors
    /// What the store says, or a connection that broke or ended.
    pub async fn next<A: Json>(&mut self) -> Result<A, V3Error> {
        let broken = |source| SdkError::Broken {
            endpoint: self.member.endpoint().clone(),
            source,
        };
        let line = self.lines.next_line().await;
        let line = line.and_then(|line| line.ok_or(std::io::ErrorKind::UnexpectedEof.into()));
        let line = line.map_err(|error| broken(error.into()))?;
        let line: Value = serde_json::from_str(&line).map_err(|error| broken(error.into()))?;
        match failure(&line) {
            Some(failure) => Err(failure),
            None => Ok(json::from_value(&line["result"]).map_err(|why| broken(why.into()))?),
        }
    }
}

impl EtcdClient {
    /// The same with a token of `auth/authenticate` on every request, in the place of a name and a password.
    #[must_use]
    pub fn with_token(mut self, token: &str) -> Self {
        self.authorization = HeaderValue::from_str(token).ok();
        self
    }

    /// Calls a method with one answer, or `lease/keepalive` with one request. `path` is what follows `/v3/`, such as `kv/range`.
    ///
    /// # Errors
    /// What the store says, or no member that answers. After an error that [`V3Error::may_pass`], a write may have been made.
    pub async fn v3<A: Json>(&self, path: &str, request: &impl Json) -> Result<A, V3Error> {
        let (path, text) = path_and_body(path, request);
        let reply = self.send_with_failover(&post(&path, &text)).await;
        let reply = reply.map_err(Failures::into_error)?;
        self.rotate_if_unavailable(&reply);
        let document: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
        if let Some(failure) = failure(&document) {
            return Err(failure);
        }
        let message = json::from_value(document.get("result").unwrap_or(&document)).ok();
        let message = message.filter(|_| reply.status == StatusCode::OK);
        Ok(message.ok_or_else(|| self.unexpected(&reply))?)
    }

    /// Calls a method with many answers, such as `watch`, at the member that answered last.
    ///
    /// # Errors
    /// What the store says, or no answer.
    pub async fn v3_stream(&self, path: &str, request: &impl Json) -> Result<V3Stream, V3Error> {
        let (path, text) = path_and_body(path, request);
        let member = self.member(self.preferred.load(std::sync::atomic::Ordering::Relaxed));
        let response = member.open(self.build_call(member, &post(&path, &text))).await?;
        if response.status() != StatusCode::OK {
            let reply = member.collect(response).await?;
            let document: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
            return Err(failure(&document).unwrap_or_else(|| member.unexpected(&reply).into()));
        }
        Ok(V3Stream {
            lines: LineStream::new(response).with_max_line_bytes(MAX_LINE_BYTES),
            member: member.clone(),
        })
    }
}

fn path_and_body(path: &str, request: &impl Json) -> (String, String) {
    (format!("/v3/{path}"), json::to_string(request))
}

fn post<'a>(path: &'a str, text: &'a str) -> OutgoingRequest<'a> {
    OutgoingRequest {
        method: &Method::POST,
        path,
        body: Some((JSON_TYPE, text)),
    }
}

/// The error of the API that a document is. In a stream it stands below `error`, and etcd 3.4 and 3.5 call its code `grpc_code`.
fn failure(document: &Value) -> Option<V3Error> {
    let status = document
        .get("error")
        .filter(|inner| inner.is_object())
        .unwrap_or(document);
    Some(V3Error::Status {
        code: status.get("code").or(status.get("grpc_code"))?.as_i64()?,
        message: status["message"].as_str()?.to_owned(),
    })
}
