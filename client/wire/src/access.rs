//! Who calls the store. The host that accepts a connection establishes that, and passes it on beside the bytes.

mod callers;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::grants::{GrantScope, Projects};
pub use callers::{CallingContainer, LocalEngine};

/// The name of the keys API in every container.
pub const KEYS_HOST: &str = "keys.berth.internal";
/// What [`KEYS_HOST`] resolves to in a container with its own network namespace.
pub const KEYS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
/// The port of [`KEYS_URL`].
pub const KEYS_PORT: u16 = 2379;
/// The only client URL that a container sees in member lists.
pub const KEYS_URL: &str = "http://keys.berth.internal:2379";
/// The longest time that a container's own registration outlives the app that renewed it.
pub const MAX_TTL_SECONDS: u32 = 3600;

/// The directory of Berth's own keys, which no label reaches.
pub const RESERVED_DIRECTORY: &str = "/_berth";
/// The v2 key whose value is `on` while containers may use the keys API. Only hosts write it.
pub const CONTAINER_ACCESS_KEY: &str = "/_berth/access/containers";

/// Who is at the other end of a connection to the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Identity {
    /// Unknown. Its requests may carry a password or token.
    #[default]
    Anonymous,
    /// A part of Berth itself, with unrestricted access.
    Host,
    /// The holder of a client certificate with this common name, which is looked up among the store's users.
    Certified(String),
    /// The holder of a grant.
    Person(Person),
    /// A container, at the socket in its network namespace.
    Container(KeyScope),
}

/// An ordinary user of a host: neither root, nor the daemon's user, nor in the group of the engine's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalUser {
    /// `None` if the kernel did not name the user, as for a socket that has closed already.
    pub uid: Option<u32>,
}

/// The name and rights of a grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    /// The name given to `berth access grant`.
    pub name: String,
    /// What the person may do.
    pub role: Role,
    /// The projects to which the grant is limited, if any.
    #[serde(flatten)]
    pub scope: GrantScope,
}

impl Person {
    /// The only projects that the person sees; `None` for a grant that covers the cluster.
    #[must_use]
    pub fn projects(&self) -> Option<&Projects> {
        let is_limited = self.role == Role::Deployer || !self.scope.projects.is_empty();
        is_limited.then_some(&self.scope.projects)
    }
}

impl Identity {
    /// As [`Person::projects`]. `None` also for a caller who is no person.
    #[must_use]
    pub fn projects(&self) -> Option<&Projects> {
        let Self::Person(person) = self else { return None };
        person.projects()
    }
}

/// What a person may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The store's root, and root on all hosts.
    Admin,
    /// Deploys and operates the stacks of some projects, without any right on a host.
    Deployer,
    /// Reads keys, lists and logs.
    ReadOnly,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Admin => "admin",
            Role::Deployer => "deployer",
            Role::ReadOnly => "read-only",
        })
    }
}

/// The keys that a container may use, in v2 and v3. An entry with a final slash is a prefix, any other one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyScope {
    /// The container's name, for errors and the audit log.
    pub name: String,
    /// What it may read.
    pub read: Vec<String>,
    /// What it may read and write.
    pub write: Vec<String>,
}

impl KeyScope {
    /// Whether the container may read a clean v2 path. `is_tree` also asks for everything below it.
    #[must_use]
    pub fn may_read(&self, path: &[u8], is_tree: bool) -> bool {
        covers(&self.read, path, is_tree) || self.may_write(path, is_tree)
    }

    /// Like [`Self::may_read`], for writes.
    #[must_use]
    pub fn may_write(&self, path: &[u8], is_tree: bool) -> bool {
        covers(&self.write, path, is_tree)
    }
}

fn covers(entries: &[String], path: &[u8], is_tree: bool) -> bool {
    !is_within(path, RESERVED_DIRECTORY.as_bytes())
        && entries.iter().any(|entry| match entry.strip_suffix('/') {
            Some(directory) => is_within(path, directory.as_bytes()),
            None => !is_tree && path == entry.as_bytes(),
        })
}

/// Whether `path` is `directory`, which has no final slash, or below it.
#[must_use]
pub fn is_within(path: &[u8], directory: &[u8]) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

/// What the accepting host knows about a client's connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInfo {
    /// Who is calling.
    pub identity: Identity,
    /// The scheme, address and port that the client connected to; empty within Berth.
    pub url: String,
    /// The client's address, if it has one.
    pub address: Option<IpAddr>,
    /// Set by a gateway for an ordinary user of its machine, who can still log in as one of the store's users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_user: Option<LocalUser>,
}

impl ClientInfo {
    /// A connection of Berth itself.
    #[must_use]
    pub fn host() -> Self {
        Self {
            identity: Identity::Host,
            ..Self::default()
        }
    }

    /// A connection that arrived at a container's socket.
    #[must_use]
    pub fn container(scope: KeyScope) -> Self {
        Self {
            identity: Identity::Container(scope),
            url: KEYS_URL.to_owned(),
            ..Self::default()
        }
    }
}
