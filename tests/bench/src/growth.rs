//! Charts how the store scales with members, keys, watchers and value size.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context;
use berth_harness::{Berth, Cluster, EtcdCluster, Scratch, Store};

use crate::fanout;
use crate::load::{create_benchmark_key, run_wrk_with_value_size};
use crate::plot::{Chart, render_svg};
use crate::stats::resident_mebibytes;

const CLUSTER_SIZES: [usize; 3] = [1, 3, 5];
const KEY_COUNTS: [u32; 4] = [1_000, 10_000, 100_000, 300_000];
const WATCHER_COUNTS: [usize; 4] = [10, 100, 1_000, 5_000];
/// Maximum writes whose events have not yet reached all watchers.
const MAX_UNDELIVERED_WRITES: u64 = 16;
const VALUE_SIZES: [usize; 5] = [64, 1_024, 8_192, 65_536, 524_288];
/// Connections used by each load run.
const CONNECTION_COUNT: u32 = 64;
/// The value size in benchmarks that do not vary it.
const VALUE_BYTES: usize = 64;

/// Runs the four scaling benchmarks and writes their charts.
pub(crate) fn run(directory: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("{}", directory.display()))?;
    let berth = Berth::new(crate::berth_program()?);
    for (name, chart) in [
        ("members", chart_by_member_count(&berth)?),
        ("keys", chart_by_key_count(&berth)?),
        ("watchers", chart_by_watcher_count(&berth)?),
        ("values", chart_by_value_size(&berth)?),
    ] {
        let path = directory.join(format!("{name}.svg"));
        for (line, points) in &chart.series {
            println!("{name}: {line}: {points:?}");
        }
        std::fs::write(&path, render_svg(&chart)).with_context(|| format!("{}", path.display()))?;
        println!("wrote {}", path.display());
    }
    Ok(())
}

fn to_f64(value: impl TryInto<u32>) -> f64 {
    f64::from(value.try_into().unwrap_or(u32::MAX))
}

fn chart_by_member_count(berth: &Berth) -> anyhow::Result<Chart> {
    let mut lines = [Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    for size in CLUSTER_SIZES {
        let scratch = Scratch::new();
        let cluster = Cluster::start(berth, &scratch, size, &[]);
        cluster.wait_all_healthy();
        let address = cluster.client(cluster.leader());
        create_benchmark_key(address)?;
        for (line, operation) in [(0, ("PUT", "")), (1, ("GET", "?quorum=true"))] {
            let run = run_wrk_with_value_size(
                address,
                &cluster.pids(),
                operation,
                VALUE_BYTES,
                CONNECTION_COUNT,
                scratch.path(),
            )?;
            lines[line].push((to_f64(size), run.per_second));
        }
        drop(cluster);
        let etcd = EtcdCluster::start(&scratch, size);
        let address = etcd.client(etcd.leader());
        create_benchmark_key(address)?;
        for (line, operation) in [(2, ("PUT", "")), (3, ("GET", "?quorum=true"))] {
            let run = run_wrk_with_value_size(
                address,
                &etcd.pids(),
                operation,
                VALUE_BYTES,
                CONNECTION_COUNT,
                scratch.path(),
            )?;
            lines[line].push((to_f64(size), run.per_second));
        }
    }
    let names = ["Berth PUT", "Berth quorum GET", "etcd PUT", "etcd quorum GET"];
    Ok(Chart {
        title: format!("Requests per second by members, all on one machine, {CONNECTION_COUNT} connections"),
        x_label: "members".to_owned(),
        y_label: "requests per second".to_owned(),
        series: names.map(str::to_owned).into_iter().zip(lines).collect(),
    })
}

fn chart_by_key_count(berth: &Berth) -> anyhow::Result<Chart> {
    let mut points = Vec::new();
    let mut theirs = Vec::new();
    for count in KEY_COUNTS {
        let scratch = Scratch::new();
        let store = Store::start(berth, &scratch);
        crate::store::populate_keys(store.address(), count)?;
        points.push((to_f64(count), resident_mebibytes(store.id())));
        drop(store);
        let etcd = berth_harness::Etcd::start(&scratch);
        crate::store::populate_keys(etcd.address(), count)?;
        theirs.push((to_f64(count), resident_mebibytes(etcd.id())));
    }
    Ok(Chart {
        title: format!("Resident memory by keys of {VALUE_BYTES} bytes"),
        x_label: "keys".to_owned(),
        y_label: "MiB".to_owned(),
        series: vec![("Berth".to_owned(), points), ("etcd".to_owned(), theirs)],
    })
}

fn chart_by_watcher_count(berth: &Berth) -> anyhow::Result<Chart> {
    let measure = |address: SocketAddr, process: u32, count: usize| -> anyhow::Result<(f64, f64)> {
        let run = fanout::measure_watch_fanout(address, process, count, MAX_UNDELIVERED_WRITES)?;
        Ok((to_f64(count), run.per_second))
    };
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for count in WATCHER_COUNTS {
        let scratch = Scratch::new();
        let store = Store::start(berth, &scratch);
        ours.push(measure(store.address(), store.id(), count)?);
        drop(store);
        let etcd = berth_harness::Etcd::start(&scratch);
        theirs.push(measure(etcd.address(), etcd.id(), count)?);
    }
    Ok(Chart {
        title: "Events delivered per second by watchers of one key".to_owned(),
        x_label: "watchers".to_owned(),
        y_label: "events per second".to_owned(),
        series: vec![("Berth".to_owned(), ours), ("etcd".to_owned(), theirs)],
    })
}

fn chart_by_value_size(berth: &Berth) -> anyhow::Result<Chart> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for bytes in VALUE_SIZES {
        let scratch = Scratch::new();
        let store = Store::start(berth, &scratch);
        create_benchmark_key(store.address())?;
        let put = ("PUT", "");
        let run = run_wrk_with_value_size(
            store.address(),
            &[store.id()],
            put,
            bytes,
            CONNECTION_COUNT,
            scratch.path(),
        )?;
        ours.push((to_f64(bytes), run.per_second));
        drop(store);
        let etcd = berth_harness::Etcd::start(&scratch);
        create_benchmark_key(etcd.address())?;
        let run = run_wrk_with_value_size(
            etcd.address(),
            &[etcd.id()],
            put,
            bytes,
            CONNECTION_COUNT,
            scratch.path(),
        )?;
        theirs.push((to_f64(bytes), run.per_second));
    }
    Ok(Chart {
        title: format!("PUTs per second by value size, {CONNECTION_COUNT} connections, one member"),
        x_label: "value size in bytes".to_owned(),
        y_label: "requests per second".to_owned(),
        series: vec![("Berth".to_owned(), ours), ("etcd".to_owned(), theirs)],
    })
}
