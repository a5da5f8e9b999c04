//! Benchmarks the cluster network on three hosts: throughput, container starts, names, restarts and many addresses.

mod addresses;
mod baselines;
mod names;
pub(crate) mod traffic;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use berth_harness::{Berth, Hosts, until};
use serde_json::{Value, json};

use self::baselines::{RoutedHosts, Swarm};
use self::traffic::{Endpoint, Namespace, count_lost_packets, measure_throughput};
use crate::cluster::fetch_wal_counters;
use crate::cluster_run::api_request;
use crate::row::{self, Unit};
use crate::stats::{configured_rounds, median, print_table};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The client address of the store on each host.
pub(crate) const STORE: ([u8; 4], u16) = ([127, 0, 0, 1], 2379);
/// The name of the overlay network.
const OVERLAY: &str = "across";

type Row = Vec<String>;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("# network: three hosts in network namespaces on one machine");
    let mut hosts = start_three_hosts(&Berth::new(crate::berth_program()?));
    let show = |rows: Vec<Row>| print_table(&["work", "Berth", "compared with", "its figure", "ratio"], &rows);
    show(compare_starts(&hosts)?);
    let pair = start_pair(&hosts, "end")?;
    show(compare_throughput(&hosts, &pair)?);
    let mut rows = names::measure(&hosts)?;
    let (lost, sent) = count_lost_packets(&pair, || {
        for index in 0..2 {
            hosts.process(index).stop();
            hosts.start_host(index, &format!("host{index}"));
            wait_until_healthy(&hosts);
        }
    })?;
    rows.push(vec![
        "packets lost while `berth` restarts on the sender's host, then on the receiver's".to_owned(),
        format!("{lost} of {sent}"),
    ]);
    print_table(&["work", "figure"], &rows);
    show(addresses::measure(&mut hosts)?);
    Ok(())
}

/// Prints the rows of the performance page.
pub(crate) fn report() -> anyhow::Result<()> {
    let hosts = start_three_hosts(&Berth::new(crate::berth_program()?));
    wait_until_healthy(&hosts);
    create_overlay(&hosts.path(0, "berth.sock"))?;
    let compare = |mode: &str, peer: &str, pairs: [&[Endpoint; 2]; 2]| {
        let work = format!("one TCP stream, {mode}");
        row::compare(&work, peer, Unit::Rate(" Mbit/s"), |side| {
            measure_throughput(pairs[side])
        })
    };
    let routed = RoutedHosts::start()?;
    compare(
        &encrypted_mode(&hosts)?,
        "wireguard-go",
        [&start_pair(&hosts, "end")?, &routed.wireguard],
    )?;
    set_mode(&hosts, "plain");
    let plain = start_pair(&hosts, "plain")?;
    compare("`plain`", "direct routes", [&plain, &routed.containers])?;
    compare("`plain`", "Swarm", [&plain, &Swarm::start()?.containers])
}

/// Starts a container in the overlay on each of the first two hosts.
pub(crate) fn start_pair(hosts: &Hosts, name: &str) -> anyhow::Result<[Endpoint; 2]> {
    let on_host = |index| start_endpoint(&hosts.path(index, "berth.sock"), &format!("{name}{index}"), OVERLAY);
    Ok([on_host(0)?, on_host(1)?])
}

/// Names the WireGuard that the hosts use.
fn encrypted_mode(hosts: &Hosts) -> anyhow::Result<String> {
    let report = api_request(&hosts.path(0, "berth.sock"), "GET", "/berth/network", &Value::Null)?;
    let backend = report["hosts"][0]["backend"].as_str().context("no backend")?;
    Ok(format!("encrypted ({backend})"))
}

fn ratio_row(work: &str, unit: &str, ours: f64, baseline: &str, theirs: f64) -> Row {
    vec![
        work.to_owned(),
        format!("{ours:.1} {unit}"),
        baseline.to_owned(),
        format!("{theirs:.1} {unit}"),
        format!("{:.2}", ours / theirs),
    ]
}

fn milliseconds_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

/// Starts a cluster that survives the loss of a host.
pub(crate) fn start_three_hosts(berth: &Berth) -> Hosts {
    let hosts = Hosts::start(berth, 3);
    hosts.join_all();
    until("three voting members", TIMEOUT, || {
        let members = hosts.run_berth(0, &["member", "list"]).stdout;
        (members.matches("name=host").count() == 3 && !members.contains("isLearner=true")).then_some(())
    });
    hosts
}

pub(crate) fn wait_until_healthy(hosts: &Hosts) {
    until("`berth network check` to succeed", TIMEOUT, || {
        (hosts.run_berth(0, &["network", "check"]).code == 0).then_some(())
    });
}

fn set_mode(hosts: &Hosts, mode: &str) {
    hosts.set_network(mode).ok();
    wait_until_healthy(hosts);
}

pub(crate) fn create_overlay(socket: &Path) -> anyhow::Result<()> {
    let body = json!({ "Name": OVERLAY, "Driver": "overlay", "Attachable": true });
    api_request(socket, "POST", "/networks/create", &body).map(drop)
}

/// Creates and starts a container that listens on port 80.
fn start_container(socket: &Path, name: &str, network: &str) -> anyhow::Result<()> {
    let body = json!({
        "Image": "app",
        "Cmd": ["busybox", "httpd", "-f"],
        "StopSignal": "SIGKILL",
        "ExposedPorts": { "80/tcp": {} },
        "HostConfig": { "NetworkMode": network },
    });
    api_request(socket, "POST", &format!("/containers/create?name={name}"), &body)?;
    api_request(socket, "POST", &format!("/containers/{name}/start"), &Value::Null).map(drop)
}

