//! Benchmarks three members with a million keys: import rate, and how much the largest requests delay other clients.

use std::cell::Cell;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::{Berth, Cluster, Response, Scratch, Store, request_within};

use crate::stats::{cpu_seconds, parse_env_var, print_table};

/// The number of keys with 64-byte values (override with `BERTH_BENCH_KEYS`), and of directories that they
/// are spread over.
const DEFAULT_KEY_COUNT: u32 = 1_000_000;
const DIRECTORY_COUNT: u32 = 100;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The interval between background requests of each kind.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(5);

/// The number of concurrent clients that send each kind of background request. A single client would fall
/// ever further behind once requests take longer than [`BACKGROUND_INTERVAL`].
const BACKGROUND_CLIENTS: u32 = 16;

/// The minimum measurement time. A request that finishes sooner is repeated or, if it cannot be repeated,
/// followed by idle time. In a shorter window, one slow fsync would determine the 99th percentile.
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(10);

/// The size of the large value, slightly below the store's limit.
const LARGE_VALUE_BYTES: usize = 1 << 20;

/// The pause between large writes in the paced scenario, which must not saturate the cluster.
const LARGE_WRITE_PAUSE: Duration = Duration::from_millis(200);

/// The background clients' requests: method, target and body.
const BACKGROUND_REQUESTS: [(&str, &str, &str); 2] = [
    ("PUT", "/v2/keys/other", "value=1"),
    ("GET", "/v2/keys/other?quorum=true", ""),
];

/// Runs the million-key benchmark: prints the key import rates, then a table row of timings for each kind of
/// large request.
pub(crate) fn run(berth: &Berth) -> anyhow::Result<()> {
    let keys = parse_env_var("BERTH_BENCH_KEYS").unwrap_or(DEFAULT_KEY_COUNT);
    let scratch = Scratch::new();
    let file = scratch.join("keys");
    write_import_file(&file, keys)?;
    let single_rate = measure_import_rate(berth, Store::start(berth, &scratch).address(), &file, keys)?;
    let cluster = Cluster::start(berth, &scratch, 3, &[]);
    cluster.wait_all_healthy();
    let leader = cluster.client(cluster.leader());
    let first_term = fetch_raft_term(leader)?;
    let cluster_rate = measure_import_rate(berth, leader, &file, keys)?;
    print_table(
        &[&format!("import of {keys} keys"), "thousand per second"],
        &[("one member", single_rate), ("three members", cluster_rate)]
            .map(|(into, rate)| vec![into.to_owned(), format!("{rate:.1}")]),
    );
    print_table(
        &[
            "request to the leader",
            "maximum duration",
            "background p99",
            "p99 increase",
            "background maximum",
        ],
        &measure_large_requests(berth, &cluster, &scratch)?,
    );
    println!(
        "\nelections since before the import: {}",
        fetch_raft_term(leader)? - first_term
    );
    Ok(())
}

/// Waits until the members are idle. Writes trigger background snapshots, which would distort the next measurement.
fn wait_until_members_idle(cluster: &Cluster) -> anyhow::Result<()> {
    let spent = || cluster.pids().into_iter().map(cpu_seconds).sum::<f64>();
    let started = Instant::now();
    loop {
        let before = spent();
        wait_until(Instant::now() + Duration::from_secs(1));
        if spent() - before < 0.1 {
            return Ok(());
        }
        ensure!(started.elapsed() < REQUEST_TIMEOUT, "the members do not become idle");
    }
}

