//! Deterministic cluster simulator: the real keyspace, scheduler and agent, with simulated engines,
//! announcers, clients and network whose faults depend on a seed.
//!
//! [`run`] simulates one seed: load with faults, a fault-free recovery period, then final checks. The same
//! seed gives the same trace. [`run_services`] does the same for Docker's services, and [`run_alerts`] for alerts.
//! [`run_overload`] gives the calls between hosts a cost.

#![forbid(unsafe_code)]

mod alerts;
mod announcer;
mod clients;
mod engine;
mod final_checks;
mod injected_bug;
mod invariants;
mod keeper;
mod keyspace;
mod nemesis;
mod network;
mod oracle;
mod overlay;
mod overload;
mod process;
mod run;
mod services;
mod world;

pub use alerts::{AlertBug, run_alerts};
pub use injected_bug::InjectedBug;
pub use invariants::Violation;
pub use overlay::NetworkBug;
pub use overload::{Pacing, run_overload};
pub use run::{Options, Outcome, run};
pub use services::{ServiceBug, ServiceOptions, Workload, run_deploy_alerts, run_services};
