//! Compares `berth dev` with an older build of it, both with default settings: container starts, the client port and
//! the tunnel.

use std::time::{Duration, Instant};

use anyhow::Context;
use berth_harness::{Berth, Hosts};
use serde_json::json;

use crate::cluster_run::api_request;
use crate::containers::{Daemon, PAUSE_BETWEEN_STARTS, measure_interleaved};
use crate::keys::load::{Load, fill, per_second};
use crate::keys::{Api, KEY_COUNT, Operation};
use crate::load::measurement_seconds;
use crate::network::traffic::measure_throughput;
use crate::network::{STORE, create_overlay, start_pair, wait_until_healthy};
use crate::stats::{compare_in_turns, print_table};

/// Names the older binary. `BERTH_TEST_OLDER` would also put it into the clusters of the other benchmarks.
const OLDER_BINARY_ENV: &str = "BERTH_BENCH_OLDER";
/// The build to compare with, if one is named.
pub(crate) fn older_build() -> anyhow::Result<Option<Berth>> {
    let path = std::env::var_os(OLDER_BINARY_ENV).map(std::fs::canonicalize);
    Ok(path.transpose().context(OLDER_BINARY_ENV)?.map(Berth::new))
}

/// Starts `count` hosts of this build and as many of the older one, unless there is none.
fn start_both_builds(work: &str, count: u8) -> anyhow::Result<Option<[Hosts; 2]>> {
    let Some(older) = older_build()? else {
        println!("\nskipped: {work} beside an older build, without {OLDER_BINARY_ENV}=PATH");
        return Ok(None);
    };
    println!("\n# {work} beside {}", older.run(&["--version"]).ok());
    let builds = [Berth::new(crate::berth_program()?), older];
    Ok(Some(builds.map(|berth| Hosts::start(&berth, count))))
}

pub(crate) fn compare_starts() -> anyhow::Result<()> {
    let Some(builds) = start_both_builds("container starts", 1)? else {
        return Ok(());
    };
    let sockets = builds.each_ref().map(|hosts| hosts.path(0, "berth.sock"));
    for socket in &sockets {
        api_request(socket, "POST", "/networks/create", &json!({"Name": "custom"}))?;
    }
    let mut rows = Vec::new();
    for (name, network) in [("default network", "bridge"), ("user-defined network", "custom")] {
        let daemons = sockets.clone().map(|socket| Daemon { socket, name, network });
        for (pace, pause) in [
            ("after a pause", PAUSE_BETWEEN_STARTS),
            ("back to back", Duration::ZERO),
        ] {
            let medians = measure_interleaved(&daemons, pause)?;
            let ([_, start, .., total], [_, older_start, .., older_total]) = (medians[0], medians[1]);
            let mut row = vec![format!("{name}, {pace}")];
            row.extend(
                [start, older_start, start / older_start, total / older_total].map(|number| format!("{number:.2}")),
            );
            rows.push(row);
        }
    }
    print_table(
        &[
            "start, median ms",
            "this build",
            "older build",
            "ratio",
            "ratio from create to remove",
        ],
        &rows,
    );
    Ok(())
}

/// Of two hosts, the first is the only member and the second a gateway.
pub(crate) fn compare_client_port() -> anyhow::Result<()> {
    let Some(builds) = start_both_builds("port 2379", 2)? else {
        return Ok(());
    };
    for hosts in &builds {
        hosts.join_all();
        for api in [Api::V2, Api::V3] {
            hosts.lan.on_host(0, || fill(STORE.into(), api, KEY_COUNT))?;
        }
    }
    let (mut rows, duration) = (Vec::new(), Duration::from_secs(measurement_seconds().into()));
    let operations = [Operation::Read, Operation::Write];
    let loads =
        [Api::V2, Api::V3].map(|api| operations.map(|operation| Load::new(api, operation, KEY_COUNT, duration)));
    for load in loads.into_iter().flatten() {
        for (host, role) in [(0, "member"), (1, "gateway")] {
            let measure = |side: usize| {
                let started = Instant::now();
                let latencies = builds[side].lan.on_host(host, || load.run(STORE.into()))?;
                Ok(per_second(latencies.len(), started.elapsed()))
            };
            rows.push(compare_in_turns(&format!("{} at a {role}", load.name()), measure)?);
        }
    }
    let title = format!("requests per second, {KEY_COUNT} keys, {} s each", duration.as_secs());
    print_table(&[&title, "this build", "older build", "ratio"], &rows);
    Ok(())
}

pub(crate) fn compare_tunnel() -> anyhow::Result<()> {
    let Some(builds) = start_both_builds("the tunnel", 2)? else {
        return Ok(());
    };
    let mut pairs = Vec::new();
    for hosts in &builds {
        hosts.join_all();
        wait_until_healthy(hosts);
        create_overlay(&hosts.path(0, "berth.sock"))?;
        pairs.push(start_pair(hosts, "end")?);
    }
    let row = compare_in_turns("one TCP stream, encrypted", |side| measure_throughput(&pairs[side]))?;
    print_table(&["Mbit/s", "this build", "older build", "ratio"], &[row]);
    Ok(())
}
