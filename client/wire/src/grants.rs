//! The documents of a grant, and the ports that it opens.

mod scope;

use serde::{Deserialize, Serialize};

pub use self::scope::{GrantScope, PROJECTS_PARAMETER, Projects, check_https_name, check_project, parse_ports};
use crate::access::Role;
use crate::cluster::DIRECTORY;

/// The access port of the keys API and the web UI.
pub const KEYS_PORT: u16 = 3379;
/// The access port of the Docker API for all hosts.
pub const DOCKER_PORT: u16 = 3377;
/// The bridge that each host has for the build steps of deployers.
pub const BUILD_NETWORK: &str = "berth-deployers";
/// The longest common name that X.509 allows.
const MAX_NAME_BYTES: usize = 64;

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
    /// The projects to which it is limited, if any.
    #[serde(flatten)]
    pub scope: GrantScope,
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

/// The response to a new grant.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GrantResponse {
    /// The cluster's CA certificate, in PEM.
    pub ca: String,
    /// The advertised address of the host that responds.
    pub address: String,
    /// Those of some other hosts, for when that one is off.
    #[serde(default)]
    pub other_addresses: Vec<String>,
    /// Names the hosts that do not serve the grant, or that serve keys without one.
    pub warnings: Vec<String>,
}

/// Checks that a name is safe in paths, shells and logs.
///
/// # Errors
/// What a valid name looks like.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c));
    let rule =
        || format!("a name has up to {MAX_NAME_BYTES} letters, digits and ._-@, and starts with a letter or digit");
    is_valid.then_some(()).ok_or_else(rule)
}
