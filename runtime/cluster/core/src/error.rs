//! Cluster errors. Each has an HTTP status and a message that suggests a next step where possible.

use berth_wire::failure::chain;
use berth_wire::network::NetworkRejection;
use berth_wire::reasons::ApiError;
use http::StatusCode;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The request is invalid.
    #[error("{0}")]
    BadRequest(String),
    /// The caller is not a host of this cluster, or its token has expired.
    #[error("{0}")]
    Forbidden(String),
    /// No such host, container or route.
    #[error("{0}")]
    NotFound(String),
    /// A name is in use.
    #[error("{0}")]
    Conflict(String),
    /// A Swarm feature that Berth does not implement.
    #[error("{0}")]
    NotImplemented(String),
    /// The request may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// A route under `/berth` needs a cluster.
    #[error(
        "{}",
        ApiError::NoCluster("create one: `berth cluster init`. Or join one: `berth join TOKEN`")
    )]
    NoCluster,
    /// An unexpected failure on this host.
    #[error("{0}")]
    Internal(String),
    /// The error response of an engine, the scheduler or another host.
    #[error("{1}")]
    Upstream(StatusCode, String),
}

impl From<NetworkRejection> for ClusterError {
    fn from(rejection: NetworkRejection) -> Self {
        let status = StatusCode::from_u16(rejection.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self::Upstream(status, rejection.message)
    }
}

impl From<ClusterError> for NetworkRejection {
    fn from(error: ClusterError) -> Self {
        Self {
            status: error.status().as_u16(),
            message: error.to_string(),
        }
    }
}

impl ClusterError {
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::BadRequest(message.into())
    }

    /// Creates a [`Self::Unavailable`] error, for a request that may succeed later.
    #[must_use]
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::Unavailable(message.into())
    }

    pub(crate) fn internal(action: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        Self::Internal(format!("{action}: {}", chain(error)))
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
