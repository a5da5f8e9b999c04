//! Benchmarks starting a no-op container: through the API against dockerd, and against the crun and runc commands.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::{
    Berth, Engine, Process, Scratch, reference_command, reference_version, request_unix, until, write_busybox_rootfs,
};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

use crate::containers_commands::Bundle;
use crate::containers_many::ProcessMatcher;
use crate::row::{self, MILLISECONDS};
use crate::stats::{median, print_table, resident_mebibytes};
use crate::{containers_flushes, containers_many, containers_throughput, stats};

/// The default number of measured rounds per benchmark case, after one warm-up round.
const DEFAULT_MEASURED_ROUNDS: usize = 50;

pub(crate) fn configured_rounds() -> usize {
    stats::configured_rounds(DEFAULT_MEASURED_ROUNDS)
}

/// The pause before each container start when measuring starts in isolation. Without it, the previous start's
/// kernel locks and warm caches would make the timing unrealistic.
pub(crate) const PAUSE_BETWEEN_STARTS: Duration = Duration::from_millis(150);

/// The container subnet, large enough for all rounds: an address is reusable only after the kernel has torn
/// down the exited container's network, which takes longer than the next burst of starts.
const SUBNET: &str = "10.212.0.0/16";

pub(crate) const JSON_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// A daemon under test, and the network mode of its containers.
pub(crate) struct Daemon {
    pub(crate) socket: PathBuf,
    pub(crate) name: &'static str,
    pub(crate) network: &'static str,
}

impl Daemon {
    pub(crate) fn is_docker(&self) -> bool {
        self.name.starts_with("docker")
    }

    fn request(&self, method: &str, target: &str, body: &[u8], expected_status: &[u16]) -> anyhow::Result<Value> {
        let response = request_unix(&self.socket, method, target, &JSON_HEADERS, body)?;
        ensure!(
            expected_status.contains(&response.status),
            "{} {method} {target}: {} {}",
            self.name,
            response.status,
            response.text()
        );
        Ok(serde_json::from_slice(&response.body).unwrap_or(Value::Null))
    }

    /// The duration of one container start, in milliseconds.
    pub(crate) fn time_container_start(&self) -> anyhow::Result<f64> {
        self.time_container_lifecycle().map(|times| times[1])
    }

    /// Creates, starts, waits for and removes a `true` container. Returns the milliseconds of each step and the total.
    fn time_container_lifecycle(&self) -> anyhow::Result<[f64; 5]> {
        let mut times = [0.0; 5];
        let round_start = Instant::now();
        let mut lap_start = round_start;
        let mut lap = |at: usize| {
            times[at] = lap_start.elapsed().as_secs_f64() * 1e3;
            lap_start = Instant::now();
        };
        let body = format!(
            "{{\"Image\":\"app\",\"Cmd\":[\"true\"],\"HostConfig\":{{\"NetworkMode\":\"{}\"}}}}",
            self.network
        );
        let created = self.request("POST", "/v1.41/containers/create", body.as_bytes(), &[201])?;
        let id = created["Id"].as_str().context("no id")?.to_owned();
        lap(0);
        self.request("POST", &format!("/v1.41/containers/{id}/start"), b"", &[204])?;
        lap(1);
        let code = self.request("POST", &format!("/v1.41/containers/{id}/wait"), b"", &[200])?;
        ensure!(code["StatusCode"] == 0, "{code}");
        lap(2);
        self.request("DELETE", &format!("/v1.41/containers/{id}"), b"", &[204])?;
        lap(3);
        times[4] = round_start.elapsed().as_secs_f64() * 1e3;
        Ok(times)
    }
}

/// Interleaves the daemons' rounds, so that drift in machine speed affects them equally.
pub(crate) fn measure_interleaved(daemons: &[Daemon], pause: Duration) -> anyhow::Result<Vec<[f64; 5]>> {
    let mut samples: Vec<Vec<[f64; 5]>> = daemons.iter().map(|_| Vec::new()).collect();
    for round in 0..=configured_rounds() {
        for (daemon, samples) in daemons.iter().zip(&mut samples) {
            std::thread::park_timeout(pause);
            let times = daemon.time_container_lifecycle()?;
            if round > 0 {
                samples.push(times);
            }
        }
    }
    Ok(samples
        .into_iter()
        .map(|all| std::array::from_fn(|at| median(all.iter().map(|times| times[at]).collect())))
        .collect())
}

