//! Benchmarks the v3 API against the newest packaged etcd: request throughput, watch events, memory and
//! leader failover.

mod grpc;

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_etcd3::Message;
use berth_etcd3::kv::{PutRequest, RangeRequest};
use berth_harness::{Berth, Cluster, Etcd, EtcdCluster, Scratch, Store, V3JsonClient, reference_version};

use crate::load::measurement_seconds;
use crate::stats::{
    anonymous_mebibytes, configured_rounds, cpu_seconds, drop_page_cache, mapped_executable_files, median, print_table,
    resident_mebibytes,
};

const CONNECTION_COUNT: &str = "64";
const PUT_VALUE: [u8; 64] = [b'v'; 64];
const KEY_COUNT: usize = 100_000;
/// How many times each workload is run; the best result is reported.
const ROUNDS_PER_WORKLOAD: usize = 5;
/// How many times the leader is killed, and the timeout for one write before trying the next member.
const LEADER_KILL_COUNT: usize = 9;
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

const MEASUREMENT_LABELS: [&str; 9] = [
    "Range, requests per second",
    "Range, CPU µs",
    "Put, requests per second",
    "Put, CPU µs",
    "events per second to 1,000 watchers",
    "MiB with 100,000 keys",
    "MiB excluding file-backed pages",
    "MiB after listing all keys",
    "median write downtime after a leader kill, ms",
];

/// A single-member server, stopped on drop.
pub(crate) struct SingleMember {
    address: SocketAddr,
    process: u32,
    _member: Box<dyn std::any::Any>,
    scratch: Scratch,
}

impl SingleMember {
    /// A server that the caller keeps running.
    pub(crate) fn running_at(address: SocketAddr, process: u32) -> Self {
        Self {
            address,
            process,
            _member: Box::new(()),
            scratch: Scratch::new(),
        }
    }
}

/// A server being benchmarked: Berth or a release of etcd.
struct BenchmarkedServer {
    name: String,
    /// For each workload in [`WORKLOADS`]: its own single-member server and the results of its best round.
    loaded: Vec<(SingleMember, Vec<f64>)>,
    /// The memory and failover downtime results, printed after the throughput results.
    others: Vec<f64>,
}

/// A function that runs a benchmark workload once and returns its measurements. The first is the throughput
/// per second, by which the best run is chosen.
pub(crate) type WorkloadFn = fn(&SingleMember) -> anyhow::Result<Vec<f64>>;

const WORKLOADS: [WorkloadFn; 3] = [measure_range_requests, measure_put_requests, measure_watch_events];

impl BenchmarkedServer {
    /// Measures a server's memory use, which does not depend on machine speed, and starts the instances for
    /// its load benchmarks.
    fn new(name: String, start: impl Fn(Scratch) -> SingleMember, downtime: f64) -> anyhow::Result<BenchmarkedServer> {
        let code = mapped_executable_files(start(Scratch::new()).process)?;
        code.iter().try_for_each(drop_page_cache)?;
        let others = [measure_memory(&start(Scratch::new()))?, vec![downtime]].concat();
        let loaded = WORKLOADS.map(|_| (start(Scratch::new()), Vec::new())).into();
        Ok(BenchmarkedServer { name, loaded, others })
    }

    fn results(&self) -> Vec<f64> {
        let best = self.loaded.iter().flat_map(|(_, best)| best);
        best.chain(&self.others).copied().collect()
    }
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "# v3: 64-byte values, {CONNECTION_COUNT} connections, {} s each, load by h2load -t1",
        measurement_seconds()
    );
    let berth = Berth::new(crate::berth_program()?);
    let start = |scratch| {
        let store = Store::start(&berth, &scratch);
        SingleMember {
            address: store.address(),
            process: store.id(),
            _member: Box::new(store),
            scratch,
        }
    };
    let mut all = vec![BenchmarkedServer::new(
        "Berth".to_owned(),
        start,
        measure_berth_failover(&berth)?,
    )?];
    let start = |scratch| {
        let etcd = Etcd::start(&scratch);
        SingleMember {
            address: etcd.address(),
            process: etcd.id(),
            _member: Box::new(etcd),
            scratch,
        }
    };
    all.push(BenchmarkedServer::new(
        format!("etcd {}", reference_version("etcd")),
        start,
        measure_etcd_failover()?,
    )?);
    // Alternate between Berth and etcd in every round for a fair comparison, because a shared machine's speed
    // varies from minute to minute.
    for (at, load) in WORKLOADS.iter().enumerate() {
        for _ in 0..configured_rounds(ROUNDS_PER_WORKLOAD) {
            for (member, best) in all.iter_mut().map(|contender| &mut contender.loaded[at]) {
                let results = load(member)?;
                if results.first() > best.first() {
                    *best = results;
                }
            }
        }
    }
    print_results(&all[0], &all[1..]);
    Ok(())
}

