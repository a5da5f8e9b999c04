//! Many concurrent containers, and containers that exhaust their resources: other containers are unaffected
//! and nothing leaks.
#![allow(clippy::print_stdout, reason = "diagnostics belong in the test log")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{request, run, short_or_full, until};

use crate::TestBench;
use crate::kills::RawApiClient;

/// Number of concurrent containers, unless `BERTH_STRESS_CONTAINERS` is set.
const CONTAINER_COUNT: usize = 40;
const FULL_RUN_CONTAINER_COUNT: usize = 200;

/// Timeout for all containers to reach a state.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum length of a network interface name.
const MAX_INTERFACE_NAME_LEN: usize = 15;

/// Number of files in the large test layer, 100 per directory.
fn large_layer_file_count() -> usize {
    short_or_full(1_000, 10_000)
}

fn container_count() -> usize {
    let text = std::env::var("BERTH_STRESS_CONTAINERS");
    text.map_or(short_or_full(CONTAINER_COUNT, FULL_RUN_CONTAINER_COUNT), |text| {
        text.parse().expect("BERTH_STRESS_CONTAINERS is a number")
    })
}

/// Snapshot of an engine's host resources, compared before and after a test to detect leaks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HostResources {
    /// Mounts, cgroups and interfaces named after the engine.
    named_resources: BTreeSet<String>,
    /// Interfaces attached to the engine's bridges.
    pub(crate) bridge_ports: BTreeSet<String>,
    /// The engine's nftables table with all its elements.
    table: String,
    /// Open file descriptors of the engine's processes, counted by kind: pipes, namespaces and anonymous inodes.
    open_fds: BTreeMap<String, usize>,
}

impl HostResources {
    pub(crate) fn capture(bench: &TestBench) -> Self {
        let named_resources = bench.engine.leftovers().0;
        let mut open_fds = BTreeMap::new();
        for process in process_and_children(bench.engine.id()) {
            for entry in std::fs::read_dir(format!("/proc/{process}/fd"))
                .into_iter()
                .flatten()
                .flatten()
            {
                let target = std::fs::read_link(entry.path()).unwrap_or_default();
                let target = target.to_string_lossy();
                let kind = target.split([':', ' ']).next().unwrap_or_default();
                // Ignore files and sockets: the engine's database files and connections vary over time.
                if ["pipe", "net", "mnt", "pid", "anon_inode"].contains(&kind) {
                    *open_fds.entry(kind.to_owned()).or_insert(0) += 1;
                }
            }
        }
        let bridge = bench.scratch.name();
        let listed = run(Command::new("nft").args(["list", "table", "inet", &bridge]), TIMEOUT);
        Self {
            named_resources,
            bridge_ports: bridge_ports(bench),
            table: listed.ok().to_owned(),
            open_fds,
        }
    }

    /// Drops the file descriptor counts, for comparisons across an engine restart.
    pub(crate) fn without_descriptors(mut self) -> Self {
        self.open_fds.clear();
        self
    }
}

/// The interfaces on the bridges of this engine's networks.
fn bridge_ports(bench: &TestBench) -> BTreeSet<String> {
    let format = "{{.Name}} {{.Id}}";
    let listed = bench
        .docker
        .ok(&["network", "ls", "-q", "--no-trunc", "--filter", "driver=bridge"]);
    let ids: Vec<&str> = listed.lines().collect();
    let networks = bench
        .docker
        .ok(&[&["network", "inspect", "--format", format], &ids[..]].concat());
    let mut found = BTreeSet::new();
    for network in networks.lines() {
        let (name, id) = network.split_once(' ').unwrap();
        let mut bridge = bench.scratch.name();
        if name != "bridge" {
            // A user-defined network's bridge is named after the default bridge plus the network ID,
            // truncated to the interface name limit.
            bridge += &id[..MAX_INTERFACE_NAME_LEN - bridge.len()];
        }
        let path = Path::new("/sys/class/net").join(bridge).join("brif");
        let ports = std::fs::read_dir(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        let ports = ports.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
        // Skip the veth interface of the engine's DNS resolver, which stays attached as long as the bridge exists.
        found.extend(ports.filter(|port| !port.starts_with("vethdns")));
    }
    found
}

/// Returns the engine's PID and those of its children, such as the keeper.
fn process_and_children(process: u32) -> Vec<u32> {
    let mut found = vec![process];
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let status = std::fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t"));
        if parent == Some(&process.to_string()) {
            found.extend(entry.file_name().to_string_lossy().parse::<u32>());
        }
    }
    found
}