/// Starts dockerd with a scratch root and socket, and imports the test image. Its bridge and firewall rules
/// live in a private network namespace that disappears with it.
fn start_dockerd_in_netns(scratch: &Scratch, rootfs: &Path) -> anyhow::Result<(Process, PathBuf)> {
    let start = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let up = Command::new("ip").args(["link", "set", "lo", "up"]).status()?;
        ensure!(up.success(), "the loopback interface does not come up");
        start_dockerd(scratch, rootfs)
    };
    // Only the spawned thread and its child processes enter the new network namespace.
    std::thread::scope(|scope| scope.spawn(start).join().expect("it does not panic"))
}

fn start_dockerd(scratch: &Scratch, rootfs: &Path) -> anyhow::Result<(Process, PathBuf)> {
    let socket = scratch.join("docker.sock");
    let mut command = reference_command("dockerd");
    command
        .arg(format!("--data-root={}", scratch.join("docker").display()))
        .arg(format!("--exec-root={}", scratch.join("docker-run").display()))
        .arg(format!("--pidfile={}", scratch.join("docker.pid").display()))
        .arg(format!("--host=unix://{}", socket.display()))
        .args(["--userland-proxy=false", "--log-level=error"]);
    let mut process = Process::start(&mut command, &scratch.join("dockerd.log"));
    until("dockerd to respond", Duration::from_secs(60), || {
        assert!(process.exit_status().is_none(), "dockerd exited:\n{}", process.output());
        request_unix(&socket, "GET", "/_ping", &[], b"")
            .ok()
            .filter(|response| response.status == 200)
    });
    import_app_image(&socket, rootfs)?;
    Ok((process, socket))
}

/// Imports a root file system archive as the image `app`.
pub(crate) fn import_app_image(socket: &Path, rootfs: &Path) -> anyhow::Result<()> {
    let archive = std::fs::read(rootfs)?;
    let tar = [("Content-Type", "application/x-tar")];
    let response = request_unix(
        socket,
        "POST",
        "/v1.41/images/create?fromSrc=-&repo=app&tag=latest",
        &tar,
        &archive,
    )?;
    ensure!(response.status == 200, "import: {}", response.text());
    Ok(())
}

/// Which benchmarks to run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BenchSelection {
    All,
    /// Runs only the log and published-port throughput benchmarks.
    Throughput,
    /// Prints only the rows of the performance page.
    Release,
}

pub(crate) fn run(part: BenchSelection) -> anyhow::Result<()> {
    println!(
        "\n# containers: create, start, wait and remove of `true` from a busybox image, medians of {}, beside docker {}",
        configured_rounds(),
        reference_version("dockerd")
    );
    let scratch = Scratch::new();
    let rootfs = write_busybox_rootfs(scratch.path());
    let berth = Berth::new(crate::berth_program()?);
    let mut engine = Engine::start_with_subnet(&berth, &scratch, SUBNET, &[]);
    import_app_image(&engine.socket(), &rootfs)?;
    let (mut docker, docker_socket) = start_dockerd_in_netns(&scratch, &rootfs)?;
    let daemon = |socket: &Path, name, network| Daemon {
        socket: socket.to_path_buf(),
        name,
        network,
    };
    let daemons = [
        daemon(&engine.socket(), "Berth, no network", "none"),
        daemon(&docker_socket, "docker, no network", "none"),
        daemon(&engine.socket(), "Berth, bridge", "bridge"),
        daemon(&docker_socket, "docker, bridge", "bridge"),
    ];
    let processes = [engine.id(), docker.id()];
    let measured = match part {
        BenchSelection::All => run_container_benchmarks(&daemons, processes, &scratch, &rootfs),
        BenchSelection::Release => report_lifecycles(&daemons, &scratch, &rootfs),
        BenchSelection::Throughput => measure_throughput(&daemons, processes[1]),
    };
    docker.stop();
    engine.teardown();
    measured
}

/// Prints the rows of the performance page.
pub(crate) fn report() -> anyhow::Result<()> {
    run(BenchSelection::Release)
}

