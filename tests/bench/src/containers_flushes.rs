//! Measures the latency of container creation, which syncs to disk before responding, for sequential and
//! concurrent requests. Compares it with a single disk flush.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;

use crate::containers::{Daemon, configured_rounds};
use crate::stats::{median, print_table};

const CONCURRENT_CREATES: usize = 50;
/// The approximate size of the metadata that the engine writes to disk for one container.
const RECORD_BYTES: usize = 5 * 1024;

/// The median milliseconds for one write and `fdatasync` to a preallocated file.
fn measure_fdatasync(directory: &Path) -> anyhow::Result<f64> {
    let path = directory.join("flushed");
    let file = File::create(&path)?;
    let record = vec![b'x'; RECORD_BYTES];
    file.write_all_at(&vec![0; RECORD_BYTES * configured_rounds()], 0)?;
    file.sync_all()?;
    let mut times = Vec::new();
    for round in 0..configured_rounds() {
        let started = Instant::now();
        file.write_all_at(&record, (round * RECORD_BYTES) as u64)?;
        file.sync_data()?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    std::fs::remove_file(path)?;
    Ok(median(times))
}

/// Creates a container without starting it. Returns its id and the milliseconds taken.
fn time_container_create(daemon: &Daemon) -> anyhow::Result<(String, f64)> {
    let body = r#"{"Image":"app","Cmd":["true"]}"#;
    let started = Instant::now();
    let created = daemon.request_with_long_timeout("POST", "/v1.41/containers/create", body, 201)?;
    let time = started.elapsed().as_secs_f64() * 1e3;
    Ok((created["Id"].as_str().context("no id")?.to_owned(), time))
}

/// Measures the milliseconds per container creation, first sequentially and then concurrently.
fn measure_creates(daemon: &Daemon) -> anyhow::Result<[f64; 2]> {
    let sequential = (0..configured_rounds())
        .map(|_| time_container_create(daemon))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let started = Instant::now();
    let concurrent = std::thread::scope(|scope| {
        let all: Vec<_> = (0..CONCURRENT_CREATES)
            .map(|_| scope.spawn(|| time_container_create(daemon)))
            .collect();
        all.into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect::<anyhow::Result<Vec<_>>>()
    })?;
    #[allow(clippy::cast_precision_loss, reason = "a small number")]
    let each = started.elapsed().as_secs_f64() * 1e3 / CONCURRENT_CREATES as f64;
    for (id, _) in sequential.iter().chain(&concurrent) {
        daemon.remove_container(id)?;
    }
    Ok([median(sequential.into_iter().map(|(_, time)| time).collect()), each])
}

/// Measures both daemons, whose data must be on the same disk as `directory`.
pub(crate) fn run(daemons: [&Daemon; 2], directory: &Path) -> anyhow::Result<()> {
    let flush = measure_fdatasync(directory)?;
    let mut rows = Vec::new();
    for daemon in daemons {
        let [alone, each] = measure_creates(daemon)?;
        let mut row = vec![daemon.name.to_owned()];
        row.extend([flush, alone, each].map(|time| format!("{time:.2}")));
        rows.push(row);
    }
    let header = [
        "durable responses, ms",
        "one fsync",
        "single create",
        "each of 50 concurrent creates",
    ];
    print_table(&header, &rows);
    Ok(())
}