/// Runs `action` for all names concurrently and returns the time until the last one finishes.
fn run_concurrently(names: &[String], action: impl Fn(&str) + Sync) -> Duration {
    let started = Instant::now();
    let barrier = std::sync::Barrier::new(names.len());
    std::thread::scope(|scope| {
        for name in names {
            let (action, barrier) = (&action, &barrier);
            scope.spawn(move || {
                barrier.wait();
                action(name);
            });
        }
    });
    started.elapsed()
}

/// Returns each container's published host port and IP address.
fn container_endpoints(api: &RawApiClient, names: &[String]) -> Vec<(u16, String)> {
    let endpoint = |name: &String| {
        let found = api
            .expect_status("GET", &format!("/containers/{name}/json"), "", 200)
            .json();
        let network = &found["NetworkSettings"];
        let port = network["Ports"]["80/tcp"][0]["HostPort"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let address = network["Networks"].as_object().unwrap().values().next().unwrap();
        (port, address["IPAddress"].as_str().unwrap().to_owned())
    };
    names.iter().map(endpoint).collect()
}

/// Returns the namespace IDs of these containers.
fn container_namespace_ids(api: &RawApiClient, names: &[String]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for name in names {
        let document = api
            .expect_status("GET", &format!("/containers/{name}/json"), "", 200)
            .json();
        let pid = document["State"]["Pid"].as_u64().unwrap();
        for kind in ["net", "mnt", "pid", "uts", "ipc"] {
            let path = std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
            found.insert(path.to_string_lossy().into_owned());
        }
    }
    found
}

/// Returns the `namespace_ids` that still contain a process started no later than `cutoff` (seconds since
/// boot). Newer processes are ignored, because namespace inode numbers are reused.
fn namespaces_in_use(namespace_ids: &BTreeSet<String>, cutoff: f64) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        if !process_start_time(&entry.path()).is_some_and(|started| started <= cutoff) {
            continue;
        }
        for kind in ["net", "mnt", "pid", "uts", "ipc"] {
            let path = std::fs::read_link(entry.path().join("ns").join(kind)).unwrap_or_default();
            let path = path.to_string_lossy().into_owned();
            if namespace_ids.contains(&path) {
                found.insert(path);
            }
        }
    }
    found
}

/// A process's start time, in seconds since boot.
fn process_start_time(process: &Path) -> Option<f64> {
    let stat = std::fs::read_to_string(process.join("stat")).ok()?;
    let ticks: f64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    Some(ticks / 100.0)
}

fn uptime() -> f64 {
    let text = std::fs::read_to_string("/proc/uptime").unwrap();
    text.split_whitespace().next().unwrap().parse().unwrap()
}

/// Creates the containers, half on the default network and half on a user-defined one.
fn create_containers(api: &RawApiClient, names: &[String]) -> Duration {
    run_concurrently(names, |name| {
        let even = name.ends_with(['0', '2', '4', '6', '8']);
        let network = if even { "bridge" } else { "many" };
        let config = format!(
            r#"{{"Image":"app","Cmd":["httpd","-f","-p","80","-h","/www"],"ExposedPorts":{{"80/tcp":{{}}}},
            "HostConfig":{{"NetworkMode":"{network}",
            "PortBindings":{{"80/tcp":[{{"HostIp":"127.0.0.1","HostPort":"0"}}]}}}}}}"#
        );
        api.expect_status("POST", &format!("/containers/create?name={name}"), &config, 201);
    })
}

/// Asserts that each container has a unique IP address and serves HTTP on its published port.
fn assert_all_serving(api: &RawApiClient, names: &[String]) {
    let endpoints = container_endpoints(api, names);
    let distinct: BTreeSet<_> = endpoints.iter().map(|(_, address)| address).collect();
    assert_eq!(
        distinct.len(),
        names.len(),
        "each has an address of its own: {endpoints:?}"
    );
    for (port, address) in &endpoints {
        let response = until("a response from a container", TIMEOUT, || {
            request(([127, 0, 0, 1], *port).into(), "GET", "/index.html", &[], b"").ok()
        });
        assert_eq!(response.text(), "hello from the container\n", "{address}");
    }
}

/// Waits until the host's resources match `before`, and fails on timeout.
pub(crate) fn wait_for_baseline(before: &HostResources, capture: impl Fn() -> HostResources) {
    let mut after = capture();
    let deadline = Instant::now() + TIMEOUT;
    // Poll, because the kernel tears down network namespaces asynchronously.
    until("the host to return to its baseline", 2 * TIMEOUT, || {
        after = capture();
        (after == *before || Instant::now() > deadline).then_some(())
    });
    assert_eq!(after, *before);
}

