//! Clients that read late: what a process says arrives whole, its process waits, and nobody else does.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{full, until};

use crate::kills::Api;
use crate::{Bench, skipped};

const PATIENCE: Duration = Duration::from_secs(60);

/// More than fits into all buffers on the way, in bytes.
const MUCH: usize = 20_000_000;

/// A process ends with so much on its way to somebody who reads nothing.
const TAIL: usize = 600_000;

/// More than the buffers on the way hold.
const EVENTS: usize = 3_000;

/// A docker client whose output is read when the test wants it.
struct Client {
    child: Child,
    output: BufReader<std::process::ChildStdout>,
}

impl Client {
    fn start(bench: &Bench, arguments: &[&str]) -> Self {
        let mut command = bench.docker.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let output = BufReader::with_capacity(1, child.stdout.take().unwrap());
        Self { child, output }
    }

    /// Its output has begun, and nobody reads on.
    fn begins(mut self) -> Self {
        self.output.read_exact(&mut [0]).unwrap();
        self
    }

    /// How much there is after the beginning, the exit code, and what went wrong.
    fn read_all(mut self) -> (usize, Option<i32>, String) {
        let (mut all, mut words) = (Vec::new(), String::new());
        self.output.read_to_end(&mut all).unwrap();
        let mut errors = self.child.stderr.take().unwrap();
        errors.read_to_string(&mut words).unwrap();
        (all.len() + 1, self.child.wait().unwrap().code(), words)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Others do their work meanwhile.
fn others_go_on(bench: &Bench) {
    let began = Instant::now();
    let pause = Duration::from_secs(if full() { 15 } else { 1 });
    until("the pause to be over", PATIENCE, || {
        assert_eq!(bench.docker.ok(&["exec", "box", "echo", "served"]), "served");
        assert_eq!(bench.docker.ok(&["logs", "box"]), "up");
        (began.elapsed() > pause).then_some(())
    });
}

fn boxed() -> Bench {
    let bench = Bench::new();
    let script = "echo up; exec sleep 1000";
    bench
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sh", "-c", script]);
    bench
}

#[test]
fn a_reader_that_pauses_gets_all_and_only_its_process_waits() {
    let bench = boxed();
    let much = MUCH.to_string();
    let dump = Client::start(&bench, &["exec", "box", "head", "-c", &much, "/dev/zero"]).begins();
    // Input goes on whoever reads the output.
    let mut echo = Client::start(&bench, &["exec", "-i", "box", "busybox", "tee", "/tmp/kept"]);
    let mut input = echo.child.stdin.take().unwrap();
    let typing = std::thread::spawn(move || input.write_all(&vec![b'a'; MUCH / 5]).unwrap());
    let echo = echo.begins();
    others_go_on(&bench);
    assert_eq!(dump.read_all(), (MUCH, Some(0), String::new()));
    assert_eq!(echo.read_all(), (MUCH / 5, Some(0), String::new()));
    typing.join().unwrap();
    let kept = bench
        .docker
        .ok(&["exec", "box", "busybox", "stat", "-c", "%s", "/tmp/kept"]);
    assert_eq!(kept, (MUCH / 5).to_string());
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn the_end_of_a_container_takes_nothing_from_its_reader() {
    let bench = Bench::new();
    let tail = TAIL.to_string();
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
    let run = Client::start(&bench, &run).begins();
    until("the container to be gone", PATIENCE, || {
        (bench.docker.run(&["inspect", "brief"]).code != 0).then_some(())
    });
    assert_eq!(run.read_all(), (TAIL, Some(0), String::new()));
    bench.finish();
}

#[test]
fn the_end_of_the_engine_is_no_end_of_the_output() {
    if skipped("dockerd's containers end with it") {
        return;
    }
    let mut bench = Bench::new();
    let tail = TAIL.to_string();
    let over = ["run", "--name", "over", "app", "head", "-c", &tail, "/dev/zero"];
    let over = Client::start(&bench, &over).begins();
    let state = ["inspect", "--format", "{{.State.Status}}", "over"];
    until("the end of a container", PATIENCE, || {
        (bench.docker.ok(&state) == "exited").then_some(())
    });
    let script = format!("head -c {MUCH} /dev/zero; exec sleep 1000");
    let goes_on = ["run", "--name", "on", "app", "sh", "-c", &script];
    let goes_on = Client::start(&bench, &goes_on).begins();
    bench.engine.stop();
    let (length, code, words) = goes_on.read_all();
    assert!(length < MUCH && code != Some(0), "{length} {code:?} {words}");
    // The client waits for the container, too, and tells what it hears first.
    let reasons = ["the engine stops", "the engine is shutting down"];
    assert!(reasons.iter().any(|reason| words.contains(reason)), "{words}");
    let over = over.read_all();
    // A front has no right to leave the rest to the kernel.
    if std::env::var_os("BERTH_TEST_FRONT").is_none() {
        assert_eq!(over, (TAIL, Some(0), String::new()));
    }
    bench.engine.restart();
    bench.docker.ok(&["rm", "-f", "over", "on"]);
    bench.finish();
}

#[test]
fn events_wait_for_their_reader() {
    let bench = boxed();
    let events = ["events", "--filter", "container=box", "--format", "{{.Action}}"];
    let mut events = Client::start(&bench, &events);
    let api = Api::of(&bench);
    let resize = || api.must("POST", "/containers/box/resize?h=1&w=1", "", 200);
    until("the client to listen", PATIENCE, || {
        (api.must("GET", "/info", "", 200).json()["NEventsListener"] == 1).then_some(())
    });
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..EVENTS / 4).for_each(|_| drop(resize())));
        }
    });
    let lines = (&mut events.output).lines().take(EVENTS);
    assert_eq!(
        lines
            .map_while(Result::ok)
            .filter(|line| line == "resize")
            .count(),
        EVENTS
    );
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}
