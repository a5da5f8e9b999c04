//! What it costs that an answered create is on the disk: beside one flush of that disk, alone and with many at once.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;

use crate::containers::{Daemon, rounds};
use crate::figures::{median, table};

/// Containers that are made at once.
const CROWD: usize = 50;
/// Bytes of a record of a container, about.
const RECORD: usize = 5 * 1024;

/// Milliseconds of one write and flush each, to a file whose room is there.
fn flush(folder: &Path) -> anyhow::Result<f64> {
    let path = folder.join("flushed");
    let file = File::create(&path)?;
    let record = vec![b'x'; RECORD];
    file.write_all_at(&vec![0; RECORD * rounds()], 0)?;
    file.sync_all()?;
    let mut times = Vec::new();
    for round in 0..rounds() {
        let begun = Instant::now();
        file.write_all_at(&record, (round * RECORD) as u64)?;
        file.sync_data()?;
        times.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    std::fs::remove_file(path)?;
    Ok(median(times))
}

/// Makes a container that is never started; its id and the milliseconds.
fn create(daemon: &Daemon) -> anyhow::Result<(String, f64)> {
    let body = r#"{"Image":"app","Cmd":["true"]}"#;
    let begun = Instant::now();
    let made = daemon.ask_long("POST", "/v1.41/containers/create", body, 201)?;
    let time = begun.elapsed().as_secs_f64() * 1e3;
    Ok((made["Id"].as_str().context("no id")?.to_owned(), time))
}

/// Milliseconds of a create by itself, and of each of many at once.
fn creates(daemon: &Daemon) -> anyhow::Result<[f64; 2]> {
    let alone = (0..rounds())
        .map(|_| create(daemon))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let begun = Instant::now();
    let crowd = std::thread::scope(|scope| {
        let all: Vec<_> = (0..CROWD).map(|_| scope.spawn(|| create(daemon))).collect();
        all.into_iter()
            .map(|one| one.join().expect("a client does not panic"))
            .collect::<anyhow::Result<Vec<_>>>()
    })?;
    #[allow(clippy::cast_precision_loss, reason = "a small number")]
    let each = begun.elapsed().as_secs_f64() * 1e3 / CROWD as f64;
    for (id, _) in alone.iter().chain(&crowd) {
        daemon.remove(id)?;
    }
    Ok([median(alone.into_iter().map(|(_, time)| time).collect()), each])
}

/// Measures both daemons, whose data are on the disk of `folder`.
pub(crate) fn run(daemons: [&Daemon; 2], folder: &Path) -> anyhow::Result<()> {
    let flush = flush(folder)?;
    let mut rows = Vec::new();
    for daemon in daemons {
        let [alone, each] = creates(daemon)?;
        let mut row = vec![daemon.name.to_owned()];
        row.extend([flush, alone, each].map(|time| format!("{time:.2}")));
        rows.push(row);
    }
    let head = [
        "answers that are on the disk, ms",
        "one flush of it",
        "a create by itself",
        "each of 50 at once",
    ];
    table(&head, &rows);
    Ok(())
}
