//! The v3 API beside this host's etcd 3.4 and the newest etcd that packages bring: requests, events, memory, a lost leader.

mod grpc;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_etcd3::Message;
use berth_etcd3::kv::{PutRequest, RangeRequest};
use berth_harness::{Berth, Cluster, Etcd, EtcdCluster, Scratch, Store, V3, peer_version, take_peers_from};

use crate::figures::{cpu_seconds, median, resident_mebibytes, rounds, table};
use crate::load::seconds;

const CONNECTIONS: &str = "64";
const VALUE: [u8; 64] = [b'v'; 64];
const KEYS: usize = 100_000;
/// How often a leader is killed, and how long one write may take then before the next member is asked.
const KILLS: usize = 9;
const PATIENCE: Duration = Duration::from_millis(500);

const ROWS: [&str; 8] = [
    "Range, requests a second",
    "Range, µs of processor",
    "Put, requests a second",
    "Put, µs of processor",
    "events a second to 1,000 watchers",
    "MiB with 100,000 keys",
    "MiB after a list of all",
    "ms without a write after the leader's death, median",
];

/// A member alone, which lives as long as the last part.
type Alone = (SocketAddr, u32, Box<dyn std::any::Any>);

/// Takes figures of a member by its address and its process.
type Measure<'a> = &'a dyn Fn(SocketAddr, u32, &Scratch) -> anyhow::Result<Vec<f64>>;

/// `newest` is the folder with the newest peers; they are taken last, since there is no way back to the host's.
pub(crate) fn run(newest: Option<&Path>) -> anyhow::Result<()> {
    println!(
        "# v3: 64-byte values, {CONNECTIONS} connections, {} s each, load by h2load -t1",
        seconds()
    );
    let berth = Berth::new(crate::berth_program()?);
    let mut ours = alone(|scratch| {
        let store = Store::start(&berth, scratch);
        (store.address(), store.id(), Box::new(store))
    })?;
    ours.push(our_gaps(&berth)?);
    let mut head = vec!["what".to_owned(), "Berth".to_owned()];
    let mut rows: Vec<_> = ROWS
        .iter()
        .zip(&ours)
        .map(|(what, ours)| vec![(*what).to_owned(), shown(*ours)])
        .collect();
    for folder in [None].into_iter().chain(newest.map(Some)) {
        folder.inspect(|folder| take_peers_from(folder.to_path_buf()));
        let mut theirs = alone(|scratch| {
            let etcd = Etcd::start(scratch);
            (etcd.address(), etcd.id(), Box::new(etcd))
        })?;
        theirs.push(their_gaps()?);
        head.extend([format!("etcd {}", peer_version("etcd")), "ratio".to_owned()]);
        for ((row, ours), theirs) in rows.iter_mut().zip(&ours).zip(theirs) {
            row.extend([shown(theirs), format!("{:.2}", ours / theirs)]);
        }
    }
    table(&head.iter().map(String::as_str).collect::<Vec<_>>(), &rows);
    Ok(())
}

fn shown(figure: f64) -> String {
    format!("{figure:.*}", usize::from(figure < 100.0))
}

/// All rows but the last, each measurement on a fresh member.
fn alone(start: impl Fn(&Scratch) -> Alone) -> anyhow::Result<Vec<f64>> {
    let fresh = |measure: Measure<'_>| {
        let scratch = Scratch::new();
        let (address, process, _member) = start(&scratch);
        measure(address, process, &scratch)
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let figures = [
        fresh(&|address, process, scratch| {
            V3::new(address)
                .put("key", str::from_utf8(&VALUE)?)
                .map_err(anyhow::Error::msg)?;
            let range = RangeRequest {
                key: "key".into(),
                ..RangeRequest::default()
            };
            requests((address, process), "Range", &range, scratch)
        })?,
        fresh(&|address, process, scratch| {
            requests((address, process), "Put", &put("key".to_owned()), scratch)
        })?,
        fresh(&|address, _, _| Ok(vec![runtime.block_on(grpc::fan_out(address))?]))?,
        fresh(&|address, process, _| {
            runtime.block_on(grpc::fill(address, KEYS))?;
            let filled = resident_mebibytes(process);
            ensure!(runtime.block_on(grpc::list(address))? == KEYS, "keys are missing");
            Ok(vec![filled, resident_mebibytes(process)])
        })?,
    ];
    Ok(figures.concat())
}

