//! Why something about the cluster was not done, in words for people.

use berth_wire::failure::chain;

/// A refusal, or a failure: a status of HTTP and the reason, with the next step where there is one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The status of HTTP that says it.
    pub status: u16,
    /// The reason.
    pub message: String,
}

impl Refusal {
    /// The request makes no sense here.
    #[must_use]
    pub fn wrong(message: impl Into<String>) -> Self {
        Self {
            status: 400,
            message: message.into(),
        }
    }

    /// It is not possible now, and may be later.
    #[must_use]
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self {
            status: 503,
            message: message.into(),
        }
    }

    /// Something failed that should not.
    pub(crate) fn failed(action: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        Self {
            status: 500,
            message: format!("{action}: {}", chain(error)),
        }
    }
}
