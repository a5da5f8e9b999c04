//! What it costs that an answered create is on the disk: beside one flush of that disk, alone and with many at once.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;

use crate::containers::{Daemon, rounds};
use crate::stats::{median, table};

/// Containers that are made at once.
const CONCURRENT_CREATES: usize = 50;
/// Bytes of a record of a container, about.
const RECORD_BYTES: usize = 5 * 1024;

/// Milliseconds of one write and flush each, to a file whose room is there.
fn flush(directory: &Path) -> anyhow::Result<f64> {
    let path = directory.join("flushed");
    let file = File::create(&path)?;
    let record = vec![b'x'; RECORD_BYTES];
    file.write_all_at(&vec![0; RECORD_BYTES * rounds()], 0)?;
    file.sync_all()?;
    let mut times = Vec::new();
    for round in 0..rounds() {
        let started = Instant::now();
        file.write_all_at(&record, (round * RECORD_BYTES) as u64)?;
        file.sync_data()?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    std::fs::remove_file(path)?;
    Ok(median(times))
}

/// Makes a container that is never started; its id and the milliseconds.
fn create(daemon: &Daemon) -> anyhow::Result<(String, f64)> {
    let body = r#"{"Image":"app","Cmd":["true"]}"#;
    let started = Instant::now();
    let created = daemon.slow_request("POST", "/v1.41/containers/create", body, 201)?;
    let time = started.elapsed().as_secs_f64() * 1e3;
    Ok((created["Id"].as_str().context("no id")?.to_owned(), time))
}

/// Milliseconds of a create by itself, and of each of many at once.
fn measure_creates(daemon: &Daemon) -> anyhow::Result<[f64; 2]> {
    let sequential = (0..rounds())
        .map(|_| create(daemon))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let started = Instant::now();
    let concurrent = std::thread::scope(|scope| {
        let all: Vec<_> = (0..CONCURRENT_CREATES)
            .map(|_| scope.spawn(|| create(daemon)))
            .collect();
        all.into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect::<anyhow::Result<Vec<_>>>()
    })?;
    #[allow(clippy::cast_precision_loss, reason = "a small number")]
    let each = started.elapsed().as_secs_f64() * 1e3 / CONCURRENT_CREATES as f64;
    for (id, _) in sequential.iter().chain(&concurrent) {
        daemon.remove(id)?;
    }
    Ok([
        median(sequential.into_iter().map(|(_, time)| time).collect()),
        each,
    ])
}

/// Measures both daemons, whose data are on the disk of `folder`.
pub(crate) fn run(daemons: [&Daemon; 2], directory: &Path) -> anyhow::Result<()> {
    let flush = flush(directory)?;
    let mut rows = Vec::new();
    for daemon in daemons {
        let [alone, each] = measure_creates(daemon)?;
        let mut row = vec![daemon.name.to_owned()];
        row.extend([flush, alone, each].map(|time| format!("{time:.2}")));
        rows.push(row);
    }
    let header = [
        "answers that are on the disk, ms",
        "one flush of it",
        "a create by itself",
        "each of 50 at once",
    ];
    table(&header, &rows);
    Ok(())
}
