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

use hosts::{HOST_COUNT, Hosts};
use scenario::Scenario;

/// How long the test injects faults, unless `BERTH_TEST_FULL` is set.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(6);
const FULL_RUN_FAULT_PHASE_DURATION: Duration = Duration::from_secs(600);
/// Containers per host. With `BERTH_TEST_FULL` there are about 200 in total.
const CONTAINERS_PER_HOST: usize = 3;
const FULL_RUN_CONTAINERS_PER_HOST: usize = 67;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

#[test]
fn names_resolve_to_running_containers_under_random_faults() {
    need_root();
    let seed = berth_harness::choose_random_seed(1);
    let hosts = Hosts::start(&berth());
    let mut scenario = Scenario::new(
        &berth(),
        hosts,
        seed,
        short_or_full(CONTAINERS_PER_HOST, FULL_RUN_CONTAINERS_PER_HOST),
    );
    scenario.start_containers();
    scenario.wait_for_convergence();
    // Partition host 0. Its store member is first in the endpoint list, so all engines are connected to it.
    scenario.isolate(0);
    scenario.wait_for_convergence();
    scenario.heal(0);
    scenario.wait_for_convergence();
    let end = Instant::now() + short_or_full(FAULT_PHASE_DURATION, FULL_RUN_FAULT_PHASE_DURATION);
    while Instant::now() < end {
        scenario.inject_faults();
        scenario.wait_for_convergence();
    }
    for host in 0..HOST_COUNT {
        scenario.heal(host);
    }
    scenario.wait_for_convergence();
    println!("{}", scenario.format_summary());
    scenario.finish();
}
