//! Hosts that belong together, driven by docker's clients: one view of all containers, one store, and what happens when a host is cut
//! off, lost, copied or turned away. The names of some tests say which public report they come from.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod access;
mod ca_rotation;
mod cert_renewal;
mod commands;
mod copied_disk;
mod drain;
mod failover;
mod gateways;
mod handover;
mod host_loss;
mod join;
mod leave;
mod machines;
mod names;
mod nodes;
mod outages;
mod placement;
mod processes;
mod random;
mod recovery;
mod references;
mod rolling_upgrade;
mod secrets;
mod setup;
mod singletons;
mod socket;
mod status;
mod view;

use std::time::{Duration, Instant};

use berth_harness::{Berth, CommandOutput, DockerCli, Hosts, eventually, request, request_unix, until};
use serde_json::Value;

/// Longest wait for something that takes a moment.
const TIMEOUT: Duration = Duration::from_secs(30);

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// A request to the keys API of a host, at the address that its apps use.
fn store_request(hosts: &Hosts, host_index: u8, method: &str, target: &str, body: &str) -> Option<Value> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let address = "127.0.0.1:2379".parse().unwrap();
    let response = hosts.lan.on_host(host_index, || {
        request(address, method, target, &form, body.as_bytes())
    });
    response
        .ok()
        .filter(|response| response.status < 300)
        .map(|response| response.json())
}

/// Waits until a value that was written on one host is read on another.
fn expect_key(hosts: &Hosts, host_index: u8, key: &str, value: &str) {
    eventually(&format!("{key} on host {host_index}"), TIMEOUT, || {
        let response = store_request(hosts, host_index, "GET", &format!("/v2/keys/{key}"), "")?;
        (response["node"]["value"] == value).then_some(())
    });
}

fn put(hosts: &Hosts, host_index: u8, key: &str, value: &str) {
    until(&format!("a write on host {host_index}"), TIMEOUT, || {
        store_request(
            hosts,
            host_index,
            "PUT",
            &format!("/v2/keys/{key}"),
            &format!("value={value}"),
        )
    });
}

/// The hosts as `berth hosts` tells a program.
fn host_list(hosts: &Hosts, host_index: u8) -> Vec<Value> {
    let listed = hosts.berth(host_index, &["--output", "json", "hosts"]);
    serde_json::from_str(listed.ok()).unwrap()
}

/// A list from the own socket of a host. Waits poll these, and starting a client each time would cost ten times as much.
fn api_list(hosts: &Hosts, host_index: u8, target: &str) -> Vec<Value> {
    let response = request_unix(&hosts.path(host_index, "berth.sock"), "GET", target, &[], b"").unwrap();
    serde_json::from_value(response.json()).unwrap()
}

/// Waits until so many members have a vote.
fn expect_voters(hosts: &Hosts, count: usize) {
    eventually(&format!("{count} voters"), TIMEOUT, || {
        let members = store_request(hosts, 0, "GET", "/berth/members", "")?;
        let members = members["members"].as_array()?.clone();
        let voters = members
            .iter()
            .filter(|member| member["isLearner"] == false)
            .count();
        (voters == count).then_some(())
    });
}

/// Starts so many hosts and makes one cluster of them.
fn cluster(count: u8) -> Hosts {
    berth_harness::need_root();
    let hosts = Hosts::start(&berth(), count);
    hosts.join_all();
    expect_voters(&hosts, if count < 3 { 1 } else { 3 });
    hosts
}

/// A shell line that cuts a member off from the other members, and leaves its other ports open.
const BLOCK_PEER_PORT: &str = "for way in INPUT OUTPUT; do for side in sport dport; do iptables -A $way -p tcp --$side 2380 -j DROP; done; done";

/// Runs a shell line in the network of a host.
fn shell(hosts: &Hosts, host_index: u8, script: &str) {
    let mut command = std::process::Command::new("sh");
    hosts
        .lan
        .on_host(host_index, || {
            berth_harness::run(command.args(["-ec", script]), TIMEOUT)
        })
        .ok();
}

/// Waits until host `at` lists a host as silent.
fn expect_lost(hosts: &Hosts, host_index: u8, lost: u8) {
    eventually(&format!("host{lost} to be lost"), TIMEOUT, || {
        let is_lost = |row: &Value| row["host"]["name"] == format!("host{lost}") && row["silent"].is_u64();
        api_list(hosts, host_index, "/berth/hosts")
            .iter()
            .any(is_lost)
            .then_some(())
    });
}

