//! Benchmarks with many containers: concurrent starts, memory per container, and exec.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_harness::request_unix_within;
use serde_json::Value;

use crate::containers::{Daemon, JSON_HEADERS, configured_rounds};
use crate::stats::{median, print_table};

/// Containers started concurrently in one burst.
const BURST_SIZE: usize = 100;
/// Number of bursts of concurrent container starts measured for Berth. Docker gets only one, because it needs
/// seconds per burst.
const BURST_ROUNDS: usize = 5;
/// The number of containers running during the memory measurement.
const IDLE_CONTAINERS: usize = 50;
/// How many times to poll for an exec process's exit status after its output has closed.
const MAX_EXIT_POLLS: u32 = 10_000;
/// The timeout for one request during a burst.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

impl Daemon {
    /// Like [`Daemon::request`], with a longer timeout.
    pub(crate) fn request_with_long_timeout(
        &self,
        method: &str,
        target: &str,
        body: &str,
        expected_status: u16,
    ) -> anyhow::Result<Value> {
        let response = request_unix_within(
            &self.socket,
            method,
            target,
            &JSON_HEADERS,
            body.as_bytes(),
            REQUEST_TIMEOUT,
        )?;
        ensure!(
            response.status == expected_status,
            "{} {method} {target}: {} {}",
            self.name,
            response.status,
            response.text()
        );
        Ok(serde_json::from_slice(&response.body).unwrap_or(Value::Null))
    }

    /// Creates and starts a container, and returns its id.
    pub(crate) fn start_container(&self, command: &[&str], extra_host_config: &str) -> anyhow::Result<String> {
        let command = serde_json::to_string(command)?;
        let body = format!(
            r#"{{"Image":"app","Cmd":{command},"ExposedPorts":{{"80/tcp":{{}}}},
            "HostConfig":{{"NetworkMode":"{}"{extra_host_config}}}}}"#,
            self.network
        );
        let created = self.request_with_long_timeout("POST", "/v1.41/containers/create", &body, 201)?;
        let id = created["Id"].as_str().context("no id")?.to_owned();
        self.request_with_long_timeout("POST", &format!("/v1.41/containers/{id}/start"), "", 204)?;
        Ok(id)
    }

    pub(crate) fn remove_container(&self, id: &str) -> anyhow::Result<()> {
        self.request_with_long_timeout("DELETE", &format!("/v1.41/containers/{id}?force=1"), "", 204)
            .map(drop)
    }

    /// Milliseconds from the first request until all [`BURST_SIZE`] containers have exited.
    fn time_burst(&self) -> anyhow::Result<f64> {
        let job = || -> anyhow::Result<String> {
            let id = self.start_container(&["true"], "")?;
            self.request_with_long_timeout("POST", &format!("/v1.41/containers/{id}/wait"), "", 200)?;
            Ok(id)
        };
        let started = Instant::now();
        let ids = std::thread::scope(|scope| {
            let all: Vec<_> = (0..BURST_SIZE).map(|_| scope.spawn(job)).collect();
            all.into_iter()
                .map(|job| job.join().expect("a client does not panic"))
                .collect::<anyhow::Result<Vec<_>>>()
        })?;
        let time = started.elapsed();
        ids.iter().try_for_each(|id| self.remove_container(id))?;
        Ok(time.as_secs_f64() * 1e3)
    }

    /// Milliseconds to exec `true` in a container: create, start, and wait for the exit.
    fn time_exec(&self, id: &str) -> anyhow::Result<f64> {
        let started = Instant::now();
        let body = r#"{"Cmd":["true"],"AttachStdout":true}"#;
        let created = self.request_with_long_timeout("POST", &format!("/v1.41/containers/{id}/exec"), body, 201)?;
        let exec = created["Id"].as_str().context("no id")?.to_owned();
        // This request returns when the exec process exits, but Docker may record the exit slightly later, so
        // poll for it afterwards.
        self.request_with_long_timeout("POST", &format!("/v1.41/exec/{exec}/start"), "{}", 200)?;
        for _ in 0..MAX_EXIT_POLLS {
            let inspected = self.request_with_long_timeout("GET", &format!("/v1.41/exec/{exec}/json"), "", 200)?;
            if inspected["Running"] == false {
                ensure!(inspected["ExitCode"] == 0, "{inspected}");
                return Ok(started.elapsed().as_secs_f64() * 1e3);
            }
        }
        bail!("{}: the exec process did not exit", self.name)
    }
}

