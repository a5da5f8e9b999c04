//! Why a call of restic failed. No message contains the key or credentials.

use berth_wire::backups::repository::InvalidAccess;
use serde::{Deserialize, Serialize};

/// The start of the message about a missing or old restic.
pub const REQUIREMENT: &str = "backups need restic 0.18 or later";
/// The end of that message.
pub const INSTALL_HINT: &str = "On Debian 13 or later: apt install restic. Elsewhere, install the program from \
    https://github.com/restic/restic/releases as /usr/local/bin/restic";

/// Why a call of restic failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum ResticError {
    /// restic is missing, or has this old version.
    #[error("{}: this host has {}. {}", REQUIREMENT, .0.as_deref().unwrap_or("none"), INSTALL_HINT)]
    Version(Option<String>),
    /// The location, key or variables are not acceptable.
    #[error("{0}")]
    Invalid(String),
    /// There is no repository at this location.
    #[error("{0}/config does not exist: there is no repository, or it is not mounted")]
    Missing(String),
    /// The key is not one of the repository's.
    #[error("wrong key: the repository was created with another one")]
    WrongKey,
    /// Another process holds a conflicting lock.
    #[error("the repository is busy: {0}; the lock of a dead host expires after 30 minutes")]
    Locked(String),
    /// restic made no progress, and was ended.
    #[error("the repository is unreachable, full or unreadable, or rejects the credentials: {0}")]
    Unavailable(String),
    /// A check or a restore has found errors.
    #[error("the repository is damaged: {0}; restic check --read-data shows how to repair it")]
    Damaged(String),
    /// Any other failure.
    #[error("restic failed: {0}")]
    Failed(String),
}

impl ResticError {
    /// The share of [`super::Restic::check`], from 0, that has the data which a restore has found damaged.
    #[must_use]
    pub fn damaged_part(&self, parts: u32) -> Option<u32> {
        let Self::Damaged(cause) = self else { return None };
        super::trouble::pack_prefix(cause).map(|prefix| u32::from(prefix) % parts)
    }
}

/// How one process of restic has failed. Another can help with all but the last.
#[derive(Debug)]
pub(super) enum Failure {
    /// Its ssh session has ended.
    Dropped(String),
    /// ssh has not reached the server.
    Unconnected(String),
    /// A restore could not write this path.
    TooLong(String),
    Final(ResticError),
}

impl From<Failure> for ResticError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Dropped(cause) | Failure::Unconnected(cause) => Self::Unavailable(cause),
            Failure::TooLong(path) => Self::Failed(format!("the path that begins with {path:?} is too long")),
            Failure::Final(error) => error,
        }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::Final(error.into())
    }
}

impl From<InvalidAccess> for ResticError {
    fn from(error: InvalidAccess) -> Self {
        Self::Invalid(error.0)
    }
}

impl From<std::io::Error> for ResticError {
    fn from(error: std::io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}
