//! Measures a host that has routes and names for 10,000 overlay addresses. The benchmark writes their claims on
//! behalf of a stopped host, since a running one would release claims that have no container.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_cluster_model::keys::document_key;
use berth_harness::{Hosts, request, until};
use berth_wire::transaction::Write;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockType, bind, recv, socket};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde_json::{Value, json};

use super::traffic::Namespace;
use super::{Row, STORE, TIMEOUT, milliseconds_since, ratio_row};
use crate::cluster_run::api_request;
use crate::stats::{cpu_seconds, median};

const FEW: u32 = 100;
const MANY: u32 = 10_000;
/// The number of single changes at each size. CPU time is counted in ticks of 10 ms, so it needs many.
const CHANGE_COUNT: u32 = 500;
/// After this many, the added claims are deleted, so that the size stays.
const BATCH_SIZE: u32 = 50;
/// Long enough for the save and the repair that follow the growth, which belong to no single change.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const SUBNET: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);
/// The netlink multicast group of route changes.
const RTMGRP_IPV4_ROUTE: u32 = 0x40;

/// Writes claims to the store of the calling thread's host.
struct Claims {
    hosts_key: String,
    network: Value,
    host: String,
}

impl Claims {
    fn commit(&self, writes: &[Write]) -> anyhow::Result<()> {
        let headers = [
            ("Berth-Hosts-Key", self.hosts_key.as_str()),
            ("Content-Type", "application/json"),
        ];
        let body = json!({ "writes": writes }).to_string();
        let response = request(STORE.into(), "POST", "/berth/transaction", &headers, body.as_bytes())?;
        ensure!(response.status < 300, "{}", response.text());
        Ok(())
    }

    fn write(&self, number: u32) -> Write {
        let claim = json!({
            "network": self.network,
            "container": format!("{number:064x}"),
            "host": self.host,
            "names": [format!("c{number}")],
            "running": true,
        });
        Write::set(claim_key(number), claim.to_string())
    }

    /// Grows to `count` claims, then adds single ones. Returns the milliseconds from a write to its route, and the
    /// milliseconds of CPU time that `process` uses for each, including its deletion.
    fn measure_changes(&self, count: u32, process: u32) -> anyhow::Result<(f64, f64)> {
        let writes = Vec::from_iter((0..count).map(|number| self.write(number)));
        writes.chunks(100).try_for_each(|chunk| self.commit(chunk))?;
        until("all routes", TIMEOUT, || is_routed(count - 1).then_some(()));
        std::thread::sleep(SETTLE_TIME);
        let changes = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
        bind(changes.as_raw_fd(), &NetlinkAddr::new(0, RTMGRP_IPV4_ROUTE))?;
        set_socket_timeout(&changes, Timeout::Recv, Some(TIMEOUT))?;
        let (used, mut times) = (cpu_seconds(process), Vec::new());
        let batch = count..count + BATCH_SIZE;
        for number in (0..CHANGE_COUNT).map(|change| count + change % BATCH_SIZE) {
            ensure!(!is_routed(number), "an address has a route before its claim");
            let started = Instant::now();
            self.commit(&[self.write(number)])?;
            while !is_routed(number) {
                recv(changes.as_raw_fd(), &mut [0], MsgFlags::empty()).context("waiting for a route")?;
            }
            times.push(milliseconds_since(started));
            if number + 1 == batch.end {
                self.commit(&Vec::from_iter(
                    batch.clone().map(|number| Write::delete(claim_key(number))),
                ))?;
                until("the routes to vanish", TIMEOUT, || {
                    (!batch.clone().any(is_routed)).then_some(())
                });
                while recv(changes.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}
            }
        }
        Ok((
            median(times),
            (cpu_seconds(process) - used) * 1e3 / f64::from(CHANGE_COUNT),
        ))
    }
}

fn claim_key(number: u32) -> String {
    document_key("addresses", address(number).to_string())
}

fn address(number: u32) -> Ipv4Addr {
    (SUBNET.to_bits() + 2 + number).into()
}

/// Connecting a UDP socket looks up the route and sends nothing.
fn is_routed(number: u32) -> bool {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).is_ok_and(|socket| socket.connect((address(number), 9)).is_ok())
}

/// The milliseconds from starting `berth` without tunnel, routes and rules until it is ready and has them again.
fn time_rebuild(hosts: &mut Hosts, host: &Namespace, count: u32) -> anyhow::Result<f64> {
    hosts.process(0).stop();
    hosts.kill_tunnel(0);
    host.shell("nft flush ruleset")?;
    host.enter(|| {
        until("the routes to vanish", TIMEOUT, || {
            (!is_routed(count - 1)).then_some(())
        });
        let started = Instant::now();
        hosts.start_host(0, "host0");
        until("the last route", TIMEOUT, || is_routed(count - 1).then_some(()));
        let time = milliseconds_since(started);
        ensure!((0..count).all(is_routed), "routes are missing");
        Ok(time)
    })
}

pub(super) fn measure(hosts: &mut Hosts) -> anyhow::Result<Vec<Row>> {
    let socket = hosts.path(0, "berth.sock");
    let ipam = json!({ "Config": [{ "Subnet": format!("{SUBNET}/18") }] });
    let overlay = json!({ "Name": "many", "Driver": "overlay", "IPAM": ipam });
    let config: Value = serde_json::from_slice(&std::fs::read(hosts.path(0, "data/cluster/host.json"))?)?;
    let report = api_request(&socket, "GET", "/berth/network", &Value::Null)?;
    let claims = Claims {
        hosts_key: config["key"].as_str().context("no hosts key")?.to_owned(),
        network: api_request(&socket, "POST", "/networks/create", &overlay)?["Id"].take(),
        host: report["hosts"][2]["id"].as_str().context("no third host")?.to_owned(),
    };
    hosts.process(2).stop();
    let host = Namespace::open(&format!("/run/netns/{}", hosts.lan.host_netns(0)))?;
    let mut at_size = |count| {
        // Only hosts with a lease have names. This write also waits for the store to have a leader.
        let lease = [Write::set(document_key("leases", &claims.host), "benchmark")];
        until("the store", TIMEOUT, || host.enter(|| claims.commit(&lease)).ok());
        let process = hosts.process(0).id();
        let (time, cpu) = host.enter(|| claims.measure_changes(count, process))?;
        anyhow::Ok([time, cpu, time_rebuild(hosts, &host, count)?])
    };
    let (few, many) = (at_size(FEW)?, at_size(MANY)?);
    let works = [
        "from a claim to its route",
        "CPU time of that change",
        "start and rebuild",
    ];
    let row = |(index, work): (usize, &str)| {
        let (work, baseline) = (format!("{MANY} addresses: {work}"), format!("{FEW} addresses"));
        ratio_row(&work, "ms", many[index], &baseline, few[index])
    };
    Ok(works.into_iter().enumerate().map(row).collect())
}
