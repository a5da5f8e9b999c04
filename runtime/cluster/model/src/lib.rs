//! The model of the cluster: its documents, and the rules for placement, services, volumes, problems and recovery. It
//! does no I/O: it takes the store's state and the time, and returns transactions.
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
//!
//! A module imports only from the lines below its own:
//!
//! ```text
//!   problems  alerts           what is wrong; what is recorded and sent of that
//!   submit                     checks a deploy as a whole, and stores it
//!   deployers                  what a grant for some projects may run and see
//!   report                     explanations, previews, Docker's documents
//!   scheduler  recovery        the round; a new cluster from a snapshot
//!   volumes  grants  restore
//!   containers  services
//!   placement                  ledger, filters
//!   network
//!   schema                     all documents, keys, State, transactions
//!   causes                     the words for what the rules decide
//! ```
#![forbid(unsafe_code)]

pub mod alerts;
mod causes;
mod containers;
pub mod deployers;
pub mod grants;
#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;
pub mod network;
mod placement;
pub mod problems;
pub mod recovery;
pub mod report;
mod restore;
mod scheduler;
mod schema;
pub mod services;
pub mod submit;
pub mod volumes;

#[cfg(test)]
mod tests;

pub use berth_plan::checks::check_log_config;
pub use berth_plan::container_id_from;
pub use causes::Cause;
pub use containers::commands::{
    cancel_start, force_remove_container, placement_precondition, release_from_cluster, save_uploaded_archive,
    stop_during_move, submit_create_request, submit_move_order, withdraw_request,
};
pub use containers::group::{failover_dependencies_on, pinned_containers_on};
pub use containers::host_selection::meets_constraints;
pub use containers::lease_clock::{LeaseClock, LeaseWrite};
pub use containers::networks::{endpoint_has_static_ip, must_keep_subnet};
pub use containers::rebalance::propose_rebalance;
pub use containers::reconcile::{
    Arrival, Instance, LocalState, ReconcileStep, is_superseded, may_run_on_host, recorded_generation,
};
pub use placement::reservations_by_host;
pub use restore::{restore_warnings, writes_after_restore};
pub use scheduler::Scheduler;
pub use schema::{
    Agent, CommandError, CompletedMove, Container, ContainerReport, ContainerState, ContainerStatus, DEFAULT_PEER_PORT,
    Eviction, Handover, Health, HostFaults, HostMonitoring, Image, LEASE_DAEMON_STOPPED, LocalResource, MemberFault,
    MemoryKill, MoveOrder, PEER_PORT_ATTRIBUTE, Placement, PlacementFailure, Plan, Rejection, Request, Requirements,
    ReschedulePolicy, ResourceLocation, Rule, RuleError, RunState, SINGLE_INSTANCE_LABEL, SchedulerIdentity, State,
    Stored, StoredHostSettings, StoredStatus, UploadedArchive, WrongClocks, keys, peer_port,
};
pub use schema::{Changes, Departure, FORMER_IDS_ATTRIBUTE, KEPT_LABELS, budget, former_ids, version};
pub use schema::{DocumentError, Scope, UnreadableDocument};
#[cfg(any(test, fuzzing))]
pub use submit::fuzz::check as fuzz_deploy;