fn print_results(berth: &BenchmarkedServer, peers: &[BenchmarkedServer]) {
    let (mut header, ours) = (vec!["metric", &berth.name], berth.results());
    let named = MEASUREMENT_LABELS.iter().zip(&ours);
    let mut rows: Vec<_> = named
        .map(|(label, ours)| vec![(*label).to_owned(), format_result(*ours)])
        .collect();
    for peer in peers {
        header.extend([&peer.name, "ratio"]);
        for ((row, ours), theirs) in rows.iter_mut().zip(&ours).zip(peer.results()) {
            row.extend([format_result(theirs), format!("{:.2}", ours / theirs)]);
        }
    }
    print_table(&header, &rows);
}

fn format_result(value: f64) -> String {
    format!("{value:.*}", usize::from(value < 100.0))
}

pub(crate) fn measure_range_requests(member: &SingleMember) -> anyhow::Result<Vec<f64>> {
    let written = V3JsonClient::new(member.address).put("key", str::from_utf8(&PUT_VALUE)?);
    written.map_err(anyhow::Error::msg)?;
    let range = RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    };
    measure_requests(member, "Range", &range)
}

pub(crate) fn measure_put_requests(member: &SingleMember) -> anyhow::Result<Vec<f64>> {
    measure_requests(member, "Put", &put_request("key".to_owned()))
}

pub(crate) fn measure_watch_events(member: &SingleMember) -> anyhow::Result<Vec<f64>> {
    Ok(vec![grpc::block_on(grpc::measure_watch_fanout(member.address))?])
}

pub(crate) fn measure_memory(&SingleMember { address, process, .. }: &SingleMember) -> anyhow::Result<Vec<f64>> {
    grpc::block_on(grpc::populate_keys(address, KEY_COUNT))?;
    let (filled, anonymous) = (resident_mebibytes(process), anonymous_mebibytes(process));
    ensure!(
        grpc::block_on(grpc::list_all_keys(address))? == KEY_COUNT,
        "keys are missing"
    );
    Ok(vec![filled, anonymous, resident_mebibytes(process)])
}

fn put_request(key: String) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: PUT_VALUE[..].into(),
        ..PutRequest::default()
    }
}

/// Measures requests per second and the server's CPU time per request.
fn measure_requests(member: &SingleMember, method: &str, request: &impl Message) -> anyhow::Result<Vec<f64>> {
    let (address, process, body) = (member.address, member.process, member.scratch.join("request"));
    std::fs::write(&body, berth_grpc::encode_framed_message(request))?;
    let (done_before, cpu_before, started) = (
        count_successful_calls(address, method)?,
        cpu_seconds(process),
        Instant::now(),
    );
    let load = Command::new("h2load")
        .args(["-t1", "-c", CONNECTION_COUNT, "-D", &measurement_seconds().to_string()])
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
    let (time, cpu) = (started.elapsed().as_secs_f64(), cpu_seconds(process) - cpu_before);
    let done = count_successful_calls(address, method)? - done_before;
    ensure!(done > 0.0, "no {method} has succeeded");
    Ok(vec![done / time, cpu * 1e6 / done])
}

/// The number of successful calls of a method, from the server's metrics, because h2load ignores the gRPC status.
fn count_successful_calls(address: SocketAddr, method: &str) -> anyhow::Result<f64> {
    let page = berth_harness::request(address, "GET", "/metrics", &[], b"")?.text();
    let name = format!("grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"{method}\",");
    let line = page.lines().find(|line| line.starts_with(&name));
    Ok(line
        .and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .unwrap_or(0.0))
}

fn measure_berth_failover(berth: &Berth) -> anyhow::Result<f64> {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(berth, &scratch, 3, &[]);
    cluster.wait_all_healthy();
    let gaps = (0..configured_rounds(LEADER_KILL_COUNT)).map(|_| {
        let (leader, clients) = (cluster.leader(), cluster.clients());
        let gap = crate::cluster::measure_downtime(try_put_key, &clients, leader, || cluster.kill(leader))?;
        cluster.restart(leader);
        cluster.wait_healthy(leader);
        Ok(gap.as_secs_f64() * 1e3)
    });
    Ok(median(gaps.collect::<anyhow::Result<_>>()?))
}

fn measure_etcd_failover() -> anyhow::Result<f64> {
    let scratch = Scratch::new();
    let mut cluster = EtcdCluster::start(&scratch, 3);
    let clients: Vec<SocketAddr> = (0..3).map(|at| cluster.client(at)).collect();
    let gaps = (0..configured_rounds(LEADER_KILL_COUNT)).map(|_| {
        let leader = cluster.leader();
        let gap = crate::cluster::measure_downtime(try_put_key, &clients, leader, || cluster.kill(leader))?;
        cluster.restart(leader);
        crate::cluster::wait_until_stable(try_put_key, &clients, leader)?;
        Ok(gap.as_secs_f64() * 1e3)
    });
    Ok(median(gaps.collect::<anyhow::Result<_>>()?))
}

pub(crate) fn try_put_key(address: SocketAddr) -> bool {
    let client = V3JsonClient {
        timeout: WRITE_TIMEOUT,
        ..V3JsonClient::new(address)
    };
    client.put("gap", "1").is_ok()
}
