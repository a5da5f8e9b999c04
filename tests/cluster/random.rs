//! Randomized test: a seeded sequence of user commands and faults against real processes. The oracle's
//! expectations come only from the responses that users received.
//!
//! `BERTH_FAULT_SEED` repeats a run, as far as timing allows. `BERTH_RANDOM_BINARY` tests another build.

mod faults;
mod lookups;
mod network;
mod operators;
mod oracle;
mod projects;
mod services;
mod settings;
mod traffic;
mod users;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::panic::catch_unwind;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Berth, CommandOutput, Hosts, need_root, run, short_or_full, until};

use self::settings::Settings;
use crate::network::expect_eq;
use crate::processes::host_cgroup_patterns;
use crate::{TIMEOUT, berth};

/// Cluster sizes to pick from at random. Sizes 2 and 3 are listed twice to make them more likely.
const CLUSTER_SIZES: [u8; 7] = [1, 2, 2, 3, 3, 4, 5];
const STEPS_PER_SEED: usize = 40;
/// Seconds after which a user abandons a command, leaving its outcome unknown.
const COMMAND_TIMEOUT: &str = "12";
/// Number of seeds tested in parallel in a full run.
const PARALLEL_SEEDS: u64 = 4;

/// A container's expected state, based on acknowledged commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedState {
    Running,
    Stopped,
    Removed,
    Unknown,
}

#[derive(Debug, Clone)]
struct Container {
    id: String,
    /// The `sleep` argument that identifies this container's [`crate::processes::SleepProcess`]. It is an odd
    /// number for singleton (`berth.single`) containers.
    marker: u32,
    expected: ExpectedState,
    /// The container's expected name, or `None` after a rename whose outcome is unknown. The same applies to
    /// its CPU shares.
    name: Option<String>,
    cpu_shares: Option<u32>,
    /// The content of the image's `/version` file when the container first ran.
    version: Option<String>,
    volume: Option<usize>,
}

#[derive(Debug)]
struct RandomClusterTest {
    hosts: Hosts,
    settings: Settings,
    count: u8,
    cgroups: Vec<String>,
    random: fastrand::Rng,
    /// Chooses the changes of services, so that they do not affect a seed's other steps.
    service_random: fastrand::Rng,
    /// The same for the projects, prunes and drains with volumes.
    project_random: fastrand::Rng,
    started: Instant,
    powered_off: BTreeSet<u8>,
    /// Hosts that have left, or whose `leave` or `join` had no clear outcome.
    departed: BTreeSet<u8>,
    /// Hosts that have blocked a peer or changed their address since their last recovery.
    disconnected: BTreeSet<u8>,
    /// Whether the cluster network is on, as it is for odd seeds.
    has_network: bool,
    /// For each host, the number on the LAN whose address it has now.
    addresses: Vec<u8>,
    containers: Vec<Container>,
    services: Vec<services::Service>,
    /// Empty without the cluster network, which a stack needs.
    projects: Vec<projects::Project>,
    /// The host whose drain with volumes is yet to be undone.
    drained_with_volumes: Option<u8>,
    /// For each volume, the lines that were confirmed as written to it.
    volumes: Vec<Vec<String>>,
    keys: Vec<String>,
    serial: u32,
}

