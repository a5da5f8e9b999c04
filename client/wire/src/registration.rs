//! What is told of a container or a process that is to be found in the store: where it is reached, and whether it is healthy.

use std::collections::BTreeMap;
use std::sync::Arc;

/// All containers that are told of, in the order of their ids. Those that have not changed are the same as in the list before.
pub type Registrations = Arc<Vec<Arc<Registration>>>;

/// A container with ports that runs or is started again, also when it is not to be found. The whole list is published at
/// every change. One that is started again keeps its place in it for a moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registration {
    /// The full id.
    pub container_id: String,
    /// The name without a slash.
    pub name: String,
    /// The image as the client named it.
    pub image: String,
    /// Those of its variables that begin with `SERVICE_`. Others may hold secrets, and are not told.
    pub service_variables: BTreeMap<String, String>,
    /// All labels.
    pub labels: BTreeMap<String, String>,
    /// Its exposed and published ports.
    pub endpoints: Vec<RegisteredPort>,
    /// Whether it is to be found.
    pub state: InstanceState,
    /// Why not, in words that may have some of the container's own; empty for one that is.
    pub reason: String,
    /// When that state began, in RFC 3339.
    pub since: String,
}

impl Registration {
    /// Whoever asks for its service is sent there.
    #[must_use]
    pub fn is_found(&self) -> bool {
        self.state == InstanceState::Healthy
    }
}

/// Whether a container is to be found, or why not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InstanceState {
    /// No check has succeeded yet, or it waits for its next start.
    Starting,
    /// It is to be found: its checks succeed, or it has none.
    #[default]
    Healthy,
    /// Its checks fail.
    Unhealthy,
    /// Its processes stand still.
    Paused,
    /// It is about to be stopped; its connections have time to end.
    Draining,
}

impl InstanceState {
    /// As documents spell it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
            Self::Paused => "paused",
            Self::Draining => "draining",
        }
    }
}

/// One port of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisteredPort {
    /// The port inside the container.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// Where it answers: the container's own `ip:port`; none if it has no network but the host's, or does not run now.
    pub address: Option<String>,
    /// Where it is published on the host, `ip:port`, if it is.
    pub published: Option<String>,
}
