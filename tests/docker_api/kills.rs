//! `kill -9` of the engine and the keeper: acknowledged operations persist, and
//! unacknowledged ones are applied fully or not at all.
#![allow(clippy::print_stdout, reason = "diagnostics belong in the test log")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_harness::{Response, request_unix, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::{TestBench, skip_on_reference};

/// Number of engine kills, by default and with `BERTH_TEST_FULL`. `BERTH_KILL_ROUNDS` overrides both.
const ENGINE_KILL_COUNT: u64 = 5;
const FULL_RUN_ENGINE_KILL_COUNT: u64 = 200;

/// Timeout for reaching an expected state.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

const JSON_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// Script that prints ten lines 20 ms apart and exits. The caller appends the exit code.
const SHORT_LIVED_SCRIPT: &str = "for i in 1 2 3 4 5 6 7 8 9 10; do echo line $i; sleep 0.02; done; exit ";

/// The last operation on a container that the engine acknowledged before it was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LifecycleStep {
    Nothing,
    Created,
    Started,
    Executed,
    Stopped,
    Removed,
}

/// Raw API client for an engine that may be killed at any time.
#[derive(Debug, Clone)]
pub(crate) struct RawApiClient {
    socket: PathBuf,
}

impl RawApiClient {
    pub(crate) fn new(bench: &TestBench) -> Self {
        Self {
            socket: bench.engine.socket(),
        }
    }

    pub(crate) fn request(&self, method: &str, target: &str, body: &str) -> std::io::Result<Response> {
        request_unix(&self.socket, method, target, &JSON_HEADERS, body.as_bytes())
    }

    /// Sends a request and asserts the response status.
    pub(crate) fn expect_status(&self, method: &str, target: &str, body: &str, status: u16) -> Response {
        let response = self
            .request(method, target, body)
            .unwrap_or_else(|error| panic!("{method} {target}: {error}"));
        assert_eq!(response.status, status, "{method} {target}: {}", response.text());
        response
    }

    /// Sends a request and asserts the response status. Returns `None` if the engine died before responding.
    fn try_request(&self, method: &str, target: &str, body: &str, status: u16) -> Option<Response> {
        let response = self.request(method, target, body).ok()?;
        assert_eq!(response.status, status, "{method} {target}: {}", response.text());
        Some(response)
    }

    /// Inspects a container. Returns `None` if it does not exist.
    fn inspect(&self, name: &str) -> Option<Value> {
        let response = self.request("GET", &format!("/containers/{name}/json"), "").unwrap();
        match response.status {
            200 => Some(response.json()),
            404 => None,
            status => panic!("{name}: {status} {}", response.text()),
        }
    }

    /// Runs a command in a container. Returns `None` if the engine died.
    fn exec(&self, name: &str) -> Option<()> {
        let config = r#"{"Cmd":["true"],"AttachStdout":true}"#;
        let created = self.try_request("POST", &format!("/containers/{name}/exec"), config, 201)?;
        let id = serde_json::from_slice::<Value>(&created.body).ok()?["Id"]
            .as_str()?
            .to_owned();
        self.try_request("POST", &format!("/exec/{id}/start"), r#"{"Detach":true}"#, 200)?;
        Some(())
    }
}

fn kill_round_count() -> u64 {
    let default_rounds = berth_harness::short_or_full(ENGINE_KILL_COUNT, FULL_RUN_ENGINE_KILL_COUNT);
    std::env::var("BERTH_KILL_ROUNDS").map_or(default_rounds, |text| {
        text.parse().expect("BERTH_KILL_ROUNDS is a number")
    })
}

impl LifecycleStep {
    const ALL: [Self; 5] = [
        Self::Created,
        Self::Started,
        Self::Executed,
        Self::Stopped,
        Self::Removed,
    ];

    /// Performs the operation. Returns `None` if the engine died.
    fn perform(self, api: &RawApiClient, name: &str) -> Option<()> {
        let container = format!("/containers/{name}");
        match self {
            Self::Nothing => Some(()),
            Self::Created => {
                let config = r#"{"Image":"app","Cmd":["sleep","1000"],"ExposedPorts":{"80/tcp":{}},
                    "HostConfig":{"PortBindings":{"80/tcp":[{"HostIp":"127.0.0.1","HostPort":"0"}]}}}"#;
                api.try_request("POST", &format!("/containers/create?name={name}"), config, 201)
                    .map(drop)
            }
            Self::Started => api
                .try_request("POST", &format!("{container}/start"), "", 204)
                .map(drop),
            Self::Executed => api.exec(name),
            Self::Stopped => api
                .try_request("POST", &format!("{container}/stop?t=0"), "", 204)
                .map(drop),
            Self::Removed => api.try_request("DELETE", &container, "", 204).map(drop),
        }
    }
}

/// Takes a container through its lifecycle until the engine dies, calling `on_step` before each step. Returns
/// the last acknowledged step.
fn run_lifecycle(api: &RawApiClient, name: &str, on_step: impl Fn(LifecycleStep)) -> LifecycleStep {
    let mut reached = LifecycleStep::Nothing;
    for step in LifecycleStep::ALL {
        on_step(step);
        if step.perform(api, name).is_none() {
            break;
        }
        reached = step;
    }
    reached
}

