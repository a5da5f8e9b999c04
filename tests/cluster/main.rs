//! Multi-host cluster tests driven by the Docker CLI: a single view of all containers, a shared store, and
//! hosts that are partitioned, lost, cloned or rejected. Some tests cite the public bug report that they
//! reproduce.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod access;
mod alerts;
mod backups;
mod ca_rotation;
mod cert_renewal;
mod clocks;
mod cluster_commands;
mod commands;
mod container_identity;
mod copied_disk;
mod credentials;
mod crowd;
mod disks;
mod drain;
mod examples;
mod failover;
mod gateways;
mod handover;
mod history;
mod host_loss;
mod https;
mod join;
mod kept_logs;
mod keys_socket;
mod leave;
mod local_users;
mod log_defaults;
mod log_search;
mod machines;
mod monitoring;
mod names;
mod network;
mod nodes;
mod openapi;
mod other_releases;
mod outages;
mod people;
mod placement;
mod power;
mod problem_commands;
mod problems;
mod procedures;
mod processes;
mod projects;
mod promises;
mod protection;
mod quorum;
mod random;
mod recovery;
mod references;
mod rolling_upgrade;
mod secrets;
mod services;
mod setup;
mod singletons;
mod sites;
mod socket;
mod status;
mod stored_data;
mod surplus;
mod terminal;
mod usage;
mod view;
mod volumes;

use std::time::Duration;

use berth_harness::{Berth, CommandOutput, DockerCli, Hosts, eventually, request, request_unix, until};
use serde_json::Value;

/// Default timeout for waits and commands.
const TIMEOUT: Duration = Duration::from_secs(30);

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// Sends a request to a host's store at the loopback address that applications use. Returns the JSON body on success.
fn store_request(hosts: &Hosts, host_index: u8, method: &str, target: &str, body: &str) -> Option<Value> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let address = "127.0.0.1:2379".parse().unwrap();
    let response = hosts
        .lan
        .on_host(host_index, || request(address, method, target, &form, body.as_bytes()));
    response
        .ok()
        .filter(|response| response.status < 300)
        .map(|response| response.json())
}

/// Waits until a key has the given value when read on this host.
fn expect_key(hosts: &Hosts, host_index: u8, key: &str, value: &str) {
    eventually(&format!("{key} on host {host_index}"), TIMEOUT, || {
        let response = store_request(hosts, host_index, "GET", &format!("/v2/keys/{key}"), "")?;
        (response["node"]["value"] == value).then_some(())
    });
}

