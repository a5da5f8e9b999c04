//! The cluster network, on hosts with strict reverse path filtering. The LAN's bridge namespace is their
//! router and the outside world.

mod balancing;
mod examples;
mod faults;
mod isolation;
mod overlays;
pub(crate) mod sockets;
mod switching;

use std::cell::RefCell;
use std::fmt::{self, Debug};
use std::net::Ipv4Addr;

use berth_harness::{CommandOutput, DockerCli, Hosts, need_root, request_unix, until};
use serde_json::Value;

use self::sockets::Namespace;
use crate::join::cluster_key_request;
use crate::{TIMEOUT, berth, containers_running_on, expect_voters, run_shell_on_host, run_sleep_container};

/// Starts three hosts with these flags, without joining them.
fn start_hosts(flags: [&[&str]; 3]) -> Hosts {
    need_root();
    let hosts = Hosts::start_with(&berth(), &flags);
    run_on_all(
        &hosts,
        "ip route add default via 192.0.2.254; echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter",
    );
    hosts
}

fn run_on_all(hosts: &Hosts, script: &str) {
    (0..3).for_each(|index| run_shell_on_host(hosts, index, script));
}

fn join_encrypted(hosts: &Hosts) {
    hosts.join_all();
    expect_voters(hosts, 3);
    expect_published_paths(hosts, 3);
    expect_healthy(hosts);
}

pub(crate) fn start_encrypted() -> Hosts {
    let hosts = start_hosts([&[]; 3]);
    join_encrypted(&hosts);
    hosts
}

fn set_mode(hosts: &Hosts, mode: &str) -> CommandOutput {
    hosts.set_network(mode)
}

fn berth_line(hosts: &Hosts, index: u8, line: &str) -> CommandOutput {
    hosts.run_berth(index, &line.split_whitespace().collect::<Vec<_>>())
}

fn docker_line(docker: &DockerCli, line: &str) -> CommandOutput {
    docker.run(&line.split_whitespace().collect::<Vec<_>>())
}

/// Runs `docker` against a host's own socket.
fn docker_on(hosts: &Hosts, index: u8, line: &str) -> CommandOutput {
    docker_line(&hosts.docker(index)[0], line)
}

/// Checks a command's exit code, and that either stream contains each fragment.
#[track_caller]
pub(crate) fn assert_prints(output: &CommandOutput, code: i32, fragments: &[&str]) {
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(
        output.code == code
            && fragments
                .iter()
                .all(|fragment| berth_harness::mentions(&text, fragment)),
        "expected {code} and {fragments:?}: {output:?}"
    );
}

/// Waits until `check` accepts the polled value. A timeout shows the last one.
#[track_caller]
pub(crate) fn expect_that<T: Debug>(mut poll: impl FnMut() -> T, check: impl Fn(&T) -> bool) -> T {
    struct Last(RefCell<String>);
    impl fmt::Display for Last {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str(&self.0.borrow())
        }
    }
    let (last, caller) = (Last(RefCell::default()), std::panic::Location::caller());
    until(&last, TIMEOUT, || {
        let value = poll();
        last.0
            .replace(format!("the condition at {caller}, and last got {value:?}"));
        check(&value).then_some(value)
    })
}

#[track_caller]
pub(crate) fn expect_eq<T: Debug + PartialEq<U>, U>(poll: impl FnMut() -> T, expected: U) {
    expect_that(poll, |value| *value == expected);
}

/// Waits until `to` responds to `from` and sees its own address.
#[track_caller]
fn expect_direct(from: &Namespace, to: &Namespace) {
    let response = format!("{} {}", to.name, from.address);
    expect_eq(|| from.tcp(to.address, 80), response.as_str());
    expect_eq(|| from.udp(to.address, 80, 100), response.as_str());
}

/// Waits until `berth network check` succeeds.
#[track_caller]
pub(crate) fn expect_healthy(hosts: &Hosts) -> CommandOutput {
    expect_that(|| berth_line(hosts, 0, "network check"), |output| output.code == 0)
}

