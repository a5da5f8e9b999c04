//! The wall clock seen by the engine and the keeper jumps by hours and days, and the
//! monotonic clocks jump at each engine restart. Timers must still fire on time, with no busy loops.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Berth, Engine, Process, Scratch, Store, need_root, request, run, until};

use crate::kills::TIMEOUT;
use crate::reference::Daemon;
use crate::{TestBench, berth, skip_on_reference};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

/// Wall clock offsets to cycle through: far ahead, far behind and briefly correct.
const WALL_CLOCK_OFFSETS_SECS: [i64; 6] = [10 * HOUR, -3 * DAY, 0, 400 * DAY, -400 * DAY, HOUR];

/// Interval between clock jumps.
const JUMP_INTERVAL: Duration = Duration::from_millis(100);

/// Timing tolerance: more than any delay on a busy machine, less than any clock jump.
const TIMER_TOLERANCE: Duration = Duration::from_secs(180);

/// Shifts the clocks seen by an engine and its keeper.
struct FakeClocks {
    wall: File,
    scratch: Scratch,
}

/// Stops the background threads on drop, even if an assertion fails.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

impl FakeClocks {
    fn new() -> Self {
        let scratch = Scratch::new();
        let path = scratch.join("offset");
        let wall = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .unwrap();
        let clocks = Self { wall, scratch };
        clocks.set_wall_clock_offset(0);
        clocks.set_monotonic_offset(0);
        clocks
    }

    /// Sets the wall clock offset, in seconds.
    fn set_wall_clock_offset(&self, seconds: i64) {
        self.wall.write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    }

    /// Sets the monotonic and boot-time clock offset for the next engine start, in seconds.
    fn set_monotonic_offset(&self, seconds: u64) {
        std::fs::write(self.scratch.join("others"), seconds.to_string()).unwrap();
    }

    /// Wraps the `berth` binary so that it loads the clock-shifting library through `/etc/ld.so.preload` in a
    /// private mount namespace. Unlike `LD_PRELOAD`, this also affects the keeper, which
    /// inherits no environment.
    fn wrap_berth_binary(&self) -> Berth {
        let dir = self.scratch.path().display();
        let library = self.scratch.join("shifted_clock.so");
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-O1", "-Wall", "-Wextra", "-Werror"])
            .arg(format!("-DOFFSET=\"{dir}/offset\""))
            .arg("-o")
            .arg(&library)
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docker_api/shifted_clock.c"));
        let compiled = run(&mut compiler, TIMEOUT);
        assert_eq!(compiled.code, 0, "{}", compiled.stderr);
        for subdir in ["upper", "work"] {
            std::fs::create_dir(self.scratch.join(subdir)).unwrap();
        }
        std::fs::write(
            self.scratch.join("upper/ld.so.preload"),
            format!("{}\n", library.display()),
        )
        .unwrap();
        let inner = format!(
            "mount -t overlay -o lowerdir=/etc,upperdir={dir}/upper,workdir={dir}/work overlay /etc && \
             exec {} \"$@\"",
            berth().program().display()
        );
        let script = format!(
            "#!/bin/sh\nN=$(cat {dir}/others)\n\
             exec unshare -m -T --monotonic $N --boottime $N sh -c '{inner}' engine \"$@\"\n"
        );
        let path = self.scratch.join("clocked");
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        Berth::new(path)
    }

    fn start_test_bench(&self, extra: &[&str]) -> TestBench {
        need_root();
        let scratch = Scratch::new();
        let engine = Daemon::Berth(Engine::start(&self.wrap_berth_binary(), &scratch, extra));
        TestBench::with_engine(scratch, engine, |clients| clients.into_iter().next().unwrap())
    }