/// Measures each step's duration without a kill, in the order of [`LifecycleStep::ALL`].
fn measure_step_durations(api: &RawApiClient) -> Vec<Duration> {
    let time = |step: LifecycleStep| {
        let started = Instant::now();
        step.perform(api, "rehearsal").expect("the engine is running");
        started.elapsed()
    };
    LifecycleStep::ALL.map(time).to_vec()
}

/// Checks the container's state after the engine has restarted.
fn check_recovered_state(bench: &TestBench, api: &RawApiClient, name: &str, reached: LifecycleStep) {
    // An interrupted removal resumes automatically.
    let found = until("the removal to finish", TIMEOUT, || {
        let found = api.inspect(name);
        let removing = found
            .as_ref()
            .is_some_and(|found| found["State"]["Status"] == "removing");
        (!removing).then_some(found)
    });
    let Some(found) = found else {
        assert!(
            matches!(
                reached,
                LifecycleStep::Nothing | LifecycleStep::Stopped | LifecycleStep::Removed
            ),
            "{name} was {reached:?} and is gone"
        );
        return;
    };
    assert!(
        reached != LifecycleStep::Removed,
        "{name} was removed and is back: {found}"
    );
    let state = &found["State"];
    let status = state["Status"].as_str().unwrap();
    let allowed: &[&str] = match reached {
        LifecycleStep::Nothing => &["created"],
        LifecycleStep::Created => &["created", "running"],
        LifecycleStep::Started => &["running"],
        LifecycleStep::Executed => &["running", "exited"],
        LifecycleStep::Stopped | LifecycleStep::Removed => &["exited"],
    };
    assert!(allowed.contains(&status), "{name} was {reached:?} and is now {state}");
    match status {
        "running" => {
            let pid = state["Pid"].as_u64().unwrap();
            let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            assert_eq!(cmdline, b"sleep\x001000\x00", "{name}: {state}");
            assert_eq!(bench.docker.ok(&["exec", name, "echo", "there"]), "there");
            let port = bench.docker.ok(&["port", name, "80"]);
            assert!(port.starts_with("127.0.0.1:"), "{name}: {port}");
        }
        "exited" => assert_eq!(state["ExitCode"], 137, "{name}: {state}"),
        _ => assert_eq!(state["Pid"], 0, "{name}: {state}"),
    }
    let id = found["Id"].as_str().unwrap();
    if status != "running" {
        wait_for_cgroup_removal(bench, id);
    }
    api.expect_status("DELETE", &format!("/containers/{name}?force=1"), "", 204);
}

/// Waits until a stopped container has no cgroup; cleanup may still be in progress right after it exits.
pub(crate) fn wait_for_cgroup_removal(bench: &TestBench, id: &str) {
    until("an exited container to have no cgroup", TIMEOUT, || {
        let left = bench.engine.leftovers().0;
        let held = left.iter().any(|line| line.starts_with("cgroup") && line.contains(id));
        (!held).then_some(())
    });
}

/// Returns the PID of the keeper, the parent process of the containers.
pub(crate) fn keeper_pid(bench: &TestBench, container: &str) -> Pid {
    let pid = bench.docker.inspect(container, "/State/Pid");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t")).unwrap();
    let cmdline = std::fs::read(format!("/proc/{parent}/cmdline")).unwrap();
    assert_eq!(cmdline, b"berth-keeper\x00__keeper\x00", "the parent of {container}");
    Pid::from_raw(parent.parse().unwrap())
}

fn list_dir(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .collect()
}

/// Asserts that the log counts up from 1 with no gaps or duplicates.
fn assert_log_complete(log: &str, name: &str) {
    for (index, line) in log.lines().enumerate() {
        assert_eq!(line, (index + 1).to_string(), "a line of {name} is lost or duplicated");
    }
}

/// Asserts that the `counter` container, which ran through all kills, kept its full log and its exit code.
fn assert_counter_survived(bench: &TestBench) {
    bench.docker.ok(&["stop", "counter"]);
    let state = bench.docker.ok(&[
        "inspect",
        "--format",
        "{{.State.ExitCode}} {{.RestartCount}}",
        "counter",
    ]);
    assert_eq!(state, "9 0");
    let log = bench.docker.ok(&["logs", "counter"]);
    assert!(log.lines().count() > 10, "{log}");
    assert_log_complete(&log, "counter");
    bench.docker.ok(&["rm", "counter"]);
}

