//! Single-host chaos test: injects realistic incidents one at a time in seeded random order. After each, all
//! acknowledged state must be intact and the expected containers running within 30 seconds.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{run, short_or_full, until};

use crate::single_host::SingleHost;

/// Number of test rounds without `BERTH_TEST_FULL=1`. Each round injects every kind of fault once.
const ROUNDS: usize = 1;
const FULL_RUN_ROUNDS: usize = 12;

/// Number of containers that must always be running.
const WEB_CONTAINERS: usize = 3;

/// Timeout for a command.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A fault's description and the function that injects it. The fault is over when the function returns.
type HostFault = (&'static str, fn(&mut SingleHost));

const HOST_FAULTS: [HostFault; 8] = [
    ("the power fails", SingleHost::power_cycle),
    ("the disk is full", inject_full_disk),
    ("the engine is killed", kill_and_restart_engine),
    ("the keeper is killed", SingleHost::kill_keeper),
    ("the files of a layer are deleted", inject_lost_image_layer),
    ("nftables is restarted", flush_nftables),
    ("all bridges are deleted", delete_bridges),
    ("a clean-up job deletes the run directory", delete_run_directory),
];

/// Fills the disk, kills a container, kills the engine repeatedly, then frees the space.
fn inject_full_disk(host: &mut SingleHost) {
    let ballast = host.disk.fill();
    host.kill_random_container();
    for _ in 0..2 {
        host.engine.kill();
        host.engine.restart();
    }
    std::fs::remove_file(ballast).unwrap();
    // Sync the directory, so that the deleted file that filled the disk does not reappear after a simulated
    // power failure.
    File::open(host.data_dir()).unwrap().sync_all().unwrap();
}

fn kill_and_restart_engine(host: &mut SingleHost) {
    host.engine.kill();
    host.engine.restart();
}

/// Deletes a layer's files, kills a container, then imports the image again.
fn inject_lost_image_layer(host: &mut SingleHost) {
    let image = host.request("GET", "/images/app/json", "");
    let layer = image["RootFS"]["Layers"][0].as_str().unwrap();
    let layers = host.data_dir().join("images").join("layers");
    std::fs::remove_dir_all(layers.join(&layer["sha256:".len()..])).unwrap();
    host.kill_random_container();
    host.import_image();
}

fn flush_nftables(host: &mut SingleHost) {
    run_ok("nft flush ruleset");
    maybe_restart(host);
}

fn delete_bridges(host: &mut SingleHost) {
    for line in run_ok("ip -o link show type bridge").lines() {
        let name = line.split(':').nth(1).unwrap_or_default().trim();
        run_ok(&format!("ip link delete {name}"));
    }
    maybe_restart(host);
}

fn delete_run_directory(host: &mut SingleHost) {
    std::fs::remove_dir_all(host.run_directory()).unwrap();
    maybe_restart(host);
    until("the run directory to be back", TIMEOUT, || {
        let lock = host.run_directory().join("keeper").join("lock");
        lock.exists().then_some(())
    });
}

/// Restarts the engine with 50% probability, to test that it detects deleted host resources both while
/// running and at startup.
fn maybe_restart(host: &mut SingleHost) {
    if host.random.bool() {
        kill_and_restart_engine(host);
    }
}

/// Runs a command in the test host's network namespace.
fn run_ok(line: &str) -> String {
    let mut args = line.split(' ');
    let mut command = Command::new(args.next().unwrap());
    run(command.args(args), TIMEOUT).ok().to_owned()
}

#[test]
fn single_host_recovers_from_random_faults() {
    let seed = berth_harness::choose_random_seed(1);
    let mut host = SingleHost::start(seed);
    for _ in 0..WEB_CONTAINERS {
        host.start_web_container();
    }
    host.wait_for_expected_state();
    for _ in 0..short_or_full(ROUNDS, FULL_RUN_ROUNDS) {
        let mut incidents = HOST_FAULTS;
        host.random.shuffle(&mut incidents);
        for (description, inject) in incidents {
            for _ in 0..host.random.u8(1..4) {
                host.random_operation();
            }
            let started = Instant::now();
            println!("{description}");
            inject(&mut host);
            host.wait_for_expected_state();
            println!("  recovered after {:?}", started.elapsed());
        }
    }
    host.finish();
}

/// Simulates a power failure immediately after the engine acknowledges the last operation.
#[test]
fn acknowledged_operations_survive_a_power_cut() {
    let mut host = SingleHost::start(berth_harness::choose_random_seed(1));
    host.start_web_container();
    for _ in 0..short_or_full(1, 30) {
        for _ in 0..4 {
            host.random_operation();
        }
        host.start_web_container();
        host.power_cycle();
        host.wait_for_expected_state();
    }
    host.finish();
}