    /// Makes the wall clock jump back and forth until `done` is set.
    fn jump_repeatedly(&self, done: &AtomicBool) {
        let mut next = Instant::now();
        let mut iteration = 0;
        until("the clock jumps to stop", 4 * TIMEOUT, || {
            if Instant::now() >= next {
                self.set_wall_clock_offset(WALL_CLOCK_OFFSETS_SECS[iteration % WALL_CLOCK_OFFSETS_SECS.len()]);
                iteration += 1;
                next = Instant::now() + JUMP_INTERVAL;
            }
            done.load(Ordering::Acquire).then_some(())
        });
        self.set_wall_clock_offset(0);
    }
}

fn inspect_field(bench: &TestBench, name: &str, format: &str) -> String {
    bench
        .docker
        .ok(&["inspect", "--format", &format!("{{{{{format}}}}}"), name])
}

/// Starts a detached container with extra flags.
fn run_detached(bench: &TestBench, name: &str, flags: &[&str], script: &str) {
    let line = [&["run", "-d", "--name", name], flags, &["app", "sh", "-c", script]];
    bench.docker.ok(&line.concat());
}

/// Whether the `web` container is registered in the store.
fn is_web_registered(store: &Store) -> bool {
    let target = "/v2/keys/services/web?recursive=true";
    request(store.address(), "GET", target, &[], b"").is_ok_and(|response| response.status == 200)
}

/// CPU time that these processes have used, in hundredths of a second.
fn cpu_ticks(processes: &[u32]) -> u64 {
    let of = |process: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    processes.iter().map(of).sum()
}

/// Sleeps, for tests that have no condition to poll.
fn sleep_for(time: Duration) {
    let end = Instant::now() + time;
    until("time to pass", time + TIMER_TOLERANCE, || {
        (Instant::now() >= end).then_some(())
    });
}

/// Starts a long-running client command with its output in a file.
fn spawn_streaming_client(bench: &TestBench, output: &Path, arguments: &[&str]) -> Process {
    Process::start(&mut bench.docker.command(arguments), output)
}

/// A script that ignores SIGTERM.
const IGNORE_SIGTERM_SCRIPT: &str = "trap '' TERM; while true; do sleep 0.1; done";

const STARTED_AT_FIELD: &str = ".State.StartedAt";
const FINISHED_AT_FIELD: &str = ".State.FinishedAt";
const HEALTH_STATUS_FIELD: &str = ".State.Health.Status";

const FAILING_HEALTHCHECK_FLAGS: [&str; 6] = [
    "--health-cmd",
    "false",
    "--health-interval",
    "100ms",
    "--health-retries",
    "1",
];

/// Asserts that a duration is at least `seconds` and exceeds it by less than the tolerance.
fn assert_duration(time: Duration, seconds: u64, what: &str) {
    let min = Duration::from_secs(seconds);
    assert!(time >= min && time < min + TIMER_TOLERANCE, "{what} took {time:?}");
}

/// Starts two containers whose health checks always fail. Their `--health-start-period` is `seconds` for one
/// and 600 s for the other.
fn start_failing_containers(bench: &TestBench, seconds: u32) -> Instant {
    let period = format!("{seconds}s");
    for (name, period) in [("young", period.as_str()), ("grown", "600s")] {
        let flags = [&FAILING_HEALTHCHECK_FLAGS[..], &["--health-start-period", period]].concat();
        run_detached(bench, name, &flags, "sleep 1000");
    }
    Instant::now()
}

/// Start times of the containers used during the clock jumps.
struct StartTimes {
    failing: Instant,
    restarting: Instant,
    short: Instant,
}

fn start_containers(bench: &TestBench) -> StartTimes {
    let probes = ["--health-cmd", "echo >> /probes", "--health-interval", "500ms"];
    run_detached(bench, "probed", &probes, "sleep 1000");
    let failing = start_failing_containers(bench, 4);
    run_detached(bench, "again", &["--restart", "always"], "sleep 0.3; exit 3");
    let restarting = Instant::now();
    run_detached(bench, "deaf", &[], IGNORE_SIGTERM_SCRIPT);
    run_detached(bench, "short", &[], "sleep 6; exit 7");
    StartTimes {
        failing,
        restarting,
        short: Instant::now(),
    }
}

