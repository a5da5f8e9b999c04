//! The document of a grant, and the ports that it opens.

use berth_wire::access::Role;
use berth_wire::cluster::DIRECTORY;
use serde::{Deserialize, Serialize};

/// The access port of the keys API and the web UI.
pub const KEYS_PORT: u16 = 3379;
/// The access port of the Docker API for all hosts.
pub const DOCKER_PORT: u16 = 3377;

/// One certificate of a person.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The person's name.
    pub name: String,
    /// What the person may do.
    pub role: Role,
    /// The certificate's SHA-256, in lower-case hex.
    pub fingerprint: String,
    /// The end of the grant, in Unix seconds.
    pub expires: i64,
}

impl Grant {
    /// The grant's key in the store.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", directory(), self.fingerprint)
    }
}

/// The store directory of all grants.
#[must_use]
pub fn directory() -> String {
    format!("{DIRECTORY}/access")
}