/// The documents in a directory of the cluster's keys, which may not exist yet.
pub(crate) fn stored_documents(hosts: &Hosts, directory: &str) -> Vec<Value> {
    let mut nodes = vec![cluster_key_request(hosts, "GET", "?recursive=true", "").json()["node"].take()];
    let (prefix, mut documents) = (format!("/_berth/cluster/{directory}/"), Vec::new());
    while let Some(node) = nodes.pop() {
        nodes.extend(node["nodes"].as_array().into_iter().flatten().rev().cloned());
        let is_below = node["key"].as_str().is_some_and(|key| key.starts_with(&prefix));
        if let Some(text) = node["value"].as_str().filter(|_| is_below) {
            documents.push(serde_json::from_str(text).unwrap());
        }
    }
    documents
}

/// Waits until the scheduler knows that `count` hosts reach each other. A join waits only 2 s for that, and
/// `berth network check` sends its own probes.
#[track_caller]
pub(crate) fn expect_published_paths(hosts: &Hosts, count: usize) {
    expect_that(
        || stored_documents(hosts, "tunnels"),
        |tunnels| are_paths_published(tunnels, count),
    );
}

/// Whether the stored tunnel documents say that `count` hosts reach each other.
pub(crate) fn are_paths_published(tunnels: &[Value], count: usize) -> bool {
    let reaches_all = |tunnel: &Value| tunnel["reachable"].as_array().map_or(0, Vec::len) + 1 == count;
    tunnels.len() == count && tunnels.iter().all(reaches_all)
}

/// A host's entry in its own network report.
pub(crate) fn host_report(hosts: &Hosts, index: u8) -> Value {
    let response = request_unix(&hosts.path(index, "berth.sock"), "GET", "/berth/network", &[], b"");
    let report = response.unwrap().json();
    let mut entries = report["hosts"].as_array().into_iter().flatten();
    let own = entries.find(|host| host["name"] == format!("host{index}"));
    own.cloned().unwrap_or_default()
}

/// Whether `subnet` is a string in CIDR notation that contains `address`.
pub(crate) fn is_in(subnet: &Value, address: Ipv4Addr) -> bool {
    let parts = subnet.as_str().and_then(|text| text.split_once('/'));
    parts.is_some_and(|(first, length)| {
        let difference = first.parse::<Ipv4Addr>().unwrap().to_bits() ^ address.to_bits();
        difference.leading_zeros() >= length.parse().unwrap()
    })
}

/// The gateway of the /22 that contains `address`.
fn gateway_of(address: Ipv4Addr) -> Ipv4Addr {
    (address.to_bits() & !1023 | 1).into()
}

fn host(hosts: &Hosts, index: u8) -> Namespace {
    hosts.lan.on_host(index, || Namespace::current(&format!("host{index}")))
}

fn outside(hosts: &Hosts) -> Namespace {
    hosts.lan.run_in_bridge_netns(|| Namespace::current("outside"))
}

fn pid_of(hosts: &Hosts, index: u8, name: &str) -> i32 {
    hosts.docker(index)[0].inspect(name, "/State/Pid").parse().unwrap()
}

/// Waits until a container runs on one of `candidates`, and serves port 80 in it.
#[track_caller]
fn find_container(hosts: &Hosts, candidates: &[u8], name: &str) -> (u8, Namespace) {
    let on_host = |index: &u8| {
        containers_running_on(hosts, *index)
            .iter()
            .find(|running| *running == name)?;
        Some((*index, Namespace::of_process(name, pid_of(hosts, *index, name))?))
    };
    let (index, namespace) = expect_that(|| candidates.iter().find_map(on_host), Option::is_some).unwrap();
    (index, namespace.serving())
}

/// Runs a container through a host's own socket, and serves port 80 in it.
fn run_on(hosts: &Hosts, index: u8, name: &str, flags: &str) -> Namespace {
    run_sleep_container(&hosts.docker(index)[0], name, flags).ok();
    find_container(hosts, &[index], name).1
}

/// The VXLAN device of a host as `ip` describes it, or null.
fn vxlan_device(host: &Namespace) -> Value {
    let links: Vec<Value> = serde_json::from_str(&host.shell("ip -d -j link show type vxlan")).unwrap();
    links
        .into_iter()
        .find(|link| link["ifname"].is_string())
        .unwrap_or_default()
}