/// Docker's client at the cluster's socket of a host.
fn cluster_socket(hosts: &Hosts, host_index: u8) -> DockerCli {
    hosts.cluster(host_index).remove(0)
}

/// Runs a container that sleeps, and ends at once when it is stopped. The flags are words with one blank between them.
fn run_sleeper(docker: &DockerCli, name: &str, flags: &str) -> CommandOutput {
    let args = format!("run -d --stop-signal KILL --name {name} {flags} app sleep 10000");
    docker.run(&args.split_whitespace().collect::<Vec<_>>())
}

/// Runs `work` while only one host takes containers. A soft constraint would not be certain on a busy machine.
fn schedule_only_on<T>(hosts: &Hosts, host_index: u8, work: impl FnOnce() -> T) -> T {
    let others =
        (0..u8::try_from(host_list(hosts, host_index).len()).unwrap()).filter(|other| *other != host_index);
    let set_others = |availability: &str| {
        for other in others.clone() {
            // What `docker node update` does, without starting a client.
            let (socket, node) = (
                hosts.path(host_index, "cluster.sock"),
                format!("/nodes/host{other}"),
            );
            let mut inspected = request_unix(&socket, "GET", &node, &[], b"").unwrap().json();
            inspected["Spec"]["Availability"] = availability.into();
            let target = format!("{node}/update?version={}", inspected["Version"]["Index"]);
            let response = request_unix(
                &socket,
                "POST",
                &target,
                &[],
                inspected["Spec"].to_string().as_bytes(),
            )
            .unwrap();
            assert_eq!(response.status, 200, "{}", response.text());
        }
    };
    set_others("pause");
    let result = work();
    set_others("active");
    result
}

/// Runs `berth` on a host, against the cluster socket.
fn berth_on_cluster_socket(hosts: &Hosts, host_index: u8, arguments: &[&str]) -> CommandOutput {
    let socket = format!("unix://{}", hosts.path(host_index, "cluster.sock").display());
    let mut command = hosts
        .binary()
        .command(&[&["--host", &socket], arguments].concat());
    hosts
        .lan
        .on_host(host_index, || berth_harness::run(&mut command, 2 * TIMEOUT))
}

/// The number of the host of a container.
fn host_of(docker: &DockerCli, name: &str) -> u8 {
    let host = docker.inspect(name, "/Node/Name");
    host.trim_start_matches("host").parse().unwrap()
}

/// The names of the containers that run on a host, sorted.
fn running_on(hosts: &Hosts, host_index: u8) -> Vec<String> {
    let name = |row: &Value| row["Names"][0].as_str().unwrap()[1..].to_owned();
    let mut names: Vec<String> = api_list(hosts, host_index, "/containers/json")
        .iter()
        .map(name)
        .collect();
    names.sort();
    names
}

/// What `docker ps` prints once these words are in it: a busy host may miss the second that it has for a list.
fn expect_listed(docker: &DockerCli, flags: &[&str], expected: &[&str]) -> String {
    until(&format!("{expected:?} in docker ps"), TIMEOUT, || {
        let rows = docker.ok(&[&["ps"], flags].concat());
        expected
            .iter()
            .all(|fragment| rows.contains(fragment))
            .then_some(rows)
    })
}

/// Waits until `berth why` says something of a container.
fn expect_why(hosts: &Hosts, host_index: u8, name: &str, expected: &str) {
    until(&format!("{expected:?} of {name}"), TIMEOUT, || {
        hosts
            .berth(host_index, &["why", name])
            .stdout
            .contains(expected)
            .then_some(())
    });
}

/// The addresses under which a port of a service is registered.
fn registered_addresses(hosts: &Hosts, host_index: u8, service: &str) -> Vec<String> {
    let response = store_request(
        hosts,
        host_index,
        "GET",
        &format!("/v2/keys/services/{service}"),
        "",
    )
    .unwrap_or_default();
    let nodes = response["node"]["nodes"].as_array().into_iter().flatten();
    nodes
        .filter_map(|node| node["value"].as_str().map(str::to_owned))
        .collect()
}

fn timed<T>(work: impl FnOnce() -> T) -> (Duration, T) {
    let started = Instant::now();
    let result = work();
    (started.elapsed(), result)
}