#[test]
fn many_concurrent_containers_leak_nothing() {
    if crate::skip_on_reference("resources held by the Berth process") {
        return;
    }
    let bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    bench.docker.ok(&["network", "create", "many"]);
    // Run one container before recording the baseline for leak checks: the first one starts the keeper
    // and allocates database pages.
    bench.docker.ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let before = until("the first container to be gone", TIMEOUT, || {
        let host = HostResources::capture(&bench);
        host.bridge_ports.is_empty().then_some(host)
    });
    let count = container_count();
    let names: Vec<String> = (0..count).map(|number| format!("box{number}")).collect();
    let created = create_containers(&api, &names);
    let started = run_concurrently(&names, |name| {
        drop(api.expect_status("POST", &format!("/containers/{name}/start"), "", 204))
    });
    assert_all_serving(&api, &names);
    let during = HostResources::capture(&bench);
    assert_eq!(during.bridge_ports.len(), count, "each has an interface on a bridge");
    let groups = |host: &HostResources| {
        host.named_resources
            .iter()
            .filter(|line| line.starts_with("cgroup"))
            .count()
    };
    assert!(groups(&during) >= groups(&before) + count, "each has a cgroup");
    let elements = |host: &HostResources| host.table.matches("127.0.0.1").count();
    assert!(
        elements(&during) >= elements(&before) + count,
        "each has a port published"
    );
    let namespace_ids = container_namespace_ids(&api, &names);
    assert_eq!(namespace_ids.len(), count * 5, "each has namespaces of its own");
    let listed = api.expect_status("GET", "/containers/json", "", 200).json();
    assert_eq!(listed.as_array().unwrap().len(), count);
    let last = uptime();
    assert_eq!(namespaces_in_use(&namespace_ids, last), namespace_ids);
    let removed = run_concurrently(&names, |name| {
        api.expect_status("DELETE", &format!("/containers/{name}?force=1"), "", 204);
    });
    println!(
        "{count} containers: {} interfaces, {} groups, {} elements, {} namespaces",
        during.bridge_ports.len(),
        groups(&during),
        elements(&during),
        namespace_ids.len()
    );
    println!("{count} containers: created in {created:?}, started in {started:?}, removed in {removed:?}");
    wait_for_baseline(&before, || HostResources::capture(&bench));
    assert_eq!(
        namespaces_in_use(&namespace_ids, last),
        BTreeSet::new(),
        "namespaces are left"
    );
    bench.docker.ok(&["network", "rm", "many"]);
    bench.finish();
}

#[test]
fn a_fork_bomb_stays_within_its_limit() {
    let bench = TestBench::new();
    let bomb = "b() { b & b & wait; }; b";
    bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "bomb",
        "--pids-limit",
        "40",
        "--cpus",
        "0.5",
        "app",
        "sh",
        "-c",
        bomb,
    ]);
    let top = || bench.docker.run(&["top", "bomb"]).stdout.lines().count();
    until("the bomb to go off", TIMEOUT, || {
        let state = bench.docker.ok(&["inspect", "--format", "{{.State.Status}}", "bomb"]);
        (top() > 20 || state == "exited").then_some(())
    });
    assert!(top() <= 41, "a heading and at most 40 processes");
    assert_eq!(bench.docker.ok(&["run", "--rm", "app", "echo", "unharmed"]), "unharmed");
    bench.docker.ok(&["rm", "-f", "bomb"]);
    bench.finish();
}

#[test]
fn oom_kill_is_reported() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&["run", "-d", "--name", "beside", "app", "sleep", "1000"]);
    // Here the container's PID 1 is the process that exhausts memory.
    let hog = docker.run(&["run", "--name", "hog", "-m", "16m", "app", "tail", "/dev/zero"]);
    assert_eq!(hog.code, 137, "{}", hog.stderr);
    let format = "{{.State.OOMKilled}} {{.State.ExitCode}} {{.State.Status}}";
    assert_eq!(docker.ok(&["inspect", "--format", format, "hog"]), "true 137 exited");
    assert_eq!(
        docker.ok(&["inspect", "--format", "{{.State.Status}}", "beside"]),
        "running"
    );
    // An ordinary SIGKILL is not reported as an OOM kill.
    docker.ok(&["kill", "beside"]);
    docker.ok(&["wait", "beside"]);
    assert_eq!(
        docker.ok(&["inspect", "--format", format, "beside"]),
        "false 137 exited"
    );
    docker.ok(&["rm", "hog", "beside"]);
    bench.finish();
}