fn remove_container(socket: &Path, name: &str) -> anyhow::Result<()> {
    api_request(socket, "DELETE", &format!("/containers/{name}?force=1"), &Value::Null).map(drop)
}

fn inspect(socket: &Path, name: &str) -> anyhow::Result<Value> {
    api_request(socket, "GET", &format!("/containers/{name}/json"), &Value::Null)
}

pub(crate) fn start_endpoint(socket: &Path, name: &str, network: &str) -> anyhow::Result<Endpoint> {
    start_container(socket, name, network)?;
    find_endpoint(socket, name, network)
}

pub(crate) fn find_endpoint(socket: &Path, name: &str, network: &str) -> anyhow::Result<Endpoint> {
    let container = inspect(socket, name)?;
    let address = container["NetworkSettings"]["Networks"][network]["IPAddress"].as_str();
    Ok(Endpoint {
        namespace: Namespace::open(&format!("/proc/{}/ns/net", container["State"]["Pid"]))?,
        address: address.context("the container has no address")?.parse()?,
    })
}

/// The median milliseconds and the mean Raft log entries of a create and start. Entries include lease renewals.
fn measure_starts(hosts: &Hosts, network: &str) -> anyhow::Result<(f64, f64)> {
    let socket = hosts.path(0, "berth.sock");
    let counters = || hosts.lan.on_host(0, || fetch_wal_counters(STORE.into()));
    let names = Vec::from_iter((0..configured_rounds(50)).map(|round| format!("start{round}")));
    // The first start in an overlay also creates its bridge.
    start_container(&socket, "first", network)?;
    // Let the announcer, when it is idle, delete the empty directories of the previous batch.
    let mut last = (0.0, Instant::now());
    until("an idle store", Duration::from_secs(60), || {
        let writes = counters().ok()?.0;
        if writes > last.0 {
            last = (writes, Instant::now());
        }
        (last.1.elapsed() > Duration::from_millis(500)).then_some(())
    });
    let (before, mut times) = (counters()?.0, Vec::new());
    for name in &names {
        let started = Instant::now();
        start_container(&socket, name, network)?;
        times.push(milliseconds_since(started));
    }
    let writes = (counters()?.0 - before) / names.len() as f64;
    remove_container(&socket, "first")?;
    names.iter().try_for_each(|name| remove_container(&socket, name))?;
    Ok((median(times), writes))
}

/// Leaves the network encrypted, with the overlay.
fn compare_starts(hosts: &Hosts) -> anyhow::Result<Vec<Row>> {
    let socket = hosts.path(0, "berth.sock");
    api_request(&socket, "POST", "/networks/create", &json!({ "Name": "near" }))?;
    set_mode(hosts, "off");
    let (default, bridge) = (measure_starts(hosts, "bridge")?, measure_starts(hosts, "near")?);
    set_mode(hosts, "encrypted");
    create_overlay(&socket)?;
    let mut rows = Vec::new();
    for (kind, network, baseline, off) in [
        ("the default network", "bridge", "`off`", default),
        ("a bridge network", "near", "`off`", bridge),
        ("an overlay", OVERLAY, "a bridge network, `off`", bridge),
    ] {
        let on = measure_starts(hosts, network)?;
        let work = format!("create and start in {kind}");
        rows.push(ratio_row(&work, "ms", on.0, baseline, off.0));
        rows.push(ratio_row(&work, "store writes", on.1, baseline, off.1));
    }
    Ok(rows)
}

/// Alternates between Berth and the baseline, so that other load on the machine affects both.
fn throughput_row(mode: &str, ours: &[Endpoint; 2], baseline: &str, theirs: &[Endpoint; 2]) -> anyhow::Result<Row> {
    let rounds = (0..configured_rounds(5).min(5)).map(|_| {
        let other = measure_throughput(theirs).with_context(|| baseline.to_owned())?;
        Ok((measure_throughput(ours)?, other))
    });
    let (ours, theirs) = rounds.collect::<anyhow::Result<(Vec<f64>, Vec<f64>)>>()?;
    let work = format!("one TCP stream, {mode}");
    Ok(ratio_row(&work, "Mbit/s", median(ours), baseline, median(theirs)))
}

fn compare_throughput(hosts: &Hosts, encrypted: &[Endpoint; 2]) -> anyhow::Result<Vec<Row>> {
    let routed = RoutedHosts::start()?;
    let mode = encrypted_mode(hosts)?;
    let mut rows = vec![throughput_row(
        &mode,
        encrypted,
        "wireguard-go alone",
        &routed.wireguard,
    )?];
    set_mode(hosts, "plain");
    // Only new containers get routes with the larger MTU.
    let on_host = |index| start_endpoint(&hosts.path(index, "berth.sock"), &format!("plain{index}"), OVERLAY);
    let plain = [on_host(0)?, on_host(1)?];
    rows.push(throughput_row("`plain`", &plain, "direct routes", &routed.containers)?);
    match Swarm::start() {
        Ok(swarm) => rows.push(throughput_row("`plain`", &plain, "Swarm's overlay", &swarm.containers)?),
        Err(error) => println!("\nskipped: Swarm's overlay does not run here: {error:#}"),
    }
    set_mode(hosts, "encrypted");
    Ok(rows)
}
