//! Why a registry does not do what it is asked for.

use std::error::Error;

/// A failure, with the registry's own words where it has some.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// Nobody answers, or nobody who is believed.
    #[error("{host}: {}", chain(.source.as_ref()))]
    Unreachable {
        /// The host.
        host: String,
        /// Why.
        source: Box<dyn Error + Send + Sync>,
    },
    /// It answers that it does not.
    #[error("{message}")]
    Rejected {
        /// The host.
        host: String,
        /// The status of its answer.
        status: u16,
        /// What it says, in the form of docker: a code and words.
        message: String,
    },
    /// It answers something else than was asked for.
    #[error("{host}: {reason}")]
    Unexpected {
        /// The host.
        host: String,
        /// What.
        reason: String,
    },
    /// It does not search, in docker's words; most registries cannot.
    #[error("Unexpected status code {status}{}", no_search(*.status, .host))]
    Search {
        /// The host.
        host: String,
        /// The status of its answer.
        status: u16,
    },
    /// A certificate of the host's directory cannot be used.
    #[error("certificates of {host}: {reason}")]
    Certificates {
        /// The host.
        host: String,
        /// Why not.
        reason: String,
    },
    /// What is sent or received does not go where it should.
    #[error("{0}")]
    Local(#[from] std::io::Error),
}

/// What a failure means to the one who asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryErrorKind {
    /// There is no such repository, manifest or blob.
    NotFound,
    /// It is there for others only, or not at all.
    Denied,
    /// Too many have been asked for.
    RateLimited,
    /// Another try may help.
    Temporary,
    /// Something else.
    Other,
}

impl RegistryError {
    /// What it means.
    #[must_use]
    pub fn kind(&self) -> RegistryErrorKind {
        match self {
            Self::Rejected { status: 404, .. } => RegistryErrorKind::NotFound,
            Self::Rejected {
                status: 401 | 403, ..
            } => RegistryErrorKind::Denied,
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

/// What docker leaves to be guessed.
fn no_search(status: u16, host: &str) -> String {
    match status {
        404 => format!(": {host} has no search"),
        _ => format!(" from {host}"),
    }
}

/// What is behind an error; what only repeats, or says no more than that there was one, is left out.
fn chain(error: &(dyn Error + 'static)) -> String {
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