#[test]
fn log_flood_stays_within_size_limit() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let flood = "while true; do seq 1 1000; done";
    let limits = ["--log-opt", "max-size=100k", "--log-opt", "max-file=2"];
    docker.ok(&[
        &["run", "-d", "--name", "flood"],
        &limits[..],
        &["app", "sh", "-c", flood],
    ]
    .concat());
    let path = docker.ok(&["inspect", "--format", "{{.LogPath}}", "flood"]);
    let dir = Path::new(&path).parent().unwrap().to_owned();
    let size = || -> u64 {
        let entries = std::fs::read_dir(&dir).unwrap().flatten();
        let logs = entries.filter(|entry| entry.file_name().to_string_lossy().contains("-json.log"));
        // A log file may be rotated between the directory listing and the `stat`.
        logs.filter_map(|entry| Some(entry.metadata().ok()?.len())).sum()
    };
    let mut renamed = BTreeSet::new();
    until("ten log rotations", TIMEOUT, || {
        use std::os::unix::fs::MetadataExt;
        assert!(size() < 250_000, "{} bytes of logs", size());
        renamed.extend(std::fs::metadata(format!("{path}.1")).map(|file| (file.ino(), file.mtime_nsec())));
        (renamed.len() >= 10).then_some(())
    });
    assert_eq!(docker.ok(&["run", "--rm", "app", "echo", "heard"]), "heard");
    docker.ok(&["stop", "-t", "0", "flood"]);
    let kept = docker.ok(&["logs", "flood"]);
    let numbers: Vec<u32> = kept.lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        numbers.windows(2).all(|pair| pair[1] == pair[0] % 1000 + 1),
        "the retained log has no gap"
    );
    docker.ok(&["rm", "flood"]);
    bench.finish();
}

#[test]
fn container_ignoring_sigterm_is_killed_after_timeout() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let script = "trap '' TERM; echo ready; while true; do sleep 1; done";
    docker.ok(&["run", "-d", "--name", "deaf", "app", "sh", "-c", script]);
    until("the container to ignore SIGTERM", TIMEOUT, || {
        (docker.ok(&["logs", "deaf"]) == "ready").then_some(())
    });
    let started = Instant::now();
    docker.ok(&["stop", "-t", "2", "deaf"]);
    assert!(
        started.elapsed() >= Duration::from_secs(2),
        "the container gets its full stop timeout"
    );
    assert_eq!(
        docker.ok(&["inspect", "--format", "{{.State.ExitCode}}", "deaf"]),
        "137"
    );
    docker.ok(&["rm", "deaf"]);
    bench.finish();
}

#[test]
fn layer_with_many_files_is_imported_intact() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let imported = run(
        docker
            .command(&["import", "-", "crowd"])
            .stdin(many_files_rootfs(&bench)),
        TIMEOUT,
    );
    assert!(imported.ok().starts_with("sha256:"), "{}", imported.stdout);
    let (count, last) = (large_layer_file_count(), large_layer_file_count() / 100 - 1);
    let script = format!("ls /crowd/* | grep -c '^f'; cat /crowd/{last}/f99; echo new > /crowd/5/f5; cat /crowd/5/f5");
    let output = docker.ok(&["run", "--name", "one", "crowd", "sh", "-c", &script]);
    assert_eq!(output, format!("{count}\nfile {}\nnew", count - 1));
    // A new container sees the image's unmodified files.
    assert_eq!(docker.ok(&["run", "--rm", "crowd", "cat", "/crowd/5/f5"]), "file 505");
    let listed = docker.ok(&["export", "-o", &bench.scratch.join("out.tar").to_string_lossy(), "one"]);
    assert_eq!(listed, "");
    let names = run(
        Command::new("tar").arg("-tf").arg(bench.scratch.join("out.tar")),
        TIMEOUT,
    );
    let files = names
        .ok()
        .lines()
        .filter(|name| name.contains("crowd/") && !name.ends_with('/'));
    assert_eq!(files.count(), count);
    docker.ok(&["rm", "one"]);
    docker.ok(&["rmi", "crowd"]);
    bench.finish();
}

/// Creates a tar archive of the test root filesystem plus many extra files.
fn many_files_rootfs(bench: &TestBench) -> std::fs::File {
    let (root, archive) = (bench.scratch.join("crowd"), bench.scratch.join("crowd.tar"));
    std::fs::create_dir(&root).unwrap();
    let tar = |mode: &str, file: &Path, extra: &[&str]| {
        let mut command = Command::new("tar");
        command.arg(mode).arg(file).arg("-C").arg(&root).args(extra);
        let done = run(&mut command, TIMEOUT);
        assert_eq!(done.code, 0, "tar: {}", done.stderr);
    };
    tar("-xf", &bench.scratch.join("rootfs.tar"), &[]);
    for number in 0..large_layer_file_count() {
        let dir = root.join("crowd").join((number / 100).to_string());
        if number % 100 == 0 {
            std::fs::create_dir_all(&dir).unwrap();
        }
        std::fs::write(dir.join(format!("f{}", number % 100)), format!("file {number}\n")).unwrap();
    }
    tar("-cf", &archive, &["."]);
    std::fs::File::open(archive).unwrap()
}
