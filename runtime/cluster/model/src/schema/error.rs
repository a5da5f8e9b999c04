//! The error of a command that the rules refuse.

use std::fmt;

use berth_wire::message;
use berth_wire::message::{Fragment, Message};

use crate::causes::Cause;

/// Why a command changes nothing. The API layer gives each variant its HTTP status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandError {
    /// The request is malformed, or exceeds a limit.
    Invalid(Cause),
    /// The object does not allow this operation.
    Forbidden(Cause),
    /// The request names something that does not exist.
    NotFound(Cause),
    /// The cluster's present state forbids it.
    Conflict(Cause),
    /// It has failed in a way that Docker reports as a server error, such as an update of an outdated version.
    Internal(Cause),
    /// It asks for something that Berth does not implement.
    Unsupported(Cause),
    /// It needs a host that does not respond.
    Unavailable(Cause),
}

impl CommandError {
    /// Builds [`Self::Invalid`].
    pub fn invalid(cause: impl Into<Cause>) -> Self {
        Self::Invalid(cause.into())
    }

    /// Builds [`Self::Forbidden`].
    pub fn forbidden(cause: impl Into<Cause>) -> Self {
        Self::Forbidden(cause.into())
    }

    /// Builds [`Self::NotFound`].
    pub fn not_found(cause: impl Into<Cause>) -> Self {
        Self::NotFound(cause.into())
    }

    /// Builds [`Self::Conflict`].
    pub fn conflict(cause: impl Into<Cause>) -> Self {
        Self::Conflict(cause.into())
    }

    /// Builds [`Self::Internal`].
    pub fn internal(cause: impl Into<Cause>) -> Self {
        Self::Internal(cause.into())
    }

    /// Builds [`Self::Unsupported`].
    pub fn unsupported(cause: impl Into<Cause>) -> Self {
        Self::Unsupported(cause.into())
    }

    /// Builds [`Self::Unavailable`].
    pub fn unavailable(cause: impl Into<Cause>) -> Self {
        Self::Unavailable(cause.into())
    }

    /// What the rule has found.
    #[must_use]
    pub fn cause(&self) -> &Cause {
        match self {
            Self::Invalid(cause)
            | Self::Forbidden(cause)
            | Self::NotFound(cause)
            | Self::Conflict(cause)
            | Self::Internal(cause)
            | Self::Unsupported(cause)
            | Self::Unavailable(cause) => cause,
        }
    }

    /// The same kind of error, with a cause that is built from this one's.
    #[must_use]
    pub fn map_cause<C: Into<Cause>>(self, wrap: impl FnOnce(Cause) -> C) -> Self {
        match self {
            Self::Invalid(cause) => Self::invalid(wrap(cause)),
            Self::Forbidden(cause) => Self::forbidden(wrap(cause)),
            Self::NotFound(cause) => Self::not_found(wrap(cause)),
            Self::Conflict(cause) => Self::conflict(wrap(cause)),
            Self::Internal(cause) => Self::internal(wrap(cause)),
            Self::Unsupported(cause) => Self::unsupported(wrap(cause)),
            Self::Unavailable(cause) => Self::unavailable(wrap(cause)),
        }
    }

    /// The same error, worded as `CONTEXT: CAUSE`.
    #[must_use]
    pub fn context(self, context: impl Fragment) -> Self {
        self.map_cause(|cause| message!("{}: {}", context, cause))
    }
}

impl Fragment for CommandError {
    fn to_message(&self) -> Message {
        self.cause().to_message()
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_message().text())
    }
}

impl std::error::Error for CommandError {}
