//! Scenario tests on a cluster without delays. `berth-cluster-sim` covers race conditions.

mod agents;
mod budget;
mod cluster;
mod handover;
mod moves;
mod overlay;
mod parts;
mod placement;
mod problem_watch;
mod released;
mod restore;
pub(crate) mod rewording;
mod services;
mod volumes;

use berth_wire::ids::{ContainerId, CopyId, HostId, ServiceId, TaskId};

/// A test host's ID is its name, so the fixtures take names.
fn host_id(name: &str) -> HostId {
    HostId::new(name)
}

fn service_id(text: &str) -> ServiceId {
    ServiceId::new(text)
}

fn task_id(text: &str) -> TaskId {
    TaskId::new(text)
}

fn container_id(text: &str) -> ContainerId {
    ContainerId::new(text)
}

fn copy_id(text: &str) -> CopyId {
    CopyId::new(text)
}

/// A variant of [`crate::CommandError`] without its cause, for tables of expected results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    Invalid,
    Forbidden,
    NotFound,
    Conflict,
    Internal,
    Unsupported,
    Unavailable,
}

impl crate::CommandError {
    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) => ErrorKind::Invalid,
            Self::Forbidden(_) => ErrorKind::Forbidden,
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::Conflict(_) => ErrorKind::Conflict,
            Self::Internal(_) => ErrorKind::Internal,
            Self::Unsupported(_) => ErrorKind::Unsupported,
            Self::Unavailable(_) => ErrorKind::Unavailable,
        }
    }
}