/// The total proportional set size (PSS) of the processes, in KiB.
fn total_pss_kib(processes: &[u32]) -> f64 {
    let pss_of = |process: &u32| -> Option<f64> {
        let text = std::fs::read_to_string(format!("/proc/{process}/smaps_rollup")).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        line.trim().trim_end_matches(" kB").trim().parse().ok()
    };
    processes.iter().filter_map(pss_of).sum()
}

/// PIDs of a daemon, its keeper, and any process with the daemon's directory in its command line.
fn find_daemon_pids(directory: &str, daemon: u32) -> Vec<u32> {
    let mut pids = Vec::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(process) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let cmdline = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let cmdline = String::from_utf8_lossy(&cmdline).into_owned();
        let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t"));
        let keeper = cmdline.starts_with("berth-keeper") && parent == Some(&daemon.to_string());
        if process == daemon || keeper || (cmdline.contains(directory) && process != std::process::id()) {
            pids.push(process);
        }
    }
    pids
}

/// The memory overhead per running container in KiB, excluding the container's own process.
fn memory_per_container(daemon: &Daemon, directory: &Path, process: u32) -> anyhow::Result<f64> {
    let directory = directory.to_string_lossy();
    let before = total_pss_kib(&find_daemon_pids(&directory, process));
    let start = |_| daemon.start_container(&["sleep", "1000"], "");
    let ids = (0..IDLE_CONTAINERS).map(start).collect::<anyhow::Result<Vec<_>>>()?;
    let after = total_pss_kib(&find_daemon_pids(&directory, process));
    ids.iter().try_for_each(|id| daemon.remove_container(id))?;
    #[allow(clippy::cast_precision_loss, reason = "a small number")]
    Ok((after - before) / IDLE_CONTAINERS as f64)
}

/// Identifies a daemon's processes: a path in their arguments, and the daemon's pid.
pub(crate) struct ProcessMatcher {
    pub(crate) path: PathBuf,
    pub(crate) process: u32,
}

/// Measures each daemon and prints a table. The order is Berth, Docker, then both again with a network.
pub(crate) fn run(daemons: &[Daemon], matchers: &[ProcessMatcher]) -> anyhow::Result<()> {
    // Measure memory first, because the bursts of container starts below inflate a daemon's memory use.
    let mut overhead = Vec::new();
    for (daemon, matcher) in daemons.iter().zip(matchers) {
        overhead.push(memory_per_container(daemon, &matcher.path, matcher.process)?);
    }
    let mut rows = Vec::new();
    let overhead = overhead.into_iter().map(Some).chain(std::iter::repeat(None));
    for (daemon, overhead) in daemons.iter().zip(overhead) {
        let bursts = if daemon.is_docker() { 1 } else { BURST_ROUNDS };
        let burst = (0..bursts)
            .map(|_| daemon.time_burst())
            .collect::<anyhow::Result<Vec<_>>>()?;
        let exec_target = daemon.start_container(&["sleep", "1000"], "")?;
        let execs = (0..=configured_rounds())
            .map(|_| daemon.time_exec(&exec_target))
            .collect::<anyhow::Result<Vec<_>>>()?;
        daemon.remove_container(&exec_target)?;
        rows.push((daemon.name, [Some(median(burst)), Some(median(execs)), overhead]));
    }
    let docker = rows.get(1).map_or([None; 3], |(_, results)| *results);
    let rows: Vec<Vec<String>> = rows
        .into_iter()
        .map(|(name, results)| {
            let cells = results.iter().zip(docker).flat_map(|(ours, theirs)| {
                let text = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.3}"));
                let plain = ours.map_or("-".to_owned(), |ours| format!("{ours:.1}"));
                [plain, text(ours.zip(theirs).map(|(ours, theirs)| ours / theirs))]
            });
            std::iter::once(name.to_owned()).chain(cells).collect()
        })
        .collect();
    let burst = format!("{BURST_SIZE} concurrent containers, ms until all exit");
    let memory = format!("overhead per container with {IDLE_CONTAINERS} running, KiB");
    print_table(
        &[
            "many",
            &burst,
            "ratio to Docker",
            "exec of `true`, ms",
            "ratio to Docker",
            &memory,
            "ratio to Docker",
        ],
        &rows,
    );
    Ok(())
}
