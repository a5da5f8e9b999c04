//! Fault injection: kills, a full disk and corrupt data for the store, and a chaos test of a single host.
//! Nothing acknowledged may be lost.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod clocks;
mod disk;
mod grpc;
mod host_chaos;
mod hostile;
mod kills;
mod limits;
mod mass_expiry;
mod memory;
mod memory_stress;
mod raw;
mod received_snapshots;
mod single_host;
mod small_disks;
mod startup_errors;

use berth_harness::Berth;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}
