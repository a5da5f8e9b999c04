//! `kill -9` of the engine at every step of a container start: the start completes or is rolled back, and
//! nothing leaks.
#![allow(clippy::print_stdout, reason = "the steps reached belong in the test log")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use berth_harness::{short_or_full, until};
use nix::unistd::Pid;

use crate::kills::{RawApiClient, TIMEOUT, keeper_pid, wait_for_cgroup_removal};
use crate::stress::{HostResources, wait_for_baseline};
use crate::{TestBench, skip_on_reference};

/// How many times the engine is killed at each step of a container start, by default and with
/// `BERTH_TEST_FULL` (over 200 kills in total).
const KILLS_PER_STEP: usize = 1;
const FULL_RUN_KILLS_PER_STEP: usize = 19;

/// Maximum number of extra kill attempts for a step of container startup that no kill has hit yet. Steps
/// shorter than the polling interval are easy to miss.
const MAX_EXTRA_KILL_ATTEMPTS: usize = 150;

/// Maximum delay between seeing a step of container startup complete and killing the engine, in nanoseconds.
/// Short enough for the kill to land within the next step.
const MAX_KILL_DELAY_NANOS: u64 = 200_000;

/// Progress of a container start, as observed from the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StartStep {
    /// The start request has been sent.
    Requested,
    /// The container's root filesystem is mounted, as shown by overlayfs having initialized its work directory.
    RootMounted,
    /// The engine has written the container's launch configuration to its on-disk journal.
    PlanRecorded,
    /// Name resolution files such as `/etc/hosts` have been written.
    FilesWritten,
    CgroupCreated,
    /// The container's veth is attached to the bridge; ports are published next.
    NetworkCreated,
    /// The keeper has spawned the container process.
    ProcessSpawned,
    /// The process has switched to the container's root filesystem.
    RootEntered,
    /// The container process has dropped its capabilities and loaded the seccomp filter.
    SeccompLoaded,
    /// The process has exec'd the container's command.
    CommandRunning,
    /// The client has received the response to its start request.
    Acknowledged,
}

impl StartStep {
    const ALL: [Self; 11] = [
        Self::Requested,
        Self::RootMounted,
        Self::PlanRecorded,
        Self::FilesWritten,
        Self::CgroupCreated,
        Self::NetworkCreated,
        Self::ProcessSpawned,
        Self::RootEntered,
        Self::SeccompLoaded,
        Self::CommandRunning,
        Self::Acknowledged,
    ];
}

/// Tracks the progress of a container start by comparing files on the host with their state before the start.
struct StartObserver {
    directory: PathBuf,
    journal: PathBuf,
    journal_mtime: SystemTime,
    cgroups: Vec<PathBuf>,
    bridge: PathBuf,
    interfaces: usize,
    children: PathBuf,
    initial_children: String,
    /// The `/proc/PID` directory of the starting container's process, once it exists.
    process: Option<PathBuf>,
    root: u64,
    reached: usize,
}

/// Returns when the engine last wrote to its journal (on-disk container state).
fn latest_journal_mtime(journal: &Path) -> SystemTime {
    let times = ["a", "b"].map(|name| fs::metadata(journal.join(name)).unwrap().modified().unwrap());
    times[0].max(times[1])
}

fn count_entries(path: &Path) -> usize {
    fs::read_dir(path).map_or(0, Iterator::count)
}

impl StartObserver {
    fn new(bench: &TestBench, keeper: Pid, id: &str) -> Self {
        let (name, data) = (bench.scratch.name(), bench.scratch.join("engine"));
        let groups = Path::new("/sys/fs/cgroup");
        let controllers = fs::read_dir(groups).unwrap().flatten();
        let mut cgroups: Vec<PathBuf> = controllers.map(|entry| entry.path().join(&name)).collect();
        cgroups.push(groups.join(&name));
        cgroups.retain(|group| group.is_dir());
        cgroups.iter_mut().for_each(|group| group.push(id));
        let journal = data.join("journal");
        let bridge = Path::new("/sys/class/net").join(&name).join("brif");
        let children = PathBuf::from(format!("/proc/{keeper}/task/{keeper}/children"));
        Self {
            directory: data.join("containers").join(id),
            journal_mtime: latest_journal_mtime(&journal),
            journal,
            cgroups,
            interfaces: count_entries(&bridge),
            bridge,
            initial_children: fs::read_to_string(&children).expect("procfs lists a process's children"),
            children,
            process: None,
            root: fs::metadata("/").unwrap().dev(),
            reached: 0,
        }
    }

