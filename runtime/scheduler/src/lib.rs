//! Schedules containers onto hosts. Does no I/O: it takes the store's state and the time, and returns transactions.
//!
//! ```text
//!   client ──► request ──► scheduler ──► place ──► agent takes it ──► creates it ──► report ──► response
//!                              ▲                         │
//!                              │                         └──► eviction of the instance that another host still has
//!                     a host is lost or drained
//! ```
//!
//! Every write carries its preconditions, and the store rejects it if they no longer hold. So a delayed,
//! paused or duplicate scheduler or agent is harmless, and neither needs to know whether it is still the
//! active one.
//!
//! An agent stops a container only on an explicit eviction, never because a key is missing. Otherwise,
//! restoring a backup would stop every container created after the backup.
#![forbid(unsafe_code)]

mod documents;
mod explain;
mod features;
pub mod grants;
mod group;
mod host_selection;
pub mod keys;
mod lease_clock;
mod ledger;
pub mod network;
mod networks;
mod rebalance;
mod reconcile;
mod restore;
mod rule;
mod scheduler;
pub mod services;
mod state;
pub mod volumes;
mod writes;

#[cfg(test)]
mod tests;

pub use documents::{
    CompletedMove, ContainerReport, ContainerStatus, DEFAULT_PEER_PORT, Eviction, Handover, Health, HostFaults,
    HostMonitoring, Image, LEASE_DAEMON_STOPPED, LocalResource, MoveOrder, PEER_PORT_ATTRIBUTE, Placement,
    PlacementFailure, Plan, Rejection, Request, Requirements, ReschedulePolicy, ResourceLocation, RunState,
    SchedulerIdentity, StoredHostSettings, StoredStatus, UploadedArchive, peer_port,
};
pub use explain::{explain_placement, explain_placements, explain_rejection};
pub use features::Feature;
pub use group::{failover_dependencies_on, pinned_containers_on};
pub use host_selection::meets_constraints;
pub use lease_clock::{LeaseClock, LeaseWrite, SINGLE_INSTANCE_LABEL};
pub use ledger::reservations_by_host;
pub use networks::{endpoint_has_static_ip, must_keep_subnet};
pub use rebalance::propose_rebalance;
pub use reconcile::{Agent, Instance, LocalState, ReconcileStep, is_superseded, may_run_on_host, recorded_generation};
pub use restore::writes_after_restore;
pub use rule::{Rule, RuleError};
pub use scheduler::Scheduler;
pub use state::{Container, ContainerState, State, Stored};
pub use writes::{
    cancel_start, force_remove_container, placement_precondition, release_from_cluster, save_uploaded_archive,
    submit_create_request, submit_move_order, withdraw_request,
};