/// The pauses keep one side's asynchronous cleanup out of the other's time.
fn report_lifecycles(daemons: &[Daemon; 4], scratch: &Scratch, rootfs: &Path) -> anyhow::Result<()> {
    let bundle = Bundle::new(scratch, rootfs, &daemons[1])?;
    let isolated = measure_interleaved(&daemons[..1], PAUSE_BETWEEN_STARTS)?[0][4];
    row::compare(
        "run and remove a container on a bridge",
        "Docker",
        MILLISECONDS,
        |side| {
            std::thread::park_timeout(PAUSE_BETWEEN_STARTS);
            Ok(daemons[2 + side].time_container_lifecycle()?[4])
        },
    )?;
    for (command, time) in bundle.time_oci_runtimes(PAUSE_BETWEEN_STARTS)? {
        let peer = command.split(' ').next().unwrap_or_default();
        row::print_pair("the same without a network", peer, MILLISECONDS, [isolated, time])?;
    }
    Ok(())
}

fn run_container_benchmarks(
    daemons: &[Daemon; 4],
    processes: [u32; 2],
    scratch: &Scratch,
    rootfs: &Path,
) -> anyhow::Result<()> {
    let both = || processes.map(resident_mebibytes);
    let idle = both();
    let bundle = Bundle::new(scratch, rootfs, &daemons[1])?;
    for (title, pause) in [
        ("back to back, ms", Duration::ZERO),
        ("with a pause before each, ms", PAUSE_BETWEEN_STARTS),
    ] {
        let medians = measure_interleaved(daemons, pause)?;
        print_timings(title, daemons, &medians, &bundle.time_oci_runtimes(pause)?);
    }
    report_memory(&[("idle, with one image", idle), ("after the benchmark", both())]);
    containers_flushes::run([&daemons[0], &daemons[1]], scratch.path())?;
    let matcher = |name: &str, process: u32| ProcessMatcher {
        path: scratch.join(name),
        process,
    };
    let matchers = [matcher("engine", processes[0]), matcher("docker", processes[1])];
    containers_many::run(daemons, &matchers)?;
    measure_throughput(daemons, processes[1])
}

fn measure_throughput(daemons: &[Daemon; 4], docker_process: u32) -> anyhow::Result<()> {
    let [berth, docker, bridged, docker_bridged] = daemons;
    containers_throughput::run([berth, docker], [bridged, docker_bridged], docker_process)
}

/// Prints the timings of the daemons and of the crun and runc commands.
fn print_timings(title: &str, daemons: &[Daemon], medians: &[[f64; 5]], commands: &[(String, f64)]) {
    let docker = |at: usize| medians.get(at).map_or(f64::NAN, |times| times[4]);
    let (plain, bridged) = (docker(1), docker(3));
    let ratios = |total: f64| [total / plain, total / bridged].map(|ratio| format!("{ratio:.3}"));
    let mut rows: Vec<Vec<String>> = daemons
        .iter()
        .zip(medians)
        .map(|(daemon, times)| {
            let mut row = vec![daemon.name.to_owned()];
            row.extend(times.iter().map(|time| format!("{time:.1}")));
            row.extend(ratios(times[4]));
            row
        })
        .collect();
    for (name, total) in commands {
        let mut row = vec![name.clone()];
        row.extend(std::iter::repeat_n("-".to_owned(), 4));
        row.push(format!("{total:.1}"));
        row.extend(ratios(*total));
        rows.push(row);
    }
    let header = [
        title,
        "create",
        "start",
        "wait",
        "remove",
        "all",
        "ratio to Docker without a network",
        "ratio to Docker with a bridge",
    ];
    print_table(&header, &rows);
}

fn report_memory(memory: &[(&str, [f64; 2])]) {
    let rows: Vec<Vec<String>> = memory
        .iter()
        .map(|(when, [ours, theirs])| {
            let ratio = format!("{:.2}", ours / theirs);
            vec![(*when).to_owned(), format!("{ours:.1}"), format!("{theirs:.1}"), ratio]
        })
        .collect();
    let header = [
        "resident memory",
        "Berth MiB",
        "dockerd MiB (without containerd)",
        "ratio",
    ];
    print_table(&header, &rows);
}