fn put(key: String) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: VALUE[..].into(),
        ..PutRequest::default()
    }
}

/// Requests a second, and the server's processor time for each: the better of two rounds.
fn requests(
    (address, process): (SocketAddr, u32),
    method: &str,
    request: &impl Message,
    scratch: &Scratch,
) -> anyhow::Result<Vec<f64>> {
    let body = scratch.join("request");
    std::fs::write(&body, berth_grpc::framed(request))?;
    let mut best = vec![0.0, 0.0];
    for _ in 0..rounds(2) {
        let (done_before, cpu_before, begun) =
            (handled(address, method)?, cpu_seconds(process), Instant::now());
        let load = Command::new("h2load")
            .args(["-t1", "-c", CONNECTIONS, "-D", &seconds().to_string()])
            .args(["-H", "content-type: application/grpc", "-H", "te: trailers", "-d"])
            .arg(&body)
            .arg(format!("http://{address}/etcdserverpb.KV/{method}"))
            .output()
            .context("h2load")?;
        ensure!(
            load.status.success(),
            "h2load: {}",
            String::from_utf8_lossy(&load.stderr)
        );
        let (time, cpu) = (begun.elapsed().as_secs_f64(), cpu_seconds(process) - cpu_before);
        let done = handled(address, method)? - done_before;
        ensure!(done > 0.0, "no {method} has succeeded");
        if done / time > best[0] {
            best = vec![done / time, cpu * 1e6 / done];
        }
    }
    Ok(best)
}

/// The calls of a method that have succeeded. h2load does not look at gRPC's status.
fn handled(address: SocketAddr, method: &str) -> anyhow::Result<f64> {
    let page = berth_harness::request(address, "GET", "/metrics", &[], b"")?.text();
    let name = format!("grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"{method}\",");
    let line = page.lines().find(|line| line.starts_with(&name));
    Ok(line
        .and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .unwrap_or(0.0))
}

fn our_gaps(berth: &Berth) -> anyhow::Result<f64> {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(berth, &scratch, 3, &[]);
    cluster.wait_all();
    let gaps = (0..rounds(KILLS)).map(|_| {
        let (leader, clients) = (cluster.leader(), cluster.clients());
        let gap = crate::cluster::gap(write, &clients, leader, || cluster.kill(leader))?;
        cluster.restart(leader);
        cluster.wait_healthy(leader);
        Ok(gap.as_secs_f64() * 1e3)
    });
    Ok(median(gaps.collect::<anyhow::Result<_>>()?))
}

fn their_gaps() -> anyhow::Result<f64> {
    let scratch = Scratch::new();
    let mut cluster = EtcdCluster::start(&scratch, 3);
    let clients: Vec<SocketAddr> = (0..3).map(|at| cluster.client(at)).collect();
    let gaps = (0..rounds(KILLS)).map(|_| {
        let leader = cluster.leader();
        let gap = crate::cluster::gap(write, &clients, leader, || cluster.kill(leader))?;
        cluster.restart(leader);
        crate::cluster::calm(write, &clients, leader)?;
        Ok(gap.as_secs_f64() * 1e3)
    });
    Ok(median(gaps.collect::<anyhow::Result<_>>()?))
}

fn write(address: SocketAddr) -> bool {
    let client = V3 {
        patience: PATIENCE,
        ..V3::new(address)
    };
    client.put("gap", "1").is_ok()
}
