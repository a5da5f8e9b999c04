//! Deterministic simulator for the store: runs `berth-replica` with a simulated network, disks, clocks and
//! clients, injects faults chosen by a seed, and checks invariants.
//!
//! [`run`] simulates one seed: load with faults, a fault-free phase, then a restart of all members from disk.
//! The same seed gives the same trace on every machine.

#![forbid(unsafe_code)]

mod admin;
mod disk;
mod effects;
mod faults;
mod final_checks;
mod forgery;
mod invariants;
mod member;
mod membership_oracle;
mod model;
mod nemesis;
mod network;
mod peer_down;
mod plant;
mod rare_states;
mod reduction;
mod restarts;
mod run;
mod shrink;
mod sim_fs;
mod snapshot_transfer;
mod snapshots;
mod targeted_faults;
mod torn_writes;
mod trace;
mod transport_bugs;
mod v3;
mod watches;
mod workload;
mod world;

use berth_checker as checker;
use berth_checker::prng;

pub use faults::{Fault, RandomFault};
pub use invariants::Invariant;
pub use plant::PlantedBug;
pub use rare_states::RARE_STATES;
pub use reduction::Reduction;
pub use run::{Failure, Options, Outcome, run};
pub use shrink::shrink;
