//! Registry client errors.

use std::error::Error;

/// A failed registry request, with the registry's error message if it sent one.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The connection failed or timed out, or the server certificate is not trusted.
    #[error("{host}: {}", format_error_chain(.source.as_ref()))]
    Unreachable {
        /// The registry host.
        host: String,
        /// The error that occurred while contacting the registry.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The registry returned an HTTP error status.
    #[error("{message}")]
    Rejected {
        /// The registry host.
        host: String,
        /// The HTTP status code.
        status: u16,
        /// The registry's error in Docker's `code: message` format.
        message: String,
    },
    /// The registry returned an unexpected response.
    #[error("{host}: {reason}")]
    Unexpected {
        /// The registry host.
        host: String,
        /// What was wrong with the registry's response.
        reason: String,
    },
    /// A search failed; most registries do not support search. The message follows Docker's.
    #[error("Unexpected status code {status}{}", search_error_suffix(*.status, .host))]
    Search {
        /// The registry host.
        host: String,
        /// The HTTP status code.
        status: u16,
    },
    /// A certificate in the host's `certs.d` directory is unusable.
    #[error("certificates of {host}: {reason}")]
    Certificates {
        /// The registry host.
        host: String,
        /// Why the certificate is unusable.
        reason: String,
    },
    /// A local I/O error while uploading or downloading.
    #[error("{0}")]
    Local(#[from] std::io::Error),
}

/// The category of a registry error, for callers to act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryErrorKind {
    /// There is no such repository, manifest or blob.
    NotFound,
    /// Access is denied (401 or 403), which can also mean that the repository does not exist.
    Denied,
    /// The registry's rate limit was exceeded (429).
    RateLimited,
    /// A transient failure; retrying the request may succeed.
    Temporary,
    /// Any other error.
    Other,
}

impl RegistryError {
    /// The category of this error.
    #[must_use]
    pub fn kind(&self) -> RegistryErrorKind {
        match self {
            Self::Rejected { status: 404, .. } => RegistryErrorKind::NotFound,
            Self::Rejected { status: 401 | 403, .. } => RegistryErrorKind::Denied,
            Self::Rejected { status: 429, .. } => RegistryErrorKind::RateLimited,
            Self::Rejected { status: 500.., .. } | Self::Unreachable { .. } => RegistryErrorKind::Temporary,
            Self::Rejected { .. }
            | Self::Unexpected { .. }
            | Self::Search { .. }
            | Self::Certificates { .. }
            | Self::Local(_) => RegistryErrorKind::Other,
        }
    }

    pub(crate) fn unreachable(host: &str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Unreachable {
            host: host.to_owned(),
            source: source.into(),
        }
    }

    pub(crate) fn unexpected(host: &str, reason: impl Into<String>) -> Self {
        Self::Unexpected {
            host: host.to_owned(),
            reason: reason.into(),
        }
    }
}

/// Text appended to Docker's search error message. It names the registry host and, for a 404, says that it
/// does not support search.
fn search_error_suffix(status: u16, host: &str) -> String {
    match status {
        404 => format!(": {host} has no search"),
        _ => format!(" from {host}"),
    }
}

/// Joins an error and its sources, omitting duplicates and the generic "client error" wrapper.
fn format_error_chain(error: &(dyn Error + 'static)) -> String {
    let mut messages = vec![error.to_string()];
    let mut cause = error.source();
    while let Some(error) = cause {
        messages.push(error.to_string());
        cause = error.source();
    }
    if messages.len() > 1 && messages[0].starts_with("client error") {
        messages.remove(0);
    }
    messages.dedup();
    messages.join(": ")
}
