//! Large published port ranges, as used by VoIP servers and video relays.

use std::net::{TcpListener, UdpSocket};

use berth_harness::enter_new_netns;

use crate::ports::{HTTP_SERVER_ARGS, TIMEOUT, bind_udp_in_container, wait_for_http};
use crate::{TestBench, skip_on_reference};

/// Upper limit on the open file descriptors of an engine with a few containers.
const MAX_ENGINE_FDS: usize = 500;

fn assert_udp_round_trip(bench: &TestBench, port: u16) {
    let inside = bind_udp_in_container(bench, "sip", port);
    let outside = UdpSocket::bind("127.0.0.1:0").unwrap();
    outside.connect(("127.0.0.1", port)).unwrap();
    for socket in [&inside, &outside] {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    }
    let mut buffer = [0; 16];
    outside.send(b"ping").unwrap();
    let (length, from) = inside.recv_from(&mut buffer).unwrap();
    inside.send_to(&buffer[..length], from).unwrap();
    assert_eq!(outside.recv(&mut buffer).unwrap(), 4);
}

#[test]
fn ten_thousand_ports_can_be_published() {
    if skip_on_reference("dockerd starts a process for each port") {
        return;
    }
    // Use a private network namespace, since some of these ports may be in use on the host.
    enter_new_netns();
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    let args = [
        "run",
        "-d",
        "--name",
        "sip",
        "-p",
        "5060:5060/udp",
        "-p",
        "10000-20000:10000-20000/udp",
    ];
    let run = [&args[..], &["app", "sleep", "1000"]].concat();
    let conflicting = UdpSocket::bind("127.0.0.1:12345").unwrap();
    let refused = docker.run(&run);
    assert!(
        refused.stderr.contains(":12345 failed: port is already allocated"),
        "{}",
        refused.stderr
    );
    drop(conflicting);
    docker.ok(&["rm", "sip"]);
    docker.ok(&run);
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", bench.engine.id()))
        .unwrap()
        .count();
    assert!(descriptors < MAX_ENGINE_FDS, "{descriptors}");
    for restarts in [false, true] {
        if restarts {
            bench.engine.kill();
            bench.engine.restart();
        }
        for port in [5060, 10_000, 15_000, 20_000] {
            assert_udp_round_trip(&bench, port);
        }
        assert_eq!(docker.ok(&["port", "sip", "15000/udp"]), "0.0.0.0:15000");
        let other = docker.run(&["run", "--rm", "-p", "127.0.0.1:15000:1/udp", "app", "true"]);
        assert!(other.stderr.contains("port is already allocated"), "{}", other.stderr);
    }
    docker.ok(&["rm", "-f", "sip"]);
    docker.ok(&["run", "--rm", "-p", "127.0.0.1:15000:1/udp", "app", "true"]);
    bench.finish();
}

#[test]
fn a_container_can_have_every_port_of_a_protocol() {
    if skip_on_reference("dockerd starts a process for each port") {
        return;
    }
    enter_new_netns();
    let bench = TestBench::new();
    let args = ["run", "-d", "--name", "all", "-p", "1-65535:1-65535"];
    bench.docker.ok(&[&args[..], &HTTP_SERVER_ARGS].concat());
    wait_for_http("127.0.0.1:80");
    bench.docker.ok(&["rm", "-f", "all"]);
    TcpListener::bind("127.0.0.1:80").unwrap();
    bench.finish();
}
