//! Slow readers: output arrives complete, and backpressure blocks only the process that writes it.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{is_full_run, until};

use crate::kills::RawApiClient;
use crate::{TestBench, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Output size that exceeds all buffers between the process and the client, in bytes.
const LARGE_OUTPUT_BYTES: usize = 20_000_000;

/// An output size in bytes that fits in the buffers between a container and its client, so that the process
/// can exit before the client reads anything.
const BUFFERED_OUTPUT_BYTES: usize = 600_000;

/// Number of Docker events to generate: more than the buffers between the engine and the client can hold.
const EVENT_COUNT: usize = 3_000;

/// A Docker CLI process whose stdout is read only on demand.
struct SlowClient {
    child: Child,
    output: BufReader<std::process::ChildStdout>,
}

impl SlowClient {
    fn start(bench: &TestBench, arguments: &[&str]) -> Self {
        let mut command = bench.docker.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let output = BufReader::with_capacity(1, child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Reads the first byte of output, then stops reading.
    fn read_first_byte(mut self) -> Self {
        self.output.read_exact(&mut [0]).unwrap();
        self
    }

    /// Reads the remaining stdout. Returns (stdout length including the one byte read earlier, exit code, stderr).
    fn read_all(mut self) -> (usize, Option<i32>, String) {
        let (mut all, mut stderr) = (Vec::new(), String::new());
        self.output.read_to_end(&mut all).unwrap();
        let mut errors = self.child.stderr.take().unwrap();
        errors.read_to_string(&mut stderr).unwrap();
        (all.len() + 1, self.child.wait().unwrap().code(), stderr)
    }
}

impl Drop for SlowClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Asserts that other clients are served while the slow readers are stalled.
fn assert_other_clients_served(bench: &TestBench) {
    let started = Instant::now();
    let pause = Duration::from_secs(if is_full_run() { 15 } else { 1 });
    until("the pause to be over", TIMEOUT, || {
        assert_eq!(bench.docker.ok(&["exec", "box", "echo", "served"]), "served");
        assert_eq!(bench.docker.ok(&["logs", "box"]), "up");
        (started.elapsed() > pause).then_some(())
    });
}

fn start_with_container() -> TestBench {
    let bench = TestBench::new();
    let script = "echo up; exec sleep 1000";
    bench
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sh", "-c", script]);
    bench
}

#[test]
fn slow_reader_gets_all_output_and_blocks_only_its_process() {
    let bench = start_with_container();
    let size = LARGE_OUTPUT_BYTES.to_string();
    let dump = SlowClient::start(&bench, &["exec", "box", "head", "-c", &size, "/dev/zero"]).read_first_byte();
    // Stdin is forwarded whether or not the client reads stdout.
    let mut echo = SlowClient::start(&bench, &["exec", "-i", "box", "busybox", "tee", "/tmp/kept"]);
    let mut input = echo.child.stdin.take().unwrap();
    let writer = std::thread::spawn(move || input.write_all(&vec![b'a'; LARGE_OUTPUT_BYTES / 5]).unwrap());
    let echo = echo.read_first_byte();
    assert_other_clients_served(&bench);
    assert_eq!(dump.read_all(), (LARGE_OUTPUT_BYTES, Some(0), String::new()));
    assert_eq!(echo.read_all(), (LARGE_OUTPUT_BYTES / 5, Some(0), String::new()));
    writer.join().unwrap();
    let kept = bench
        .docker
        .ok(&["exec", "box", "busybox", "stat", "-c", "%s", "/tmp/kept"]);
    assert_eq!(kept, (LARGE_OUTPUT_BYTES / 5).to_string());
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn buffered_output_survives_container_removal() {
    let bench = TestBench::new();
    let tail = BUFFERED_OUTPUT_BYTES.to_string();
    let run = [
        "run",
        "--rm",
        "--name",
        "brief",
        "app",
        "head",
        "-c",
        &tail,
        "/dev/zero",
    ];
    let run = SlowClient::start(&bench, &run).read_first_byte();
    until("the container to be gone", TIMEOUT, || {
        (bench.docker.run(&["inspect", "brief"]).code != 0).then_some(())
    });
    assert_eq!(run.read_all(), (BUFFERED_OUTPUT_BYTES, Some(0), String::new()));
    bench.finish();
}

#[test]
fn engine_shutdown_flushes_output_or_reports_truncation() {
    if skip_on_reference("dockerd stops its containers on shutdown") {
        return;
    }
    let mut bench = TestBench::new();
    let tail = BUFFERED_OUTPUT_BYTES.to_string();
    let exited = ["run", "--name", "over", "app", "head", "-c", &tail, "/dev/zero"];
    let exited = SlowClient::start(&bench, &exited).read_first_byte();
    let state = ["inspect", "--format", "{{.State.Status}}", "over"];
    until("the container to exit", TIMEOUT, || {
        (bench.docker.ok(&state) == "exited").then_some(())
    });
    let script = format!("head -c {LARGE_OUTPUT_BYTES} /dev/zero; exec sleep 1000");
    let running = ["run", "--name", "on", "app", "sh", "-c", &script];
    let running = SlowClient::start(&bench, &running).read_first_byte();
    bench.engine.stop();
    let (length, code, stderr) = running.read_all();
    assert!(
        length < LARGE_OUTPUT_BYTES && code != Some(0),
        "{length} {code:?} {stderr}"
    );
    // Accept either error: the Docker CLI has both an attach and a wait request open, and prints whichever fails first.
    let reasons = ["the engine stops", "the engine is shutting down"];
    assert!(reasons.iter().any(|reason| stderr.contains(reason)), "{stderr}");
    let exited = exited.read_all();
    // Skip this check under privilege separation: the unprivileged API process cannot enlarge the socket
    // buffer, so it cannot flush the remaining output at shutdown.
    if std::env::var_os("BERTH_TEST_FRONT").is_none() {
        assert_eq!(exited, (BUFFERED_OUTPUT_BYTES, Some(0), String::new()));
    }
    bench.engine.restart();
    bench.docker.ok(&["rm", "-f", "over", "on"]);
    bench.finish();
}

#[test]
fn slow_events_reader_loses_no_events() {
    let bench = start_with_container();
    let events = ["events", "--filter", "container=box", "--format", "{{.Action}}"];
    let mut events = SlowClient::start(&bench, &events);
    let api = RawApiClient::new(&bench);
    let resize = || api.expect_status("POST", "/containers/box/resize?h=1&w=1", "", 200);
    until("the client to listen", TIMEOUT, || {
        (api.expect_status("GET", "/info", "", 200).json()["NEventsListener"] == 1).then_some(())
    });
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..EVENT_COUNT / 4).for_each(|_| drop(resize())));
        }
    });
    let lines = (&mut events.output).lines().take(EVENT_COUNT);
    assert_eq!(
        lines.map_while(Result::ok).filter(|line| line == "resize").count(),
        EVENT_COUNT
    );
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}
