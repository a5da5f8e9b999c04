//! Compares v2's watches with etcd's, for several numbers of watchers.

use std::net::SocketAddr;

use anyhow::bail;
use berth_harness::{Berth, Etcd, Scratch, Store, request};

use crate::fanout::{self, FanoutResult};
use crate::stats::print_table;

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
