//! Cluster errors. Each has an HTTP status and a message that suggests a next step where possible.

use berth_cluster_model::CommandError;
use berth_wire::backups::InvalidVolumeName;
use berth_wire::message::{Fragment, Message};
use berth_wire::network::CallError;
use berth_wire::reasons::Reason;
use berth_wire::{failure, message};
use http::StatusCode;

use crate::remedies;

/// Why a request failed. `Display` gives only the text; [`Fragment`] keeps its cause and remedies.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The request is invalid.
    #[error("{}", .0.text())]
    BadRequest(Message),
    /// The caller is not a host of this cluster, or its token has expired.
    #[error("{}", .0.text())]
    Forbidden(Message),
    /// No such host, container or route.
    #[error("{}", .0.text())]
    NotFound(Message),
    /// A name is in use.
    #[error("{}", .0.text())]
    Conflict(Message),
    /// A Swarm feature that Berth does not implement.
    #[error("{}", .0.text())]
    NotImplemented(Message),
    /// The request may succeed later.
    #[error("{}", .0.text())]
    Unavailable(Message),
    /// A route under `/berth` needs a cluster.
    #[error("{}", no_cluster_message().text())]
    NoCluster,
    /// An unexpected failure on this host.
    #[error("{}", .0.text())]
    Internal(Message),
    /// The error response of an engine, the scheduler or another host.
    #[error("{}", .1.text())]
    Upstream(StatusCode, Message),
}

fn no_cluster_message() -> Message {
    let message = message!(
        "this host belongs to no cluster: create one: {}. Or join one: {}",
        remedies::init_cluster(),
        remedies::join()
    );
    message.with_reason(Reason::NoCluster)
}

impl Fragment for ClusterError {
    fn to_message(&self) -> Message {
        match self {
            Self::BadRequest(message)
            | Self::Forbidden(message)
            | Self::NotFound(message)
            | Self::Conflict(message)
            | Self::NotImplemented(message)
            | Self::Unavailable(message)
            | Self::Internal(message)
            | Self::Upstream(_, message) => message.clone(),
            Self::NoCluster => no_cluster_message(),
        }
    }
}

impl From<CommandError> for ClusterError {
    fn from(error: CommandError) -> Self {
        let status = match error {
            CommandError::Invalid(_) => StatusCode::BAD_REQUEST,
            CommandError::Forbidden(_) => StatusCode::FORBIDDEN,
            CommandError::NotFound(_) => StatusCode::NOT_FOUND,
            CommandError::Conflict(_) => StatusCode::CONFLICT,
            CommandError::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
            CommandError::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
            CommandError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::Upstream(status, error.to_message())
    }
}

impl From<InvalidVolumeName> for ClusterError {
    fn from(error: InvalidVolumeName) -> Self {
        Self::bad_request(error.message)
    }
}

impl From<CallError> for ClusterError {
    fn from(error: CallError) -> Self {
        let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self::Upstream(status, error.message)
    }
}

impl From<ClusterError> for CallError {
    fn from(error: ClusterError) -> Self {
        Self {
            status: error.status().as_u16(),
            message: error.to_message(),
        }
    }
}

impl ClusterError {
    pub(crate) fn bad_request(message: impl Into<Message>) -> Self {
        Self::BadRequest(message.into())
    }

    pub(crate) fn forbidden(message: impl Into<Message>) -> Self {
        Self::Forbidden(message.into())
    }

    pub(crate) fn not_found(message: impl Into<Message>) -> Self {
        Self::NotFound(message.into())
    }

    pub(crate) fn conflict(message: impl Into<Message>) -> Self {
        Self::Conflict(message.into())
    }

    /// Creates a [`Self::Unavailable`] error, for a request that may succeed later.
    #[must_use]
    pub fn unavailable(message: impl Into<Message>) -> Self {
        Self::Unavailable(message.into())
    }

    /// Creates a [`Self::Internal`] error that names the failed action, then the error and its sources.
    pub(crate) fn internal(action: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        Self::Internal(message!("{action}: {}", failure::message(error)))
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::NotImplemented(_) => StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable(_) | Self::NoCluster => StatusCode::SERVICE_UNAVAILABLE,
            Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Upstream(status, _) => *status,
        }
    }
}