fn write_import_file(file: &Path, keys: u32) -> anyhow::Result<()> {
    let mut out = BufWriter::new(File::create(file)?);
    for number in 0..keys {
        let directory = number % DIRECTORY_COUNT;
        writeln!(out, r#"{{"key":"/fill/{directory}/{number}","value":"{number:064}"}}"#)?;
    }
    Ok(out.flush()?)
}

/// Imports the keys and returns the rate in thousands of keys per second.
fn measure_import_rate(berth: &Berth, address: SocketAddr, file: &Path, keys: u32) -> anyhow::Result<f64> {
    let started = Instant::now();
    run_berth(berth, address, &["import", "--keys", &file.to_string_lossy()])?;
    Ok(f64::from(keys) / duration_to_millis(started.elapsed()))
}

/// Runs a `berth` command without the test harness's overall timeout, since each request that the command
/// sends has its own timeout.
fn run_berth(berth: &Berth, address: SocketAddr, args: &[&str]) -> anyhow::Result<()> {
    let url = format!("http://{address}");
    let output = berth.command(&[&["--endpoints", &url], args].concat()).output()?;
    ensure!(
        output.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

fn measure_large_requests(berth: &Berth, cluster: &Cluster, scratch: &Scratch) -> anyhow::Result<Vec<Vec<String>>> {
    let leader = cluster.client(cluster.leader());
    let send = |method: &str, target: &str, body: &str| send_request(leader, (method, target, body)).map(drop);
    let (backups, value) = (Cell::new(0), format!("value={}", "x".repeat(LARGE_VALUE_BYTES)));
    // Write each backup to a new file and keep it, because deleting files would add disk load to the measurement.
    let take_backup = || {
        let file = scratch.join(&format!("backup-{}", backups.replace(backups.get() + 1)));
        run_berth(berth, leader, &["backup", &file.to_string_lossy()])
    };
    let put_large = || send("PUT", "/v2/keys/large", &value);
    let no_pause = Some(Duration::ZERO);
    let requests: [(&str, Option<Duration>, RequestFn<'_>); 7] = [
        ("none", None, &|| Ok(())),
        ("GET of all keys", no_pause, &|| {
            send("GET", "/v2/keys/?recursive=true", "")
        }),
        ("the same, sorted and with quorum", no_pause, &|| {
            send("GET", "/v2/keys/?recursive=true&sorted=true&quorum=true", "")
        }),
        ("backup", no_pause, &take_backup),
        ("PUT of 1 MiB, 200 ms apart", Some(LARGE_WRITE_PAUSE), &put_large),
        ("the same without a pause", no_pause, &put_large),
        ("DELETE of all keys", None, &|| {
            send("DELETE", "/v2/keys/fill?recursive=true", "")
        }),
    ];
    let (mut rows, mut baseline_p99) = (Vec::new(), None);
    for (name, pause, request) in requests {
        wait_until_members_idle(cluster)?;
        let (duration, latencies) = measure_under_load(leader, pause, request).context(name.to_owned())?;
        let (p99, max) = (latencies[latencies.len() * 99 / 100], latencies[latencies.len() - 1]);
        let results = [duration, p99, p99 - *baseline_p99.get_or_insert(p99), max];
        let results = results.map(|millis| format!("{millis:.1} ms"));
        rows.push(std::iter::once(name.to_owned()).chain(results).collect());
    }
    Ok(rows)
}

type RequestFn<'a> = &'a dyn Fn() -> anyhow::Result<()>;

/// Runs a request under background load. Returns its slowest duration and the sorted background latencies, in
/// milliseconds.
fn measure_under_load(
    leader: SocketAddr,
    pause: Option<Duration>,
    request: RequestFn<'_>,
) -> anyhow::Result<(f64, Vec<f64>)> {
    send_request(leader, BACKGROUND_REQUESTS[0])?;
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let started = Instant::now();
        let others = (0..BACKGROUND_CLIENTS).flat_map(|client| {
            let schedule = (
                started + BACKGROUND_INTERVAL * client,
                BACKGROUND_INTERVAL * BACKGROUND_CLIENTS,
            );
            BACKGROUND_REQUESTS
                .map(|other| scope.spawn(move || run_background_client(leader, other, schedule, is_done)))
        });
        let others: Vec<_> = others.collect();
        let duration = repeat_for_measurement_window(pause, request);
        is_done.store(true, Ordering::Relaxed);
        let mut latencies = Vec::new();
        for other in others {
            latencies.extend(other.join().ok().context("a client failed")??);
        }
        ensure!(!latencies.is_empty(), "the other clients sent nothing");
        latencies.sort_by(f64::total_cmp);
        Ok((duration?, latencies))
    })
}

/// Repeats `request` for `MEASUREMENT_WINDOW`, waiting `pause` between runs. If `pause` is `None`, sends it
/// once and waits out the window.
fn repeat_for_measurement_window(pause: Option<Duration>, request: RequestFn<'_>) -> anyhow::Result<f64> {
    let (end, mut slowest) = (Instant::now() + MEASUREMENT_WINDOW, Duration::ZERO);
    loop {
        let started = Instant::now();
        request()?;
        slowest = slowest.max(started.elapsed());
        wait_until(pause.map_or(end, |pause| Instant::now() + pause));
        if Instant::now() >= end {
            return Ok(duration_to_millis(slowest));
        }
    }
}

/// Sends requests on a fixed schedule. Latency is measured from the scheduled time, to avoid coordinated omission.
fn run_background_client(
    leader: SocketAddr,
    request: (&str, &str, &str),
    (mut due, interval): (Instant, Duration),
    is_done: &AtomicBool,
) -> anyhow::Result<Vec<f64>> {
    let (mut latencies, mut end) = (Vec::new(), None);
    while end.is_none_or(|end| due < end) {
        wait_until(due);
        if let Err(error) = send_request(leader, request) {
            println!("another client's request failed: {error:#}");
        }
        latencies.push(duration_to_millis(due.elapsed()));
        ensure!(
            due.elapsed() < REQUEST_TIMEOUT,
            "the store does not keep up with the other clients"
        );
        due += interval;
        end = end.or_else(|| is_done.load(Ordering::Relaxed).then(Instant::now));
    }
    Ok(latencies)
}

fn wait_until(deadline: Instant) {
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        std::thread::park_timeout(remaining);
    }
}

fn send_request(address: SocketAddr, (method, target, body): (&str, &str, &str)) -> anyhow::Result<Response> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let response = request_within(address, method, target, &form, body.as_bytes(), REQUEST_TIMEOUT)?;
    ensure!(response.status < 300, "{method} {target}: {}", response.text());
    Ok(response)
}

/// The current Raft term, which each election increments.
fn fetch_raft_term(address: SocketAddr) -> anyhow::Result<u64> {
    let response = send_request(address, BACKGROUND_REQUESTS[0])?;
    Ok(response.header("x-raft-term").context("no term")?.parse()?)
}

fn duration_to_millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
