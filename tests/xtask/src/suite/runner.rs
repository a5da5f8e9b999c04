//! Starts tests as the schedule allows, and collects their results. Nothing is retried.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::errno::Errno;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, kill};
use nix::sys::time::TimeValLike as _;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::catalog::Test;
use super::load::CpuLoadAverage;
use super::report::{TestOutcome, TestResult, TestRunReport};
use super::sandbox;
use super::schedule::{self, SchedulingGroup, TestQueue};

/// A test that runs longer than this is considered hung and is killed.
const TIMEOUT: Duration = Duration::from_secs(10 * 60);
const FULL_RUN_TIMEOUT: Duration = Duration::from_secs(150 * 60);
/// How long leftover processes may take to exit after the last test.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Test-only environment variables that save time. Without them a new store zero-fills a 32 MiB log
/// segment, a new engine a 4 MiB journal, each password hash takes 60 ms, and each move of a container 5 s.
const TEST_ONLY_ENV_VARS: [(&str, &str); 4] = [
    ("BERTH_TEST_MOVE_MONITOR_MS", "300"),
    ("BERTH_TEST_SEGMENT_BYTES", "1048576"),
    ("BERTH_TEST_JOURNAL_BYTES", "262144"),
    ("BERTH_TEST_BCRYPT_COST", "4"),
];
/// A small stand-in for the berth binary in the built-in container image. It saves time, because each engine
/// copies and hashes that binary when it lists images.
const STAND_IN_BINARY: &str = "/bin/busybox";
/// A file that exists if Python's standard library still includes `distutils`; later versions only have the
/// copy in setuptools.
const STDLIB_DISTUTILS_FILE: &str = "/usr/lib/python3.11/distutils/spawn.py";
/// The nice value of heavy tests: a third of the normal CPU share. With less, they could time out on a busy machine.
const HEAVY_NICENESS: i32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Paths shared by all tests of one run.
#[derive(Debug)]
pub(super) struct RunContext {
    pub(super) logs: PathBuf,
    /// A directory for results that are cached for the whole run.
    pub(super) cache: PathBuf,
    /// The `PATH` environment variable for test processes.
    pub(super) path: std::ffi::OsString,
    /// Puts the binary of `BERTH_PACKAGES` in the place of the test build.
    pub(super) packaged_binary: Option<sandbox::BindMount>,
}

#[derive(Debug)]
struct RunningTest {
    name: String,
    group: SchedulingGroup,
    log: PathBuf,
    started: Instant,
}

