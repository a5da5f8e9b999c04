//! Service discovery on three hosts that fail: engines, members, hosts, containers, holders of a lock and leaders of an election end at
//! random. HTTP and DNS tell the truth, and no two hold the lock or lead at once.
#![allow(clippy::print_stdout, reason = "a test says what it measured")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod clients;
mod deeds;
mod elections;
mod hosts;
mod locks;
mod look;
mod owners;

use std::time::{Duration, Instant};

use berth_harness::{Berth, need_root, rounds};

use deeds::Story;
use hosts::{HOSTS, Hosts};

/// How long things go wrong, and with `BERTH_TEST_FULL`.
const TIME: Duration = Duration::from_secs(6);
const TIME_IN_FULL: Duration = Duration::from_secs(600);
/// Containers on each host, and with `BERTH_TEST_FULL`: 200 in all.
const CONTAINERS: usize = 3;
const CONTAINERS_IN_FULL: usize = 67;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

#[test]
fn names_lead_to_what_runs_whatever_fails() {
    need_root();
    let seed = berth_harness::seed(1);
    let hosts = Hosts::start(&berth());
    let mut story = Story::new(&berth(), hosts, seed, rounds(CONTAINERS, CONTAINERS_IN_FULL));
    story.fill();
    story.settle();
    // The first member of every engine's list, which all of them follow by now, falls silent.
    story.cut_off(0);
    story.settle();
    story.mend(0);
    story.settle();
    let end = Instant::now() + rounds(TIME, TIME_IN_FULL);
    while Instant::now() < end {
        story.go_wrong();
        story.settle();
    }
    for host in 0..HOSTS {
        story.mend(host);
    }
    story.settle();
    println!("{}", story.report());
    story.finish();
}
