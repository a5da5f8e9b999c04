//! Who gets in at a host's ports: removed hosts, strangers, containers, and the clients of a gateway.

use std::net::TcpStream;
use std::process::Command;

use berth_harness::{Hosts, Process, need_root, run, until};

use crate::{PATIENCE, berth, cluster, door, expect_voters, put, sleeper};

/// The ports and protocols at which hosts call each other, each with a request that succeeds there.
const SERVICES: [(u16, &str, &str); 3] = [
    (2377, "-alpn berth-engine/1", "/_ping"),
    (2377, "-alpn berth-store/1", "/v2/keys/?quorum=true"),
    (2380, "", "/members"),
];

/// For each service of host `to`, whether it serves a caller with these flags of `openssl s_client`.
pub(crate) fn admits(hosts: &Hosts, to: u8, flags: &str) -> [bool; 3] {
    SERVICES.map(|(port, protocol, target)| {
        let line = format!("printf 'GET {target} HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -connect 127.0.0.1:{port} {protocol} {flags}");
        hosts.lan.on(to, || run(Command::new("sh").args(["-c", &line]), PATIENCE)).stdout.contains(" 200 OK")
    })
}

pub(crate) fn as_host(hosts: &Hosts, at: u8) -> String {
    format!("-cert {}", hosts.path(at, "data/cluster/host.pem").display())
}

#[test]
fn a_removed_host_loses_its_connections_and_both_ports_also_of_a_host_that_was_down() {
    let mut hosts = cluster(4);
    sleeper(&door(&hosts, 3), "box", "-e constraint:node==host0").ok();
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
    assert_eq!(admits(&hosts, 2, &as_host(&hosts, 3)), [true; 3]);
    assert!(hosts.process(2).stop().success());
    put(&hosts, 3, "key", "begun");
    let open = [(&mut exec, "exec"), (&mut watch, "watch")].map(|(command, log)| {
        let process = hosts.lan.on(3, || Process::start(command, &hosts.path(3, log)));
        until(log, PATIENCE, || process.output().contains("begun").then_some(()));
        process
    });

    hosts.berth(0, &["hosts", "rm", "--force", "host3"]).ok();
    for mut process in open {
        process.wait(PATIENCE);
    }
    assert_eq!(admits(&hosts, 0, &as_host(&hosts, 3)), [false; 3]);
    hosts.lan.isolate(2);
    hosts.begin(2, "host2");
    assert_eq!(admits(&hosts, 2, &as_host(&hosts, 3))[..2], [false; 2]);
    hosts.lan.heal();
    put(&hosts, 2, "key", "caught-up");
    assert_eq!(admits(&hosts, 2, &as_host(&hosts, 3)), [false; 3]);
}

#[test]
fn strangers_and_containers_neither_get_in_nor_lock_a_host_out() {
    let hosts = cluster(2);
    assert_eq!(admits(&hosts, 0, ""), [false; 3]);
    assert_eq!(admits(&hosts, 0, &(as_host(&hosts, 1) + " -tls1_2")), [false; 3]);
    hosts
        .berth(0, &["member", "add", "listener", "http://127.0.0.1:9"])
        .refused("have https URLs");
    let docker = door(&hosts, 1);
    sleeper(&docker, "box", "-e constraint:node==host0").ok();
    // The keys port is on loopback; the others are open to a container as to any machine.
    for (at, port, is_open) in [
        (0, 2379, false),
        (0, 2377, true),
        (1, 2379, false),
        (1, 2380, true),
    ] {
        let line = format!("busybox nc {} {port} -e true", hosts.lan.address(at));
        assert_eq!(
            docker.run(&["exec", "box", "sh", "-c", &line]).code == 0,
            is_open,
            "{line}"
        );
    }
    let hold = |(port, count)| (0..count).map(move |_| TcpStream::connect(("127.0.0.1", port)).unwrap());
    let _held: Vec<TcpStream> = hosts.lan.on(0, || {
        [(2377, 700), (2380, 150)].into_iter().flat_map(hold).collect()
    });
    assert_eq!(
        admits(&hosts, 0, &as_host(&hosts, 1)),
        [true; 3],
        "from the same address"
    );
}

#[test]
fn a_gateway_obeys_its_whitelist_and_a_host_with_https_does_not_join() {
    need_root();
    let listed = &["--host-whitelist", "test,localhost,127.0.0.1"][..];
    let mut hosts = Hosts::start_with(&berth(), &[listed, &[], &[], &["--host-whitelist", "127.0.0.1"]]);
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
        hosts.lan.on(3, || run(&mut curl, PATIENCE)).stdout
    };
    assert_eq!(
        ["localhost", "127.0.0.1", "other.example"].map(|name| status(&hosts, name)),
        ["421", "200", "421"]
    );
    hosts.berth(1, &["cluster-health"]).ok();

    hosts.berth(3, &["leave"]).ok();
    assert!(hosts.process(3).stop().success());
    hosts.begin_with(
        3,
        "host3",
        &[
            "--auto-tls",
            "--listen-client",
            "http://127.0.0.1:2379,https://127.0.0.1:4001",
        ],
    );
    let line = hosts.berth(0, &["up"]);
    hosts
        .berth(3, &["join", line.ok()])
        .refused("https addresses of --listen-client");
    assert_eq!(status(&hosts, "127.0.0.1"), "200", "it still has its own store");
    assert_eq!(crate::listed(&hosts, 0).len(), 3);
}