/// Runs the test suites' `setup` steps, which fetch and build prerequisites. Unlike tests, they have network access.
pub(super) fn run_setup_steps(steps: &[Test]) -> anyhow::Result<()> {
    for step in steps {
        let (name, started) = (step.full_name(), Instant::now());
        let output = step.command().output()?;
        ensure!(
            output.status.success(),
            "{name} failed:\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
        println!("== {name}: {} s", started.elapsed().as_secs());
    }
    Ok(())
}

/// Runs all tests; returns the processes that they left behind, which are killed.
pub(super) fn run(tests: Vec<Test>, shared: &RunContext, report: &mut TestRunReport) -> anyhow::Result<Vec<String>> {
    // Become a subreaper, so that orphaned processes are reparented to the runner.
    nix::sys::prctl::set_child_subreaper(true)?;
    let timeout = if crate::is_full_run() {
        FULL_RUN_TIMEOUT
    } else {
        TIMEOUT
    };
    let mut queue = TestQueue::new(tests, thread::available_parallelism()?.get(), crate::is_full_run());
    let mut load = CpuLoadAverage::new();
    let mut running: BTreeMap<Pid, RunningTest> = BTreeMap::new();
    while !(queue.is_empty() && running.is_empty()) {
        let ages: Vec<(SchedulingGroup, Duration)> = running
            .values()
            .map(|test| (test.group, test.started.elapsed()))
            .collect();
        if let Some((test, group)) = queue.next(&ages, load.sample()?) {
            let (pid, test) = spawn_test(&test, group, shared)?;
            running.insert(pid, test);
            continue;
        }
        let Some((pid, succeeded, cpu)) = reap_exited_child()? else {
            for (pid, test) in running.iter().filter(|(_, test)| test.started.elapsed() > timeout) {
                println!("== {} timed out, killing it", test.name);
                kill(*pid, Signal::SIGKILL)?;
            }
            thread::sleep(POLL_INTERVAL);
            continue;
        };
        if let Some(test) = running.remove(&pid) {
            let output = String::from_utf8_lossy(&fs::read(&test.log)?).into_owned();
            report.add(TestResult {
                name: test.name,
                outcome: TestOutcome::from_output(succeeded, output),
                time: test.started.elapsed(),
                cpu,
            });
        }
    }
    kill_orphans()
}

fn spawn_test(test: &Test, group: SchedulingGroup, shared: &RunContext) -> anyhow::Result<(Pid, RunningTest)> {
    let name = test.full_name();
    let log = shared
        .logs
        .join(format!("{}.log", name.replace("::", ".").replace('/', ".")));
    let output = File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = test.command();
    command.env("BERTH_TEST_CACHE", &shared.cache).env("PATH", &shared.path);
    if !schedule::is_in_section("built-in image", test) && !crate::is_full_run() {
        command.env("BERTH_TEST_BUILTIN_PROGRAM", STAND_IN_BINARY);
    }
    if !schedule::is_in_section("defaults", test) && !crate::is_full_run() {
        command.envs(TEST_ONLY_ENV_VARS).env("TMPDIR", sandbox::TMPFS_DIR);
        // Tune the Go runtime: by default, short-lived Go programs spend a seventh of their time on garbage
        // collection and idle threads.
        command.envs([("GOGC", "400"), ("GOMAXPROCS", "1")]);
        // Use Python's own `distutils`; otherwise docker-compose spends a third of its startup time importing
        // setuptools.
        if Path::new(STDLIB_DISTUTILS_FILE).exists() {
            command.env("SETUPTOOLS_USE_DISTUTILS", "stdlib");
        }
    }
    command.stdout(output.try_clone()?).stderr(output);
    let child = if schedule::is_in_section("pure", test) {
        command.env_remove("TMPDIR").spawn().map_err(Into::into)
    } else {
        let needs_test_build = schedule::is_in_section("test build", test);
        sandbox::spawn_isolated(
            &mut command,
            shared.packaged_binary.as_ref().filter(|_| !needs_test_build),
        )
    };
    let child = child.with_context(|| format!("cannot start {name}"))?;
    if group == SchedulingGroup::Heavy {
        // Lower a heavy test's priority, so that it uses the CPU time that other tests leave idle.
        rustix::process::setpriority_process(Some(rustix::process::Pid::from_child(&child)), HEAVY_NICENESS)?;
    }
    let running = RunningTest {
        name,
        group,
        log,
        started: Instant::now(),
    };
    Ok((Pid::from_raw(child.id().cast_signed()), running))
}

/// Reaps one exited child. Returns its PID, whether it succeeded, and its CPU time including waited-for descendants.
fn reap_exited_child() -> anyhow::Result<Option<(Pid, bool, Duration)>> {
    let cpu = || -> anyhow::Result<Duration> {
        let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let micros = (usage.user_time() + usage.system_time()).num_microseconds();
        Ok(Duration::from_micros(micros.cast_unsigned()))
    };
    let before = cpu()?;
    let status = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        Err(Errno::ECHILD) => return Ok(None),
        status => status?,
    };
    let Some(pid) = status.pid() else { return Ok(None) };
    Ok(Some((pid, status == WaitStatus::Exited(pid, 0), cpu()? - before)))
}

/// Waits for the remaining descendants to exit. Kills and returns those that do not.
fn kill_orphans() -> anyhow::Result<Vec<String>> {
    let started = Instant::now();
    let mut killed = BTreeMap::new();
    while started.elapsed() < 2 * EXIT_TIMEOUT {
        while reap_exited_child()?.is_some() {}
        let children = child_pids()?;
        if children.is_empty() {
            break;
        }
        for pid in children.into_iter().filter(|_| started.elapsed() > EXIT_TIMEOUT) {
            let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            killed
                .entry(pid)
                .or_insert(format!("process {}", command.replace('\0', " ")));
            kill(pid, Signal::SIGKILL)?;
        }
        thread::sleep(10 * POLL_INTERVAL);
    }
    Ok(killed.into_values().collect())
}

fn child_pids() -> anyhow::Result<Vec<Pid>> {
    let parent = format!("PPid:\t{}", std::process::id());
    let child = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        status.lines().any(|line| line == parent).then_some(pid)
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(child).collect())
}