fn put_key(hosts: &Hosts, host_index: u8, key: &str, value: &str) {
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

/// The JSON output of `berth hosts`.
fn host_list(hosts: &Hosts, host_index: u8) -> Vec<Value> {
    let listed = hosts.run_berth(host_index, &["--output", "json", "hosts"]);
    serde_json::from_str(listed.ok()).unwrap()
}

/// Fetches a list from a host's local socket. Wait loops poll this, and spawning a CLI each time would cost
/// ten times as much.
fn fetch_json_list(hosts: &Hosts, host_index: u8, target: &str) -> Vec<Value> {
    let response = request_unix(&hosts.path(host_index, "berth.sock"), "GET", target, &[], b"").unwrap();
    serde_json::from_value(response.json()).unwrap()
}

/// Waits until the store has `count` voting members.
fn expect_voters(hosts: &Hosts, count: usize) {
    eventually(&format!("{count} voters"), TIMEOUT, || {
        let members = store_request(hosts, 0, "GET", "/berth/members", "")?;
        let members = members["members"].as_array()?.clone();
        let voters = members.iter().filter(|member| member["isLearner"] == false).count();
        (voters == count).then_some(())
    });
}

/// Starts `count` hosts and joins them into one cluster.
fn start_cluster(count: u8) -> Hosts {
    berth_harness::need_root();
    let hosts = Hosts::start(&berth(), count);
    hosts.join_all();
    expect_voters(&hosts, if count < 3 { 1 } else { 3 });
    hosts
}

/// A shell script that blocks a member's Raft peer port and leaves its other ports open.
const BLOCK_PEER_PORT_SCRIPT: &str =
    "for way in INPUT OUTPUT; do for side in sport dport; do iptables -A $way -p tcp --$side 2380 -j DROP; done; done";

/// Runs a shell script in a host's network namespace.
fn run_shell_on_host(hosts: &Hosts, host_index: u8, script: &str) {
    let mut command = std::process::Command::new("sh");
    hosts
        .lan
        .on_host(host_index, || {
            berth_harness::run(command.args(["-ec", script]), TIMEOUT)
        })
        .ok();
}

/// Waits until host `host_index` lists host `lost` as unresponsive.
fn wait_until_host_is_lost(hosts: &Hosts, host_index: u8, lost: u8) {
    eventually(&format!("host{lost} to be lost"), TIMEOUT, || {
        let is_lost = |row: &Value| row["host"]["name"] == format!("host{lost}") && row["silent"].is_u64();
        fetch_json_list(hosts, host_index, "/berth/hosts")
            .iter()
            .any(is_lost)
            .then_some(())
    });
}

/// Waits until host `host_index` has a status report of host `reporter` with `count` running containers. No
/// container command waits for that report.
fn expect_reported_running(hosts: &Hosts, host_index: u8, reporter: u8, count: usize) {
    eventually(
        &format!("{count} containers in the report of host{reporter}"),
        TIMEOUT,
        || {
            let rows = fetch_json_list(hosts, host_index, "/berth/hosts");
            (rows.get(usize::from(reporter))?["running"] == count).then_some(())
        },
    );
}

/// Waits until the store has a placed container as running, so that a drain moves it. `docker start` waits for
/// that only if the container fails over.
fn expect_recorded_as_running(hosts: &Hosts, name: &str) {
    let key = format!(
        "containers/{}/report",
        cluster_docker_cli(hosts, 0).inspect(name, "/Id")
    );
    until(&format!("the start of {name} in the store"), TIMEOUT, || {
        let report = join::cluster_key_request(hosts, "GET", &key, "").json();
        report["node"]["value"]
            .as_str()?
            .contains(r#""activity":"running""#)
            .then_some(())
    });
}

/// A Docker client for a host's cluster socket.
fn cluster_docker_cli(hosts: &Hosts, host_index: u8) -> DockerCli {
    hosts.cluster_docker_clis(host_index).remove(0)
}

/// Runs a `sleep` container that exits immediately when stopped. `flags` is split at whitespace.
fn run_sleep_container(docker: &DockerCli, name: &str, flags: &str) -> CommandOutput {
    let args = format!("run -d --stop-signal KILL --name {name} {flags} app sleep 10000");
    docker.run(&args.split_whitespace().collect::<Vec<_>>())
}

/// Runs `work` with scheduling paused on all other hosts, so that new containers land on `host_index`. A soft
/// placement constraint is unreliable on a busy machine.
fn schedule_only_on<T>(hosts: &Hosts, host_index: u8, work: impl FnOnce() -> T) -> T {
    let others = (0..u8::try_from(host_list(hosts, host_index).len()).unwrap()).filter(|other| *other != host_index);
    let set_others = |availability: &str| {
        for other in others.clone() {
            // Equivalent to `docker node update`, without spawning the CLI.
            let (socket, node) = (hosts.path(host_index, "cluster.sock"), format!("/nodes/host{other}"));
            let mut inspected = request_unix(&socket, "GET", &node, &[], b"").unwrap().json();
            inspected["Spec"]["Availability"] = availability.into();
            let target = format!("{node}/update?version={}", inspected["Version"]["Index"]);
            let response =
                request_unix(&socket, "POST", &target, &[], inspected["Spec"].to_string().as_bytes()).unwrap();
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
    let mut command = hosts.command(host_index, "cluster.sock", arguments);
    hosts
        .lan
        .on_host(host_index, || berth_harness::run(&mut command, 2 * TIMEOUT))
}

/// The index of the host that a container is on.
fn container_host_index(docker: &DockerCli, name: &str) -> u8 {
    let host = docker.inspect(name, "/Node/Name");
    host.trim_start_matches("host").parse().unwrap()
}

/// The names of the containers that run on a host, sorted.
fn containers_running_on(hosts: &Hosts, host_index: u8) -> Vec<String> {
    let name = |row: &Value| row["Names"][0].as_str().unwrap()[1..].to_owned();
    let mut names: Vec<String> = fetch_json_list(hosts, host_index, "/containers/json")
        .iter()
        .map(name)
        .collect();
    names.sort();
    names
}

/// Polls `docker ps` until its output contains all `expected` strings, and returns it. Polling is needed
/// because the cluster-wide listing waits only one second for each host.
fn wait_until_ps_contains(docker: &DockerCli, flags: &[&str], expected: &[&str]) -> String {
    until(&format!("{expected:?} in docker ps"), TIMEOUT, || {
        let rows = docker.ok(&[&["ps"], flags].concat());
        expected.iter().all(|fragment| rows.contains(fragment)).then_some(rows)
    })
}

/// Waits until the output of `berth why` for a container contains `expected`.
fn expect_berth_why_contains(hosts: &Hosts, host_index: u8, name: &str, expected: &str) {
    until(&format!("{expected:?} in berth why {name}"), TIMEOUT, || {
        berth_harness::mentions(&hosts.run_berth(host_index, &["why", name]).stdout, expected).then_some(())
    });
}

/// The addresses registered under `/services/<service>`.
fn registered_addresses(hosts: &Hosts, host_index: u8, service: &str) -> Vec<String> {
    let response =
        store_request(hosts, host_index, "GET", &format!("/v2/keys/services/{service}"), "").unwrap_or_default();
    let nodes = response["node"]["nodes"].as_array().into_iter().flatten();
    nodes
        .filter_map(|node| node["value"].as_str().map(str::to_owned))
        .collect()
}
