//! Chaos test of service discovery on three hosts: engines, members, hosts, containers, lock holders and
//! election leaders fail at random. HTTP and DNS lookups must be correct, and there is never more than one
//! lock holder or leader.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod clients;
mod elections;
mod hosts;
mod locks;
mod lookup;
mod owners;
mod scenario;

use std::time::{Duration, Instant};

use berth_harness::{Berth, need_root, short_or_full};

use hosts::{HOSTS, Hosts};
use scenario::Scenario;

/// Duration of fault injection; the second value applies with `BERTH_TEST_FULL`.
const DURATION: Duration = Duration::from_secs(6);
const FULL_RUN_DURATION: Duration = Duration::from_secs(600);
/// Containers per host. With `BERTH_TEST_FULL` there are about 200 in total.
const CONTAINERS: usize = 3;
const FULL_RUN_CONTAINERS: usize = 67;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

#[test]
fn names_resolve_to_running_containers_under_random_faults() {
    need_root();
    let seed = berth_harness::seed(1);
    let hosts = Hosts::start(&berth());
    let mut scenario = Scenario::new(&berth(), hosts, seed, short_or_full(CONTAINERS, FULL_RUN_CONTAINERS));
    scenario.start_containers();
    scenario.wait_for_convergence();
    // Partition the first member in the endpoint list, which all engines are using by now.
    scenario.isolate(0);
    scenario.wait_for_convergence();
    scenario.heal(0);
    scenario.wait_for_convergence();
    let end = Instant::now() + short_or_full(DURATION, FULL_RUN_DURATION);
    while Instant::now() < end {
        scenario.inject_faults();
        scenario.wait_for_convergence();
    }
    for host in 0..HOSTS {
        scenario.heal(host);
    }
    scenario.wait_for_convergence();
    println!("{}", scenario.report());
    scenario.finish();
}