#[test]
fn lifecycle_operations_are_atomic_across_engine_kills() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    let counting = "i=0; trap 'exit 9' TERM; while true; do i=$((i+1)); echo $i; sleep 0.01; done";
    let line = ["run", "-d", "--name", "counter", "app", "sh", "-c", counting];
    bench.docker.ok(&line);
    let times = measure_step_durations(&api);
    fastrand::seed(berth_harness::choose_random_seed(1));
    let mut kills_by_step = std::collections::BTreeMap::new();
    for round in 0..kill_round_count() {
        // Each round kills the engine in a different container lifecycle step, at a random time during the
        // step or shortly after it.
        let index = usize::try_from(round).unwrap() % LifecycleStep::ALL.len();
        let span = u64::try_from(times[index].as_micros()).unwrap() * 12 / 10;
        let pause = Duration::from_micros(fastrand::u64(..span));
        let (short, long) = (format!("short{round}"), format!("long{round}"));
        let code = (round % 100 + 1).to_string();
        bench.docker.ok(&[
            "run",
            "-d",
            "--name",
            &short,
            "app",
            "sh",
            "-c",
            &format!("{SHORT_LIVED_SCRIPT}{code}"),
        ]);
        let reached = std::thread::scope(|scope| {
            let (step_tx, step_rx) = std::sync::mpsc::channel();
            let (api, long) = (&api, &long);
            let client = scope
                .spawn(move || run_lifecycle(api, long, |step| step_tx.send(step).expect("the receiver is alive")));
            while step_rx.recv_timeout(TIMEOUT).expect("the step begins") != LifecycleStep::ALL[index] {}
            let due = Instant::now() + pause;
            while Instant::now() < due {
                std::hint::spin_loop();
            }
            bench.engine.kill();
            client.join().unwrap()
        });
        *kills_by_step.entry(format!("{reached:?}")).or_insert(0) += 1;
        bench.engine.restart();
        check_recovered_state(&bench, &api, &long, reached);
        assert_eq!(bench.docker.ok(&["wait", &short]), code);
        let log = bench.docker.ok(&["logs", &short]);
        assert_eq!(log.lines().count(), 10, "{short}: {log}");
        assert!(log.ends_with("line 10"), "{short}: {log}");
        bench.docker.ok(&["rm", &short]);
    }
    println!("kills by last acknowledged step: {kills_by_step:?}");
    assert_counter_survived(&bench);
    // Container directories are deleted asynchronously.
    until("the directories of removed containers to be deleted", TIMEOUT, || {
        list_dir(&bench.data_dir().join("containers")).is_empty().then_some(())
    });
    bench.finish();
}

#[test]
fn failing_start_is_rolled_back_after_engine_kill() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    // Use a missing executable, so that the container start fails only in its last step, possibly after the
    // engine has been killed.
    for round in (0..10_u64).step_by(berth_harness::short_or_full(3, 1)) {
        let name = format!("none{round}");
        let config = r#"{"Image":"app","Cmd":["not-there"]}"#;
        api.expect_status("POST", &format!("/containers/create?name={name}"), config, 201);
        std::thread::scope(|scope| {
            let client = scope.spawn(|| api.request("POST", &format!("/containers/{name}/start"), ""));
            let due = Instant::now() + Duration::from_millis(4 * round);
            while Instant::now() < due {
                std::hint::spin_loop();
            }
            bench.engine.kill();
            drop(client.join().unwrap());
        });
        bench.engine.restart();
        let state = api.inspect(&name).unwrap()["State"].clone();
        assert_eq!(state["Running"], false, "{name}: {state}");
        // The failed container can be removed immediately, which frees its name.
        bench.docker.ok(&["rm", &name]);
    }
    bench.finish();
}

#[test]
fn engine_survives_keeper_kill_and_applies_restart_policies() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    for (name, policy) in [("plain", "no"), ("again", "always")] {
        docker.ok(&[
            "run",
            "-d",
            "--name",
            name,
            "--restart",
            policy,
            "-p",
            "127.0.0.1::80",
            "app",
            "sleep",
            "1000",
        ]);
    }
    let pid = docker.inspect("plain", "/State/Pid");
    let first = keeper_pid(&bench, "plain");
    kill(first, Signal::SIGKILL).unwrap();
    // The real exit status is unknown, so it is reported as 255.
    assert_eq!(docker.ok(&["wait", "plain"]), "255");
    until("the container's process to exit", TIMEOUT, || {
        let state = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        (state.is_empty() || state.contains("State:\tZ")).then_some(())
    });
    until("the restart policy to restart the other container", TIMEOUT, || {
        let state = docker.ok(&["inspect", "--format", "{{.State.Status}} {{.RestartCount}}", "again"]);
        (state == "running 1").then_some(())
    });
    assert_eq!(docker.ok(&["run", "--rm", "app", "echo", "on"]), "on");
    docker.ok(&["start", "plain"]);
    let second = keeper_pid(&bench, "plain");
    assert_ne!(second, first);
    // Kill both the engine and the keeper, so that the restarted engine cannot learn how the
    // containers exited.
    bench.engine.kill();
    kill(second, Signal::SIGKILL).unwrap();
    bench.engine.restart();
    let state = docker.ok(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", "plain"]);
    assert_eq!(state, "exited 255");
    until("the new engine to restart the other container", TIMEOUT, || {
        let state = docker.ok(&["inspect", "--format", "{{.State.Status}}", "again"]);
        (state == "running").then_some(())
    });
    docker.ok(&["rm", "-f", "plain", "again"]);
    bench.finish();
}