/// Checks that all timers fire on time while the clock keeps jumping.
fn check_timers_during_jumps(clocks: &FakeClocks, store: &Store, bench: &TestBench, start_times: &StartTimes) {
    let docker = &bench.docker;
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let stop_guard = StopGuard(&done);
        scope.spawn(|| clocks.jump_repeatedly(&done));
        scope.spawn(|| {
            until("the clock jumps to stop", 4 * TIMEOUT, || {
                assert!(is_web_registered(store), "the key is gone");
                done.load(Ordering::Acquire).then_some(())
            });
        });
        let stopping = scope.spawn(|| {
            let stop_requested = Instant::now();
            docker.ok(&["stop", "-t", "3", "deaf"]);
            stop_requested.elapsed()
        });
        let waiting = scope.spawn(|| (docker.ok(&["wait", "short"]), start_times.short.elapsed()));
        until("the end of the start period", TIMEOUT, || {
            (inspect_field(bench, "young", HEALTH_STATUS_FIELD) == "unhealthy").then_some(())
        });
        assert_duration(start_times.failing.elapsed(), 3, "the start period of 4 s");
        assert_duration(stopping.join().unwrap(), 3, "the stop");
        let (code, waited) = waiting.join().unwrap();
        assert_eq!(code, "7");
        assert_duration(waited, 5, "the run of 6 s");
        check_periodic_timers(bench, start_times);
        assert!(docker.ok(&["ps", "-a"]).lines().count() >= 8);
        drop(stop_guard);
    });
}

/// Checks that clock jumps do not change the frequency of restarts and health checks.
fn check_periodic_timers(bench: &TestBench, start_times: &StartTimes) {
    // Check that the container did not restart too often: it runs for 0.3 s each time, and the restart
    // backoff doubles from 0.1 s. The last backoff may not have elapsed yet.
    let restarts: u32 = inspect_field(bench, "again", ".RestartCount").parse().unwrap();
    let elapsed = start_times.restarting.elapsed();
    let waits = 0.1 * (f64::from(restarts - 1).exp2() - 1.0);
    assert!(
        restarts >= 2 && 0.3 * f64::from(restarts) + waits < elapsed.as_secs_f64(),
        "{restarts} restarts in {elapsed:?}"
    );
    assert_eq!(inspect_field(bench, "grown", HEALTH_STATUS_FIELD), "starting");
    let probes = bench.docker.ok(&["exec", "probed", "sh", "-c", "wc -l < /probes"]);
    let probes: u128 = probes.trim().parse().unwrap();
    let max_probes = start_times.failing.elapsed().as_millis() / 500 + 4;
    assert!(
        probes >= 3 && probes <= max_probes,
        "{probes} probes, {max_probes} at most"
    );
}

