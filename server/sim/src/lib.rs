//! The seeded simulator of store members: the replica of `berth-replica` with a network, disks, clocks and clients that
//! fail as a seed says, and with checks of everything that must hold all the same.
//!
//! [`run`] plays one seed: load with faults, then calm, then a restart of all from their disks. The same seed gives the
//! same trace on every machine.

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
