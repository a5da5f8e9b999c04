//! The store under kills, a full disk and damaged data, and one host on a terrible day: nothing acknowledged is ever lost.
#![allow(clippy::print_stdout, reason = "what was measured belongs into the output")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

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
mod single_host;
mod startup_errors;

use berth_harness::Berth;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}