#[test]
fn wall_clock_jumps_do_not_affect_timers() {
    if skip_on_reference("needs control of the engine's clock") {
        return;
    }
    let clocks = FakeClocks::new();
    let store = Store::start(&berth(), &clocks.scratch);
    let bench = clocks.start_test_bench(&["--store", &store.url(), "--ttl", "3"]);
    let docker = &bench.docker;
    run_detached(&bench, "web", &["-p", "127.0.0.1::80"], "sleep 1000");
    until("the key", TIMEOUT, || is_web_registered(&store).then_some(()));
    let format = ["events", "--format", "{{.Action}} {{.Actor.Attributes.name}}"];
    let events = spawn_streaming_client(&bench, &bench.scratch.join("events"), &format);
    let counting = "trap 'exit 5' TERM; i=0; while true; do i=$((i+1)); echo $i; sleep 0.05; done";
    run_detached(&bench, "ticker", &[], counting);
    let mut log = spawn_streaming_client(&bench, &bench.scratch.join("ticks"), &["logs", "-f", "ticker"]);
    let start_times = start_containers(&bench);
    check_timers_during_jumps(&clocks, &store, &bench, &start_times);
    docker.ok(&["stop", "ticker"]);
    assert!(log.wait(TIMEOUT).success());
    for (at, line) in log.output().lines().enumerate() {
        assert_eq!(line, (at + 1).to_string(), "a line is missing or duplicated");
    }
    assert!(log.output().lines().count() > 50);
    for expected in ["die deaf", "die short", "die ticker", "stop ticker"] {
        until(expected, TIMEOUT, || {
            events.output().lines().any(|line| line == expected).then_some(())
        });
    }
    drop(events);
    check_timestamps_follow_wall_clock(&clocks, &bench);
    docker.ok(&["rm", "-f", "again", "probed", "young", "grown", "ticker"]);
    assert_no_busy_loop(&clocks, &bench);
    assert!(is_web_registered(&store));
    docker.ok(&["rm", "-f", "web"]);
    bench.finish();
}

/// Checks that timestamps and the `--since` and `--until` filters follow the wall clock.
fn check_timestamps_follow_wall_clock(clocks: &FakeClocks, bench: &TestBench) {
    let docker = &bench.docker;
    let clock = || docker.ok(&["info", "--format", "{{.SystemTime}}"]);
    let right = clock();
    run_detached(
        bench,
        "both",
        &[],
        "echo before; while ! test -e /go; do sleep 0.1; done; echo after; sleep 1000",
    );
    until("the first line", TIMEOUT, || {
        (docker.ok(&["logs", "both"]) == "before").then_some(())
    });
    clocks.set_wall_clock_offset(400 * DAY);
    let ahead = clock();
    assert!(
        ahead[..4] > right[..4],
        "the engine's clock does not jump: {right}, {ahead}"
    );
    docker.ok(&["exec", "both", "touch", "/go"]);
    until("the second line", TIMEOUT, || {
        (docker.ok(&["logs", "both"]) == "before\nafter").then_some(())
    });
    assert_eq!(docker.ok(&["logs", "--since", &ahead, "both"]), "after");
    assert_eq!(docker.ok(&["logs", "--until", &ahead, "both"]), "before");
    docker.ok(&["run", "--name", "future", "app", "true"]);
    let year = &ahead[..4];
    assert!(
        inspect_field(bench, "future", STARTED_AT_FIELD).starts_with(year),
        "the keeper's clock does not jump"
    );
    let seen = docker.ok(&[
        "events",
        "--since",
        &ahead,
        "--until",
        &clock(),
        "--filter",
        "event=die",
        "--format",
        "{{.Actor.Attributes.name}}",
    ]);
    // Ignore events of the container `again`, which restarts constantly and may have exited in the queried time range.
    let seen: Vec<&str> = seen.lines().filter(|name| *name != "again").collect();
    assert_eq!(seen, ["future"]);
    let up = docker.ok(&["ps", "--filter", "name=both", "--format", "{{.Status}}"]);
    assert_eq!(up, "Up 13 months");
    clocks.set_wall_clock_offset(-400 * DAY);
    // The wall clock has jumped back, so the container's `FinishedAt` is earlier than its `StartedAt`.
    docker.ok(&["stop", "-t", "0", "both"]);
    assert!(inspect_field(bench, "both", FINISHED_AT_FIELD) < inspect_field(bench, "both", STARTED_AT_FIELD));
    let row = docker.ok(&["ps", "-a", "--filter", "name=both", "--format", "{{.Status}}"]);
    assert!(row.starts_with("Exited (137) "), "{row}");
    let row = docker.ok(&["ps", "--filter", "name=web", "--format", "{{.Status}}"]);
    assert!(row.starts_with("Up "), "{row}");
    docker.ok(&["rm", "both", "future"]);
    clocks.set_wall_clock_offset(0);
}

