//! Service discovery on three hosts that fail: engines, members, hosts, containers, holders of a lock and leaders of an election end at
//! random. HTTP and DNS tell the truth, and no two hold the lock or lead at once.
#![allow(clippy::print_stdout, reason = "a test says what it measured")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod clients;
mod elections;
mod hosts;
mod locks;
mod lookup;
mod owners;
mod scenario;

use std::time::{Duration, Instant};

use berth_harness::{Berth, need_root, rounds};

use hosts::{HOSTS, Hosts};
use scenario::Scenario;

/// How long things go wrong, and with `BERTH_TEST_FULL`.
const DURATION: Duration = Duration::from_secs(6);
const FULL_RUN_DURATION: Duration = Duration::from_secs(600);
/// Containers on each host, and with `BERTH_TEST_FULL`: 200 in all.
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
    let mut scenario = Scenario::new(&berth(), hosts, seed, rounds(CONTAINERS, FULL_RUN_CONTAINERS));
    scenario.start_containers();
    scenario.settle();
    // The first member of every engine's list, which all of them follow by now, falls silent.
    scenario.isolate(0);
    scenario.settle();
    scenario.heal(0);
    scenario.settle();
    let end = Instant::now() + rounds(DURATION, FULL_RUN_DURATION);
    while Instant::now() < end {
        scenario.inject_faults();
        scenario.settle();
    }
    for host in 0..HOSTS {
        scenario.heal(host);
    }
    scenario.settle();
    println!("{}", scenario.report());
    scenario.finish();
}
