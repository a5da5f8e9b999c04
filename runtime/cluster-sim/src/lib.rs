//! The seeded simulator of a cluster: the real keyspace, scheduler and agent, with engines, announcers, clients and a network that
//! fail as a seed says.
//!
//! [`run`] plays one seed: load with faults, then calm, then the last checks. The same seed gives the same trace.

#![forbid(unsafe_code)]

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
mod process;
mod run;
mod world;

pub use injected_bug::InjectedBug;
pub use invariants::Violation;
pub use run::{Options, Outcome, run};
