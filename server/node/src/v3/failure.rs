//! Why a call failed, as its client is told.

use crate::handle::Refusal;
use crate::v2;
use berth_etcd3::Error;
use berth_grpc::{Code, RpcStatus, Status};
use berth_replica::ReplyError;
use http::StatusCode;
use std::borrow::Cow;

/// A code of gRPC, and words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(super) code: i32,
    pub(super) text: Cow<'static, str>,
}

impl Failure {
    pub(super) fn new(code: Code, text: impl Into<Cow<'static, str>>) -> Failure {
        Failure {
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

    /// The status of HTTP that etcd's gateway has for the code.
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

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure {
            code: error.code(),
            text: error.text().into(),
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure {
            code: status.code(),
            text: status.message().to_owned().into(),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::OldData => Failure::new(
                Code::Unavailable,
                "this member was restored from a backup, and the cluster that it belonged to lives on",
            ),
            Refusal::DiskFull | Refusal::MemoryFull => Error::NoSpace.into(),
            Refusal::Overloaded => Error::TooManyRequests.into(),
            Refusal::Stopped => Error::Stopped.into(),
        }
    }
}

impl From<ReplyError> for Failure {
    fn from(error: ReplyError) -> Failure {
        Failure::from(match error {
            ReplyError::NoLeader => Error::NoLeader,
            ReplyError::Overloaded => Error::TooManyRequests,
            ReplyError::Dropped => Error::LeaderChanged,
            ReplyError::Superseded | ReplyError::Unknown => Error::TimeoutDueToLeaderFail,
            ReplyError::TooLarge => Error::RequestTooLarge,
            // The keyspace refuses commands of v3 in its answer, not by an error.
            ReplyError::TimedOut | ReplyError::Store(_) => Error::Timeout,
        })
    }
}

/// The check of a password is v2's. It fails when too many wait for it, or when the password is wrong.
impl From<v2::error::Failure> for Failure {
    fn from(failure: v2::error::Failure) -> Failure {
        if let v2::error::Failure::Refused(refusal) = failure {
            refusal.into()
        } else {
            Error::AuthFailed.into()
        }
    }
}
