//! v3 errors as returned to clients.

use crate::api::error::{HALF_FULL, KeysError};
use crate::handle::AdmissionError;
use berth_etcd3::Error;
use berth_grpc::{Code, RpcStatus, Status};
use berth_replica::ReplyError;
use http::StatusCode;
use std::borrow::Cow;

/// A gRPC status code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RpcFailure {
    pub(super) code: i32,
    pub(super) text: Cow<'static, str>,
}

impl RpcFailure {
    pub(super) fn new(code: Code, text: impl Into<Cow<'static, str>>) -> RpcFailure {
        RpcFailure {
            code: code as i32,
            text: text.into(),
        }
    }

    pub(super) fn status(self) -> Status {
        Status::from(RpcStatus {
            code: self.code,
            message: self.text.into_owned(),
            details: Vec::new(),
        })
    }

    /// The HTTP status that etcd's JSON gateway uses for this code.
    pub(super) fn http_status(&self) -> StatusCode {
        match self.code {
            1 => StatusCode::REQUEST_TIMEOUT,
            3 | 9 | 11 => StatusCode::BAD_REQUEST,
            4 => StatusCode::GATEWAY_TIMEOUT,
            5 => StatusCode::NOT_FOUND,
            7 => StatusCode::FORBIDDEN,
            8 => StatusCode::TOO_MANY_REQUESTS,
            12 => StatusCode::NOT_IMPLEMENTED,
            14 => StatusCode::SERVICE_UNAVAILABLE,
            16 => StatusCode::UNAUTHORIZED,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<Error> for RpcFailure {
    fn from(error: Error) -> RpcFailure {
        RpcFailure {
            code: error.code(),
            text: error.text().into(),
        }
    }
}

impl From<Status> for RpcFailure {
    fn from(status: Status) -> RpcFailure {
        RpcFailure {
            code: status.code(),
            text: status.message().to_owned().into(),
        }
    }
}

impl From<AdmissionError> for RpcFailure {
    fn from(error: AdmissionError) -> RpcFailure {
        match error {
            AdmissionError::StaleData => RpcFailure::new(
                Code::Unavailable,
                "this member was restored from a backup, and its original cluster is still running",
            ),
            AdmissionError::DiskFull | AdmissionError::MemoryFull => Error::NoSpace.into(),
            AdmissionError::HalfFull => RpcFailure::new(Code::ResourceExhausted, HALF_FULL),
            AdmissionError::Overloaded => Error::TooManyRequests.into(),
            AdmissionError::Stopped => Error::Stopped.into(),
        }
    }
}

impl From<ReplyError> for RpcFailure {
    fn from(error: ReplyError) -> RpcFailure {
        RpcFailure::from(match error {
            ReplyError::NoLeader => Error::NoLeader,
            ReplyError::Overloaded => Error::TooManyRequests,
            ReplyError::Dropped => Error::LeaderChanged,
            ReplyError::Superseded | ReplyError::Unknown => Error::TimeoutDueToLeaderFail,
            ReplyError::DiskFull => Error::NoSpace,
            ReplyError::TooLarge => Error::RequestTooLarge,
            // `ReplyError::Store` never occurs for v3 commands, which report failures in their own result.
            ReplyError::TimedOut | ReplyError::Store(_) => Error::Timeout,
        })
    }
}

/// Converts an error from the password check, which is shared with v2. Overload and shutdown keep their
/// meaning; any other error becomes "authentication failed".
impl From<KeysError> for RpcFailure {
    fn from(failure: KeysError) -> RpcFailure {
        if let KeysError::Rejected(error) = failure {
            error.into()
        } else {
            Error::AuthFailed.into()
        }
    }
}
