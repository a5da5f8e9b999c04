//! Access control on a host's ports, for removed hosts, unauthenticated clients, containers and gateway clients.

use std::net::TcpStream;
use std::process::Command;

use berth_harness::{Hosts, Process, need_root, run, until};

use crate::{TIMEOUT, berth, cluster_docker_cli, expect_voters, put_key, run_sleep_container, start_cluster};

/// The TLS endpoints that cluster hosts use to talk to each other, as (port, `openssl s_client` ALPN flag, a
/// valid request path).
const PEER_ENDPOINTS: [(u16, &str, &str); 3] = [
    (2377, "-alpn berth-engine/1", "/_ping"),
    (2377, "-alpn berth-store/1", "/v2/keys/?quorum=true"),
    (2380, "", "/members"),
];

/// For each peer endpoint of host `to`, whether it accepts an `openssl s_client` call with these flags.
pub(crate) fn probe_peer_endpoints(hosts: &Hosts, to: u8, flags: &str) -> [bool; 3] {
    PEER_ENDPOINTS.map(|(port, protocol, target)| {
        let script = format!("printf 'GET {target} HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -connect 127.0.0.1:{port} {protocol} {flags}");
        hosts.lan.on_host(to, || run(Command::new("sh").args(["-c", &script]), TIMEOUT)).stdout.contains(" 200 OK")
    })
}

pub(crate) fn host_cert_flag(hosts: &Hosts, index: u8) -> String {
    format!("-cert {}", hosts.path(index, "data/cluster/host.pem").display())
}

#[test]
fn removed_host_is_disconnected_and_rejected_even_by_a_host_that_was_down() {
    let mut hosts = start_cluster(4);
    run_sleep_container(&cluster_docker_cli(&hosts, 3), "box", "-e constraint:node==host0").ok();
    let socket = format!("unix://{}", hosts.path(3, "cluster.sock").display());
    let mut exec = berth().command(&[
        "--host",
        &socket,
        "exec",
        "box",
        "sh",
        "-c",
        "echo begun; exec sleep 1000",
    ]);
    let mut watch = Command::new("curl");
    watch.args([
        "-sN",
        "http://127.0.0.1:2379/v2/keys/key?wait=true&stream=true&waitIndex=1",
    ]);
    assert_eq!(probe_peer_endpoints(&hosts, 2, &host_cert_flag(&hosts, 3)), [true; 3]);
    assert!(hosts.process(2).stop().success());
    put_key(&hosts, 3, "key", "begun");
    let open = [(&mut exec, "exec"), (&mut watch, "watch")].map(|(command, log)| {
        let process = hosts.lan.on_host(3, || Process::start(command, &hosts.path(3, log)));
        until(log, TIMEOUT, || process.output().contains("begun").then_some(()));
        process
    });

    hosts.run_berth(0, &["hosts", "rm", "--force", "host3"]).ok();
    for mut process in open {
        process.wait(TIMEOUT);
    }
    assert_eq!(probe_peer_endpoints(&hosts, 0, &host_cert_flag(&hosts, 3)), [false; 3]);
    hosts.lan.isolate(2);
    hosts.start_host(2, "host2");
    assert_eq!(
        probe_peer_endpoints(&hosts, 2, &host_cert_flag(&hosts, 3))[..2],
        [false; 2]
    );
    hosts.lan.heal();
    put_key(&hosts, 2, "key", "caught-up");
    assert_eq!(probe_peer_endpoints(&hosts, 2, &host_cert_flag(&hosts, 3)), [false; 3]);
}

#[test]
fn unauthenticated_clients_can_neither_get_access_nor_lock_out_hosts() {
    let hosts = start_cluster(2);
    assert_eq!(probe_peer_endpoints(&hosts, 0, ""), [false; 3]);
    assert_eq!(
        probe_peer_endpoints(&hosts, 0, &(host_cert_flag(&hosts, 1) + " -tls1_2")),
        [false; 3]
    );
    hosts
        .run_berth(0, &["member", "add", "listener", "http://127.0.0.1:9"])
        .assert_fails("have https URLs");
    let docker = cluster_docker_cli(&hosts, 1);
    run_sleep_container(&docker, "box", "-e constraint:node==host0").ok();
    // Containers cannot reach the store's client port (2379), which listens on loopback only. Like any
    // machine, they can reach the host-to-host ports.
    for (index, port, is_open) in [(0, 2379, false), (0, 2377, true), (1, 2379, false), (1, 2380, true)] {
        let line = format!("busybox nc {} {port} -e true", hosts.lan.address(index));
        assert_eq!(
            docker.run(&["exec", "box", "sh", "-c", &line]).code == 0,
            is_open,
            "{line}"
        );
    }
    let hold = |(port, count)| (0..count).map(move |_| TcpStream::connect(("127.0.0.1", port)).unwrap());
    let _held: Vec<TcpStream> = hosts
        .lan
        .on_host(0, || [(2377, 700), (2380, 150)].into_iter().flat_map(hold).collect());
    assert_eq!(
        probe_peer_endpoints(&hosts, 0, &host_cert_flag(&hosts, 1)),
        [true; 3],
        "from the same address"
    );
}

#[test]
fn gateway_enforces_host_whitelist() {
    need_root();
    let whitelist = &["--host-whitelist", "test,localhost,127.0.0.1"][..];
    let hosts = Hosts::start_with(&berth(), &[whitelist, &[], &[], &["--host-whitelist", "127.0.0.1"]]);
    hosts.join_all();
    expect_voters(&hosts, 3);
    let status = |hosts: &Hosts, name: &str| {
        let mut curl = Command::new("curl");
        curl.args([
            "-so/dev/null",
            "-w%{http_code}",
            &format!("-HHost: {name}:2379"),
            "http://127.0.0.1:2379/v2/keys/",
        ]);
        hosts.lan.on_host(3, || run(&mut curl, TIMEOUT)).stdout
    };
    assert_eq!(
        ["localhost", "127.0.0.1", "other.example"].map(|name| status(&hosts, name)),
        ["421", "200", "421"]
    );
    hosts.run_berth(1, &["cluster-health"]).ok();
}
