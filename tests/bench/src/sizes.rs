//! Measures common operations at three data sizes each, to catch costs that grow faster than the work.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use berth_harness::{
    Berth, Engine, Scratch, Store, enter_new_netns, request, request_unix_within, write_busybox_rootfs,
};

use crate::cluster_growth;
use crate::containers::JSON_HEADERS;
use crate::stats::{median, print_table};
use crate::store::populate_keys;

const REQUEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

/// The sizes to measure at: numbers of containers, networks and keys, and megabytes of log.
const CONTAINER_COUNTS: [usize; 3] = [100, 300, 1000];
const NETWORK_COUNTS: [usize; 3] = [10, 100, 500];
const KEY_COUNTS: [u32; 3] = [10_000, 50_000, 250_000];
const LOG_MEGABYTES: [usize; 3] = [20, 100, 500];

/// The number of operations timed at each data size; only the last ones are used.
const SAMPLES_PER_SIZE: usize = 20;
const CONTAINER_START_SAMPLES: usize = 100;

/// IP ranges large enough for 1,000 containers and 500 networks. They cannot clash with the host's, because
/// this process has its own network namespace.
const SUBNET: &str = "10.238.0.0/16";
const NETWORK_ADDRESS_POOL: &str = "base=10.240.0.0/14,size=24";

/// The benchmarks that can be run individually.
pub(crate) const BENCHMARK_NAMES: [&str; 12] = [
    "commands",
    "containers",
    "networks",
    "keys",
    "logs",
    "million",
    "tasks",
    "cold-start",
    "churn",
    "deploys",
    "hosts",
    "usage",
];

/// Runs the selected benchmarks and prints each table as soon as it is ready, since the whole run takes minutes.
pub(crate) fn run(parts: &[&str]) -> anyhow::Result<()> {
    let neighbour_limit = cluster_growth::neighbour_limit();
    enter_new_netns();
    let berth = Berth::new(crate::berth_program()?);
    let show = |rows: Vec<Vec<String>>| print_table(&["metric", "sizes", "small", "middle", "large"], &rows);
    for part in parts {
        match *part {
            "commands" => crate::commands::measure(&berth)?,
            "containers" => show(measure_container_scaling(&berth)?),
            "networks" => show(vec![measure_network_scaling(&berth)?]),
            "keys" => show(measure_key_scaling(&berth)?),
            "logs" => show(vec![measure_log_scaling(&berth)?]),
            "million" => crate::million::run(&berth)?,
            "tasks" => cluster_growth::measure_tasks(&berth)?,
            "cold-start" => cluster_growth::measure_cold_start(&berth)?,
            "churn" => cluster_growth::measure_churn(&berth)?,
            "deploys" => cluster_growth::check_levelling(&berth)?,
            "hosts" => cluster_growth::measure_hosts(&berth, neighbour_limit)?,
            "usage" => cluster_growth::measure_recorded_usage(&berth)?,
            _ => bail!("{part}: the parts are {}", BENCHMARK_NAMES.join(", ")),
        }
    }
    Ok(())
}

fn format_result_row(label: &str, sizes: &str, results: &[f64], unit: &str) -> Vec<String> {
    let results = results.iter().map(|value| format!("{value:.1} {unit}"));
    [label, sizes].map(str::to_owned).into_iter().chain(results).collect()
}

fn api_request(socket: &Path, method: &str, target: &str, body: &str) -> anyhow::Result<()> {
    let response = request_unix_within(socket, method, target, &JSON_HEADERS, body.as_bytes(), REQUEST_TIMEOUT)?;
    ensure!(response.status < 300, "{method} {target}: {}", response.text());
    Ok(())
}

fn time_in_millis(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

fn import_app_image(berth: &Berth, engine: &Engine, scratch: &Scratch) {
    let rootfs = write_busybox_rootfs(scratch.path());
    let rootfs = rootfs.to_string_lossy();
    berth
        .run(&["--host", &engine.socket_url(), "import", &rootfs, "app"])
        .ok();
}

/// Measures how long it takes to start a container (with service registration) while many others run, and for
/// a restarted engine to start them all again.
fn measure_container_scaling(berth: &Berth) -> anyhow::Result<Vec<Vec<String>>> {
    let scratch = Scratch::new();
    let store = Store::start(berth, &scratch);
    let mut engine =
        Engine::start_with_subnet(berth, &scratch, SUBNET, &["--store", &store.url(), "--stop-containers"]);
    import_app_image(berth, &engine, &scratch);
    let socket = engine.socket();
    let (mut starts, mut boots, mut existing) = (Vec::new(), Vec::new(), 0);
    for size in CONTAINER_COUNTS {
        let mut times = Vec::new();
        for number in existing..size {
            let body = r#"{"Image":"app","Cmd":["sleep","100000"],"StopSignal":"SIGKILL","ExposedPorts":{"80/tcp":{}},
                "HostConfig":{"RestartPolicy":{"Name":"always"}}}"#;
            api_request(&socket, "POST", &format!("/containers/create?name=c{number}"), body)?;
            times.push(time_in_millis(|| {
                api_request(&socket, "POST", &format!("/containers/c{number}/start"), "")
            })?);
        }
        existing = size;
        starts.push(median(times.split_off(times.len() - CONTAINER_START_SAMPLES)));
        engine.stop();
        boots.push(
            time_in_millis(|| {
                engine.restart();
                wait_until_running(&socket, size)
            })? / 1e3,
        );
    }
    engine.teardown();
    let sizes = "100, 300, 1,000 running containers";
    Ok(vec![
        format_result_row("container start, with a store", sizes, &starts, "ms"),
        format_result_row("engine start, until all containers run again", sizes, &boots, "s"),
    ])
}

