//! Docker's services, tasks, secrets and configs. The orchestrator is a step of the [`crate::Scheduler`].
//!
//! ```text
//!   client ──► service, revision ──► orchestrator ──► task ──► task agent ──► container
//!                                      │      ▲                    │
//!                       balancer ◄─────┘      └────── report ◄─────┘
//! ```
//!
//! A task is placed once and started once. It is replaced, never moved, and restarted only without quorum.

pub mod agent;
pub mod commands;
pub mod constraints;
pub mod cron;
pub mod docker;
mod documents;
pub(crate) mod endpoints;
pub mod explain;
pub mod guard;
pub mod jobs;
pub mod keys;
pub mod offline;
pub mod parse;
pub mod rebalance;
pub mod render;
pub mod restore;
pub mod secrets;
mod spec;
pub mod stacks;
pub mod standby;
mod state;
pub(crate) mod template;

pub use documents::{
    Change, Deployment, Desired, Phase, Revision, Secret, SecretKind, Service, ServiceStatus, Task, TaskReport,
    TaskState,
};
pub use spec::{
    Constraint, FailureAction, FileMount, Job, Port, RestartCondition, RestartPolicy, Settings, TaskSpec, UpdatePolicy,
};
pub use state::{ServiceState, TaskRef};

/// The length of Swarm's IDs. Clients see this prefix of a task's container ID as the task's ID.
pub const ID_LEN: usize = 25;

/// A rejected request, with the HTTP status and message for the client.
pub type ServiceError = berth_wire::network::NetworkRejection;

pub(crate) fn error(status: u16, message: impl Into<String>) -> ServiceError {
    let message = message.into();
    ServiceError { status, message }
}

/// Shortens an ID to the length of Swarm's.
#[must_use]
pub fn swarm_id(id: &str) -> &str {
    id.get(..ID_LEN).unwrap_or(id)
}