/// Checks that the engine and the keeper do not spin the CPU after a clock jump in either direction.
fn assert_no_busy_loop(clocks: &FakeClocks, bench: &TestBench) {
    let keeper = crate::kills::keeper_pid(bench, "web");
    let processes = [bench.engine.id(), keeper.as_raw().unsigned_abs()];
    for jump in [10 * HOUR, -3 * DAY] {
        clocks.set_wall_clock_offset(jump);
        let before = cpu_ticks(&processes);
        sleep_for(Duration::from_secs(1));
        let used = cpu_ticks(&processes) - before;
        assert!(used < 30, "{used} hundredths of a second after a jump of {jump} s");
    }
    clocks.set_wall_clock_offset(0);
}

#[test]
fn engine_restarts_correctly_with_different_clocks() {
    if skip_on_reference("needs control of the engine's clock") {
        return;
    }
    let clocks = FakeClocks::new();
    let store = Store::start(&berth(), &clocks.scratch);
    clocks.set_monotonic_offset(5_000_000);
    let mut bench = clocks.start_test_bench(&["--store", &store.url(), "--ttl", "3"]);
    let offsets = std::fs::read_to_string(format!("/proc/{}/timens_offsets", bench.engine.id())).unwrap();
    assert!(
        offsets.contains("5000000"),
        "the engine has no clock of its own: {offsets}"
    );
    run_detached(&bench, "web", &["-p", "127.0.0.1::80"], "sleep 1000");
    let started = start_failing_containers(&bench, 6);
    run_detached(&bench, "again", &["--restart", "always"], "sleep 0.2; exit 3");
    run_detached(&bench, "deaf", &[], IGNORE_SIGTERM_SCRIPT);
    run_detached(&bench, "ends", &[], "while ! test -e /go; do sleep 0.05; done; exit 6");
    let pid = inspect_field(&bench, "web", ".State.Pid");
    for (monotonic, wall) in [(0, 400 * DAY), (90_000_000, -400 * DAY), (1_000, 0)] {
        clocks.set_monotonic_offset(monotonic);
        bench.engine.kill();
        clocks.set_wall_clock_offset(wall);
        bench.engine.restart();
        assert_eq!(inspect_field(&bench, "web", ".State.Pid"), pid);
        until("the key", TIMEOUT, || is_web_registered(&store).then_some(()));
        assert_eq!(
            inspect_field(&bench, "grown", HEALTH_STATUS_FIELD),
            "starting",
            "{monotonic} {wall}"
        );
        if started.elapsed() < Duration::from_secs(5) {
            assert_eq!(
                inspect_field(&bench, "young", HEALTH_STATUS_FIELD),
                "starting",
                "{monotonic} {wall}"
            );
        }
    }
    until("the end of the start period", TIMEOUT, || {
        (inspect_field(&bench, "young", HEALTH_STATUS_FIELD) == "unhealthy").then_some(())
    });
    assert_duration(started.elapsed(), 5, "the start period of 6 s");
    let stop_requested = Instant::now();
    bench.docker.ok(&["stop", "-t", "2", "deaf"]);
    assert_duration(stop_requested.elapsed(), 2, "the stop");
    bench.docker.ok(&["exec", "-d", "ends", "touch", "/go"]);
    assert_eq!(bench.docker.ok(&["wait", "ends"]), "6");
    let restarts: u32 = inspect_field(&bench, "again", ".RestartCount").parse().unwrap();
    assert!(restarts < 40, "{restarts}");
    until("another restart", TIMEOUT, || {
        let now: u32 = inspect_field(&bench, "again", ".RestartCount").parse().unwrap();
        (now > restarts || inspect_field(&bench, "again", ".State.Status") == "running").then_some(())
    });
    let all = ["rm", "-f", "again", "web", "young", "grown", "deaf", "ends"];
    bench.docker.ok(&all);
    bench.finish();
}