/// Waits until `count` containers are running. Polls `/info`, because listing them would take one of the
/// engine's two CPUs.
fn wait_until_running(socket: &Path, count: usize) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let response = request_unix_within(socket, "GET", "/info", &[], b"", REQUEST_TIMEOUT)?;
        let info: serde_json::Value = serde_json::from_slice(&response.body)?;
        let running = info["ContainersRunning"].as_u64().context("no number of containers")?;
        if running >= count as u64 {
            return Ok(());
        }
        ensure!(
            started.elapsed() < REQUEST_TIMEOUT,
            "{running} of {count} containers run"
        );
        std::thread::park_timeout(std::time::Duration::from_millis(50));
    }
}

fn measure_network_scaling(berth: &Berth) -> anyhow::Result<Vec<String>> {
    let scratch = Scratch::new();
    let mut engine = Engine::start_with_subnet(
        berth,
        &scratch,
        SUBNET,
        &["--default-address-pool", NETWORK_ADDRESS_POOL],
    );
    let (mut results, mut existing) = (Vec::new(), 0);
    for size in NETWORK_COUNTS {
        let mut times = Vec::new();
        for number in existing..size {
            let body = format!(r#"{{"Name":"n{number}"}}"#);
            times.push(time_in_millis(|| {
                api_request(&engine.socket(), "POST", "/networks/create", &body)
            })?);
        }
        existing = size;
        results.push(median(times.split_off(times.len().saturating_sub(SAMPLES_PER_SIZE))));
    }
    engine.teardown();
    Ok(format_result_row(
        "network creation",
        "10, 100, 500 networks",
        &results,
        "ms",
    ))
}

/// Measures how much listing all keys delays another client, and the import rate.
fn measure_key_scaling(berth: &Berth) -> anyhow::Result<Vec<Vec<String>>> {
    let (mut max_latency, mut imports) = (Vec::new(), Vec::new());
    for size in KEY_COUNTS {
        let scratch = Scratch::new();
        let store = Store::start(berth, &scratch);
        populate_keys(store.address(), size)?;
        max_latency.push(read_latency_during_listing(store.address())?);
        let file = scratch.join("keys").display().to_string();
        berth
            .run(&["--endpoints", &store.url(), "export", "--file", &file, "/fill"])
            .ok();
        drop(store);
        let other = Store::start_in(berth, &scratch.join("other"), &[]);
        let time = time_in_millis(|| {
            berth
                .run(&["--endpoints", &other.url(), "import", "--keys", &file])
                .ok();
            Ok(())
        })?;
        imports.push(f64::from(size) / time);
    }
    let sizes = "10,000, 50,000, 250,000 keys";
    Ok(vec![
        format_result_row(
            "slowest concurrent read while listing all keys",
            sizes,
            &max_latency,
            "ms",
        ),
        format_result_row("keys imported", sizes, &imports, "thousand per second"),
    ])
}

/// The maximum latency in milliseconds of a small read while another client lists all keys.
fn read_latency_during_listing(address: SocketAddr) -> anyhow::Result<f64> {
    std::thread::scope(|scope| {
        let listing = scope.spawn(move || request(address, "GET", "/v2/keys/?recursive=true", &[], b""));
        let mut max_latency: f64 = 0.0;
        while !listing.is_finished() {
            let latency = time_in_millis(|| {
                request(address, "GET", "/v2/keys/fill?dir=true", &[], b"")?;
                Ok(())
            })?;
            max_latency = max_latency.max(latency);
        }
        let response = listing.join().ok().context("the listing failed")??;
        ensure!(response.status == 200, "the listing: {}", response.status);
        Ok(max_latency)
    })
}

/// Measures how long `docker logs --since` takes to return the last line of a long log.
fn measure_log_scaling(berth: &Berth) -> anyhow::Result<Vec<String>> {
    let scratch = Scratch::new();
    let mut engine = Engine::start_with_subnet(berth, &scratch, SUBNET, &[]);
    import_app_image(berth, &engine, &scratch);
    let mut results = Vec::new();
    for size in LOG_MEGABYTES {
        let name = format!("log{size}");
        let script = format!(
            "dd if=/dev/zero bs=1M count={size} 2>/dev/null | busybox tr '\\0' x | busybox fold -w 1000; sleep 2; echo last"
        );
        let run = |args: &[&str]| {
            berth
                .run(&[&["--host", &engine.socket_url()], args].concat())
                .ok()
                .to_owned()
        };
        run(&[
            "run",
            "--name",
            &name,
            "--log-opt",
            "max-size=2g",
            "-d",
            "app",
            "sh",
            "-c",
            &script,
        ]);
        run(&["wait", &name]);
        let mut times = Vec::new();
        for _ in 0..SAMPLES_PER_SIZE / 4 {
            times.push(time_in_millis(|| {
                let last = run(&["logs", "--since", "1s", &name]);
                // Check only the end of the output: the container's final message, `last`, continues an
                // earlier unterminated log line.
                ensure!(
                    last.trim_end().ends_with("last") && last.len() < 2000,
                    "{} bytes",
                    last.len()
                );
                Ok(())
            })?);
        }
        results.push(median(times));
    }
    engine.teardown();
    Ok(format_result_row(
        "logs --since for the last line",
        "20, 100, 500 MB of log",
        &results,
        "ms",
    ))
}
