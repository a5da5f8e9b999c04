//! Compares a single member with etcd on the v2 API: writes, reads, watches and memory, each with fresh data
//! on the same disk.

use std::net::SocketAddr;

use anyhow::bail;
use berth_harness::{Berth, Etcd, Scratch, Store, reference_version, request};

use crate::fanout::{self, FanoutResult};
use crate::load::{
    LoadResult, TABLE_HEADER, comparison_row, create_benchmark_key, measure_best_of_two_runs, measurement_seconds,
};
use crate::stats::{print_table, resident_mebibytes};

/// The connection counts to measure.
const CONNECTION_COUNTS: [u32; 3] = [1, 64, 256];
/// Number of keys written before memory usage is measured.
const KEY_COUNT: u32 = 100_000;

/// The requests to measure: method, query and label.
const BENCHMARKED_REQUESTS: [(&str, &str, &str); 3] = [
    ("PUT", "", "PUT"),
    ("GET", "", "GET"),
    ("GET", "?quorum=true", "quorum GET"),
];

/// Writes the keys over a few connections at once.
pub(crate) fn populate_keys(address: SocketAddr, keys: u32) -> anyhow::Result<()> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..16)
            .map(|writer| {
                scope.spawn(move || -> anyhow::Result<()> {
                    for number in (writer..keys).step_by(16) {
                        let target = format!("/v2/keys/fill/{}/{number}", number % 100);
                        let response =
                            request(address, "PUT", &target, &form, format!("value={number:064}").as_bytes())?;
                        anyhow::ensure!(response.status == 201, "{target}: {}", response.text());
                    }
                    Ok(())
                })
            })
            .collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().map_err(|_| anyhow::anyhow!("a writer failed"))?)
    })
}

/// Measures one kind of request on fresh Berth and etcd members. Also returns their idle memory.
fn measure_berth_and_etcd(
    berth: &Berth,
    operation: (&str, &str),
    connections: u32,
) -> anyhow::Result<(LoadResult, LoadResult, (f64, f64))> {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let store = Store::start(berth, &scratch);
    let idle = (resident_mebibytes(store.id()), resident_mebibytes(etcd.id()));
    for address in [etcd.address(), store.address()] {
        create_benchmark_key(address)?;
    }
    let [ours, theirs] = measure_best_of_two_runs(
        [(store.address(), &[store.id()]), (etcd.address(), &[etcd.id()])],
        operation,
        connections,
        scratch.path(),
    )?;
    Ok((ours, theirs, idle))
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "# store: Berth beside etcd {} --enable-v2=true, 64-byte values, {} s each, load by wrk -t1",
        reference_version("etcd"),
        measurement_seconds()
    );
    let berth = Berth::new(crate::berth_program()?);
    let mut rows = Vec::new();
    let mut idle = (0.0, 0.0);
    for (method, query, name) in BENCHMARKED_REQUESTS {
        for connections in CONNECTION_COUNTS {
            let (ours, theirs, fresh) = measure_berth_and_etcd(&berth, (method, query), connections)?;
            idle = fresh;
            rows.push(comparison_row(
                &format!("{name}, {connections} connections"),
                &ours,
                &theirs,
            ));
        }
    }
    print_table(&TABLE_HEADER, &rows);
    compare_watch_fanout(&berth)?;
    measure_memory(&berth, idle)
}

/// Fan-out cases: the number of watchers of one key, and the maximum undelivered writes.
const WATCH_FANOUT_CASES: [(usize, u64); 5] = [(1, 1), (10, 1), (10, 16), (1_000, 16), (5_000, 16)];

/// Runs only the watch fan-out benchmark.
pub(crate) fn run_watch_benchmark() -> anyhow::Result<()> {
    compare_watch_fanout(&Berth::new(crate::berth_program()?))
}

/// Measures event delivery to few and many watchers, keeping each server's better of two runs.
fn compare_watch_fanout(berth: &Berth) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for (count, window) in WATCH_FANOUT_CASES {
        let scratch = Scratch::new();
        let etcd = Etcd::start(&scratch);
        let store = Store::start(berth, &scratch);
        let mut best: [Option<FanoutResult>; 2] = [None, None];
        for _ in 0..2 {
            for (best, (address, process)) in best
                .iter_mut()
                .zip([(store.address(), store.id()), (etcd.address(), etcd.id())])
            {
                let run = fanout::measure_watch_fanout(address, process, count, window)?;
                if best.as_ref().is_none_or(|best| run.per_second > best.per_second) {
                    *best = Some(run);
                }
            }
        }
        let [Some(ours), Some(theirs)] = best else {
            bail!("nothing was measured")
        };
        rows.push(vec![
            format!("{count} watchers, {window} in flight"),
            format!("{:.0}", ours.per_second),
            format!("{:.0}", theirs.per_second),
            format!("{:.2}x", ours.per_second / theirs.per_second),
            format!("{:.3} / {:.3}", ours.cpu_per_ten_thousand, theirs.cpu_per_ten_thousand),
            format!("{:.2}", ours.cpu_per_ten_thousand / theirs.cpu_per_ten_thousand),
        ]);
    }
    print_table(
        &[
            "events delivered",
            "Berth events/s",
            "etcd events/s",
            "ratio",
            "CPU s per 10 000 (B / e)",
            "CPU ratio",
        ],
        &rows,
    );
    Ok(())
}

fn measure_memory(berth: &Berth, idle: (f64, f64)) -> anyhow::Result<()> {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let store = Store::start(berth, &scratch);
    populate_keys(etcd.address(), KEY_COUNT)?;
    populate_keys(store.address(), KEY_COUNT)?;
    let full = (resident_mebibytes(store.id()), resident_mebibytes(etcd.id()));
    let row = |label: &str, (ours, theirs): (f64, f64)| {
        vec![
            label.to_owned(),
            format!("{ours:.1}"),
            format!("{theirs:.1}"),
            format!("{:.2}", ours / theirs),
        ]
    };
    print_table(
        &["resident memory", "Berth MiB", "etcd MiB", "ratio"],
        &[
            row("fresh member", idle),
            row(&format!("{KEY_COUNT} keys of 64 bytes"), full),
        ],
    );
    Ok(())
}