    /// Whether `step` has completed, assuming that all earlier steps have.
    fn is_step_complete(&mut self, step: StartStep, acknowledged: bool) -> bool {
        match step {
            StartStep::Requested => true,
            StartStep::RootMounted => self.directory.join("work/work").exists(),
            StartStep::PlanRecorded => latest_journal_mtime(&self.journal) != self.journal_mtime,
            StartStep::FilesWritten => self.directory.join("hosts").exists(),
            StartStep::CgroupCreated => self.cgroups.iter().any(|group| group.exists()),
            StartStep::NetworkCreated => count_entries(&self.bridge) > self.interfaces,
            StartStep::ProcessSpawned => {
                let now = fs::read_to_string(&self.children).unwrap_or_default();
                let new = now
                    .split_whitespace()
                    .find(|pid| !self.initial_children.split_whitespace().any(|old| old == *pid));
                self.process = new.map(|pid| Path::new("/proc").join(pid));
                self.process.is_some()
            }
            StartStep::RootEntered => fs::metadata(self.proc_path("root/")).is_ok_and(|root| root.dev() != self.root),
            StartStep::SeccompLoaded => {
                fs::read_to_string(self.proc_path("status")).is_ok_and(|status| status.contains("\nSeccomp:\t2"))
            }
            StartStep::CommandRunning => {
                fs::read(self.proc_path("cmdline")).is_ok_and(|cmdline| cmdline.starts_with(b"sleep"))
            }
            StartStep::Acknowledged => acknowledged,
        }
    }

    fn proc_path(&self, name: &str) -> PathBuf {
        self.process.as_deref().unwrap_or(Path::new("/nowhere")).join(name)
    }

    /// Checks how far the container start has progressed and returns its latest completed step.
    fn poll(&mut self, acknowledged: &AtomicBool) -> StartStep {
        let acknowledged = acknowledged.load(Ordering::Acquire);
        while let Some(next) = StartStep::ALL.get(self.reached + 1)
            && self.is_step_complete(*next, acknowledged)
        {
            self.reached += 1;
        }
        if acknowledged {
            self.reached = StartStep::ALL.len() - 1;
        }
        StartStep::ALL[self.reached]
    }
}

/// Starts a container, waits for the start to reach `step`, and kills the engine after a further `delay`.
/// Returns the last step reached.
fn kill_engine_at_step(
    bench: &mut TestBench,
    api: &RawApiClient,
    keeper: Pid,
    round: usize,
    step: StartStep,
    delay: Duration,
) -> StartStep {
    let name = format!("start{round}");
    let config = r#"{"Image":"app","Cmd":["sleep","1000"],"ExposedPorts":{"80/tcp":{}},
        "HostConfig":{"PortBindings":{"80/tcp":[{"HostIp":"127.0.0.1","HostPort":"0"}]}}}"#;
    let created = api.expect_status("POST", &format!("/containers/create?name={name}"), config, 201);
    let id = created.json()["Id"].as_str().unwrap().to_owned();
    let mut observer = StartObserver::new(bench, keeper, &id);
    let (requesting, acknowledged) = (AtomicBool::new(false), AtomicBool::new(false));
    let reached = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            requesting.store(true, Ordering::Release);
            if let Ok(response) = api.request("POST", &format!("/containers/{name}/start"), "") {
                assert_eq!(response.status, 204, "{name}: {}", response.text());
                acknowledged.store(true, Ordering::Release);
            }
        });
        while !requesting.load(Ordering::Acquire) {
            std::hint::spin_loop();
        }
        let deadline = Instant::now() + TIMEOUT;
        while observer.poll(&acknowledged) < step {
            assert!(Instant::now() < deadline, "{name} did not reach {step:?}");
        }
        let due = Instant::now() + delay;
        while Instant::now() < due {
            observer.poll(&acknowledged);
        }
        let reached = observer.poll(&acknowledged);
        bench.engine.kill();
        client.join().unwrap();
        if acknowledged.load(Ordering::Acquire) {
            StartStep::Acknowledged
        } else {
            reached
        }
    });
    bench.engine.restart();
    check_recovered_state(bench, api, &name, &id, reached);
    reached
}

