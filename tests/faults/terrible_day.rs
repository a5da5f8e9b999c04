//! A terrible day on one host: incidents as operators meet them, one after the other, in an order that a seed gives. After each
//! all that was answered is there, and what is to run does so within 30 seconds.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{rounds, run, until};

use crate::one_host::OneHost;

/// Days, and with `BERTH_TEST_FULL=1`. Each has every incident once.
const DAYS: usize = 1;
const DAYS_IN_FULL: usize = 12;

/// Containers that are to run all the time.
const SERVICES: usize = 3;

/// Longest a command may take.
const PATIENCE: Duration = Duration::from_secs(20);

/// What goes wrong, and is over when the function returns.
type Incident = (&'static str, fn(&mut OneHost));

const INCIDENTS: [Incident; 8] = [
    ("the power fails", OneHost::lose_power),
    ("the disk is full", full_disk),
    ("the engine is killed", killed_engine),
    ("the keeper is killed", OneHost::lose_keeper),
    ("the files of a layer are deleted", lost_layer),
    ("nftables is restarted", flushed_tables),
    ("all bridges are deleted", deleted_bridges),
    ("a clean-up job deletes the run directory", deleted_run_directory),
];

/// A container ends, and the engine is killed again and again, before there is room again.
fn full_disk(host: &mut OneHost) {
    let full = host.disk.fill();
    host.lose_one();
    for _ in 0..2 {
        host.engine.kill();
        host.engine.restart();
    }
    std::fs::remove_file(full).unwrap();
    // It is not to come back with the power.
    File::open(host.data()).unwrap().sync_all().unwrap();
}

fn killed_engine(host: &mut OneHost) {
    host.engine.kill();
    host.engine.restart();
}

/// A container ends without them. The image is imported once more.
fn lost_layer(host: &mut OneHost) {
    let found = host.ask("GET", "/images/app/json", "");
    let layer = found["RootFS"]["Layers"][0].as_str().unwrap();
    let layers = host.data().join("images").join("layers");
    std::fs::remove_dir_all(layers.join(&layer["sha256:".len()..])).unwrap();
    host.lose_one();
    host.import();
}

fn flushed_tables(host: &mut OneHost) {
    ok("nft flush ruleset");
    perhaps_restart(host);
}

fn deleted_bridges(host: &mut OneHost) {
    for line in ok("ip -o link show type bridge").lines() {
        let name = line.split(':').nth(1).unwrap_or_default().trim();
        ok(&format!("ip link delete {name}"));
    }
    perhaps_restart(host);
}

fn deleted_run_directory(host: &mut OneHost) {
    std::fs::remove_dir_all(host.run_directory()).unwrap();
    perhaps_restart(host);
    until("the run directory to be back", PATIENCE, || {
        let lock = host.run_directory().join("keeper").join("lock");
        lock.exists().then_some(())
    });
}

/// An engine finds out what is missing while it runs, and when it starts.
fn perhaps_restart(host: &mut OneHost) {
    if host.random.bool() {
        killed_engine(host);
    }
}

/// Runs a command in the host's own network.
fn ok(line: &str) -> String {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap());
    run(command.args(words), PATIENCE).ok().to_owned()
}

#[test]
fn a_terrible_day_on_one_host_heals_by_itself() {
    let seed = berth_harness::seed(1);
    let mut host = OneHost::start(seed);
    for _ in 0..SERVICES {
        host.serve();
    }
    host.settle();
    for _ in 0..rounds(DAYS, DAYS_IN_FULL) {
        let mut incidents = INCIDENTS;
        host.random.shuffle(&mut incidents);
        for (what, happens) in incidents {
            for _ in 0..host.random.u8(1..4) {
                host.do_something();
            }
            let begun = Instant::now();
            println!("{what}");
            happens(&mut host);
            host.settle();
            println!("  all is well after {:?}", begun.elapsed());
        }
    }
    host.finish();
}

/// Nothing happens between the answer and the end of the power.
#[test]
fn what_was_answered_is_there_after_a_power_cut() {
    let mut host = OneHost::start(berth_harness::seed(1));
    host.serve();
    for _ in 0..rounds(1, 30) {
        for _ in 0..4 {
            host.do_something();
        }
        host.serve();
        host.lose_power();
        host.settle();
    }
    host.finish();
}