impl RandomClusterTest {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let count = CLUSTER_SIZES[random.usize(..CLUSTER_SIZES.len())];
        let binary = std::env::var_os("BERTH_RANDOM_BINARY").map_or_else(berth, Berth::new);
        let settings = Settings::new(seed, &binary);
        let hosts = Hosts::start_with_options(&binary, count, settings.host_options());
        let has_network = seed % 2 == 1;
        let mode = if has_network { "encrypted" } else { "off" };
        hosts.set_network(mode).ok();
        settings.set_up_authentication(&hosts);
        hosts.join_all();
        Self {
            cgroups: host_cgroup_patterns(&hosts, count),
            hosts,
            settings,
            count,
            random,
            service_random: fastrand::Rng::with_seed(!seed),
            project_random: fastrand::Rng::with_seed(seed).fork(),
            started: Instant::now(),
            powered_off: BTreeSet::new(),
            departed: BTreeSet::new(),
            disconnected: BTreeSet::new(),
            has_network,
            addresses: (0..count).collect(),
            containers: Vec::new(),
            services: Vec::new(),
            projects: Vec::new(),
            drained_with_volumes: None,
            volumes: Vec::new(),
            keys: Vec::new(),
            serial: 0,
        }
    }

    #[allow(clippy::print_stdout, reason = "the log is shown when the test fails")]
    fn log(&self, text: &str) {
        println!(
            "{} {:5.1} s: {text}",
            self.hosts.cgroup(0),
            self.started.elapsed().as_secs_f32()
        );
    }

    /// Runs the `berth` CLI on a host against the given API socket, without adding the command to the test log.
    fn run_unlogged_command(&self, host_index: u8, socket: &str, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new("timeout");
        command.arg(COMMAND_TIMEOUT).arg(self.hosts.binary().program());
        command
            .arg(format!(
                "--host=unix://{}",
                self.hosts.path(host_index, socket).display()
            ))
            .args(arguments)
            .envs(self.settings.client_env());
        self.hosts
            .lan
            .on_host(host_index, || run(command.stdin(std::process::Stdio::null()), TIMEOUT))
    }

    fn run_and_log_command(&self, host_index: u8, socket: &str, arguments: &[&str]) -> CommandOutput {
        let finished = self.run_unlogged_command(host_index, socket, arguments);
        assert!(!finished.stderr.contains("Usage:"), "{finished:?}");
        let line: Vec<&str> = arguments
            .iter()
            .map(|argument| argument.get(..28).unwrap_or(argument))
            .collect();
        self.log(&format!(
            "host{host_index}: {} = {} {}",
            line.join(" "),
            finished.code,
            finished.stderr.trim()
        ));
        finished
    }

    /// A host's current address.
    fn address(&self, host_index: u8) -> IpAddr {
        self.hosts.lan.address(self.addresses[usize::from(host_index)])
    }

    fn expect_voters(&self) {
        let count_voters = || {
            let list = self.read_store(0, "/berth/members", &[]);
            Some(
                list["members"]
                    .as_array()?
                    .iter()
                    .filter(|member| member["isLearner"] == false)
                    .count(),
            )
        };
        expect_eq(count_voters, Some(if self.count < 3 { 1 } else { 3 }));
    }

    fn expect_ready_hosts(&self) {
        for host_index in 0..self.count {
            let count_ready = |rows: Vec<serde_json::Value>| rows.iter().filter(|row| row["silent"].is_null()).count();
            expect_eq(
                || self.host_rows(host_index).map(count_ready),
                Some(usize::from(self.count)),
            );
        }
    }

    /// Checks what must hold under every fault.
    fn assert_safety(&self) {
        self.assert_writers_have_their_data();
        self.assert_no_request_is_misrouted();
    }

    /// Runs the steps, with one blackout and one forced leave among them.
    fn run_random_steps(&mut self) {
        let [blackout, leave] = [(); 2].map(|()| self.project_random.usize(..STEPS_PER_SEED));
        for step in 0..STEPS_PER_SEED {
            if step == leave {
                self.leave_with_volume();
            }
            if step == blackout {
                self.reboot_without_quorum();
            }
            self.run_random_step();
            self.assert_safety();
        }
    }

    fn run_random_step(&mut self) {
        if self.project_random.u8(..100) < 30 {
            self.random_volume_action();
        } else {
            self.random_service_action();
        }
        if self.random.u8(..100) < 25 {
            let working = self.has_network.then(|| self.working_pairs());
            self.inject_fault();
            let end = Instant::now() + Duration::from_millis(self.random.u64(..3_000));
            // A deploy waits for its tasks, so it uses the pause after a fault.
            self.random_compose_up();
            until("the next step", TIMEOUT, || (Instant::now() >= end).then_some(()));
            if let Some(working) = working {
                self.assert_pairs_still_work(&working);
            }
        } else {
            self.random_user_action();
        }
        for host_index in (0..self.count).filter(|host_index| !self.powered_off.contains(host_index)) {
            assert_eq!(
                self.hosts.process(host_index).exit_status(),
                None,
                "the process of host{host_index} has exited"
            );
        }
    }
}

/// Sets an `AtomicBool` on drop, so that it is also set if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn run_seed(seed: u64) {
    let mut world = RandomClusterTest::new(seed);
    world.log(&format!(
        "seed {seed}, {} hosts, {:?}",
        world.count, world.settings.enabled
    ));
    world.expect_voters();
    world.assert_keys_are_protected();
    let (cgroups, is_done) = (world.cgroups.clone(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| oracle::watch_singletons(&cgroups, &is_done));
        let _done = SetOnDrop(&is_done);
        if world.has_network {
            world.populate_networks();
            world.populate_projects();
        }
        world.populate_services();
        world.run_random_steps();
        world.heal_and_rejoin_hosts();
        world.start_stopped_writers();
        world.assert_final_state();
        world.assert_safety();
        world.expect_all_routes();
        if world.has_network {
            world.assert_full_reachability();
        }
        world.assert_lookups_from_containers();
        world.assert_keys_are_protected();
    });
}

/// Runs the randomized test with one seed, or with `BERTH_TEST_FULL` fifty consecutive seeds starting from a
/// random one.
fn run_seeds(fixed: u64) {
    need_root();
    let first = berth_harness::choose_random_seed(fixed);
    let count = if std::env::var_os("BERTH_FAULT_SEED").is_some() {
        1
    } else {
        short_or_full(1, 50)
    };
    let next = AtomicU64::new(0);
    let work = || -> Vec<u64> {
        let offsets =
            std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|offset| *offset < count);
        offsets
            .map(|offset| first.wrapping_add(offset))
            .filter(|seed| catch_unwind(|| run_seed(*seed)).is_err())
            .collect()
    };
    let failed: Vec<u64> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARALLEL_SEEDS).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

#[test]
fn random_faults_lose_no_acknowledged_command_with_seed_1() {
    run_seeds(1);
}

#[test]
fn random_faults_lose_no_acknowledged_command_with_seed_2() {
    run_seeds(2);
}