/// Asserts that the container is either running or can be started cleanly.
fn check_recovered_state(bench: &TestBench, api: &RawApiClient, name: &str, id: &str, reached: StartStep) {
    let state = || {
        api.expect_status("GET", &format!("/containers/{id}/json"), "", 200)
            .json()["State"]
            .clone()
    };
    let before = state();
    match before["Status"].as_str().unwrap() {
        "running" => assert!(reached > StartStep::PlanRecorded, "{name} runs after {reached:?}"),
        "created" => {
            assert!(reached < StartStep::Acknowledged, "{name} was started: {before}");
            assert_eq!(before["Pid"], 0, "{before}");
            wait_for_cgroup_removal(bench, id);
            api.expect_status("POST", &format!("/containers/{id}/start"), "", 204);
        }
        other => panic!("{name} is {other} after {reached:?}: {before}"),
    }
    let pid = state()["Pid"].as_u64().unwrap();
    let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap();
    assert_eq!(cmdline, b"sleep\x001000\x00", "{name}: {before}");
    assert_eq!(bench.docker.ok(&["exec", name, "echo", "there"]), "there");
    api.expect_status("DELETE", &format!("/containers/{id}?force=1"), "", 204);
}

#[test]
fn start_is_atomic_when_engine_is_killed_at_any_step() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    bench
        .docker
        .ok(&["run", "-d", "--name", "beside", "app", "sleep", "2000"]);
    let keeper = keeper_pid(&bench, "beside");
    // Run one container to completion first, so that resources which the engine creates on first use are not
    // later counted as leaks.
    bench.docker.ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let host = |bench: &TestBench| HostResources::capture(bench).without_descriptors();
    let before = until("the warm-up container to be removed", TIMEOUT, || {
        let before = host(&bench);
        (before.bridge_ports.len() == 1).then_some(before)
    });
    let mut reached: BTreeMap<StartStep, usize> = BTreeMap::new();
    let (started, mut round) = (Instant::now(), 0);
    let rounds = short_or_full(KILLS_PER_STEP, FULL_RUN_KILLS_PER_STEP);
    fastrand::seed(berth_harness::choose_random_seed(1));
    for (index, step) in StartStep::ALL.into_iter().enumerate() {
        for attempt in 0..rounds + MAX_EXTRA_KILL_ATTEMPTS {
            if attempt >= rounds && reached.contains_key(&step) {
                break;
            }
            // Alternate between killing the engine immediately and after a random delay.
            let delay = if attempt % 2 == 0 {
                0
            } else {
                fastrand::u64(..MAX_KILL_DELAY_NANOS)
            };
            // Polling can miss a very short start step. To kill the engine during such a step, wait for the
            // previous step and kill after a delay.
            let target_previous = attempt >= rounds && attempt % 2 == 1;
            let target = StartStep::ALL[index.saturating_sub(usize::from(target_previous))];
            let at = kill_engine_at_step(&mut bench, &api, keeper, round, target, Duration::from_nanos(delay));
            *reached.entry(at).or_insert(0) += 1;
            round += 1;
        }
    }
    println!("{round} kills in {:?}, after: {reached:?}", started.elapsed());
    for step in StartStep::ALL {
        assert!(
            reached.contains_key(&step),
            "no kill landed after {step:?}: {reached:?}"
        );
    }
    wait_for_baseline(&before, || host(&bench));
    assert_eq!(keeper_pid(&bench, "beside"), keeper, "the keeper outlives all engines");
    bench.docker.ok(&["rm", "-f", "beside"]);
    bench.finish();
}
