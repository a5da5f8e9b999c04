//! Virtual addresses and the routing mesh, configured through the cluster's keys.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::AsRawFd;

use nix::sys::socket::{SockType, SockaddrIn, connect};
use serde_json::json;

use super::sockets::{assert_reachability, exchange, exchange_datagram};
use super::*;
use crate::join::cluster_key_request;

const VIRTUAL: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 200);
const INGRESS_PORT: u16 = 8080;
const REFUSED: &str = "ConnectionRefused";

/// The service `web` with a task on each host, and a client in its overlay on the first.
struct Service {
    tasks: [Namespace; 3],
    client: Namespace,
    machines: [Namespace; 3],
    outside: Namespace,
    network: String,
    host_ids: [Value; 3],
    hosts: Hosts,
}

/// The different responses to so many calls that each of three tasks gets one.
fn responses(call: impl Fn() -> String) -> Vec<String> {
    let mut seen = BTreeSet::new();
    for _ in 0..50 {
        seen.insert(call());
        if seen.iter().any(|response| !response.starts_with("task")) {
            break;
        }
    }
    seen.into_iter().collect()
}

impl Service {
    fn start() -> Self {
        let hosts = start_encrypted();
        let create = "network create -d overlay --subnet 192.168.77.0/24 --ip-range 192.168.77.0/25 red";
        let network = docker_on(&hosts, 0, create).ok().to_owned();
        let service = Self {
            tasks: [0, 1, 2].map(|index| run_on(&hosts, index, &format!("task{index}"), "--network red")),
            client: run_on(&hosts, 0, "client", "--network red"),
            machines: [0, 1, 2].map(|index| host(&hosts, index)),
            outside: outside(&hosts),
            network,
            host_ids: [0, 1, 2].map(|index| host_report(&hosts, index)["id"].clone()),
            hosts,
        };
        service.set_endpoints(&[]);
        let claim = json!({"network": service.network, "service": "web", "names": ["web"]});
        cluster_key_request(
            &service.hosts,
            "PUT",
            &format!("addresses/{VIRTUAL}"),
            &format!("value={claim}"),
        );
        service
    }

    /// The other tasks are draining.
    fn set_endpoints(&self, endpoints: &[usize]) {
        let tasks = [0, 1, 2].map(|index| {
            let address = self.tasks[index].address;
            json!({
                "host": self.host_ids[index],
                "addresses": {&self.network: address},
                "mesh_address": address,
                "is_endpoint": endpoints.contains(&index),
            })
        });
        let ports =
            ["tcp", "udp"].map(|protocol| json!({"protocol": protocol, "published": INGRESS_PORT, "target": 80}));
        let balancer = json!({"name": "web", "ports": ports, "tasks": tasks});
        cluster_key_request(&self.hosts, "PUT", "balancers/web", &format!("value={balancer}"));
    }

    /// Waits until the virtual address and the mesh at `entries` use exactly these tasks.
    #[track_caller]
    fn expect_endpoints(&self, entries: &[usize], endpoints: &[usize]) {
        let mesh = entries
            .iter()
            .map(|index| (&self.outside, self.machines[*index].address, INGRESS_PORT));
        for (client, address, port) in mesh.chain([(&self.client, VIRTUAL, 80)]) {
            // moby/moby#25526: the mesh hid the client's address.
            let expected: Vec<_> = endpoints
                .iter()
                .map(|index| format!("task{index} {}", client.address))
                .collect();
            expect_eq(|| responses(|| client.tcp(address, port)), &expected[..]);
            expect_eq(|| responses(|| client.udp(address, port, 100)), &expected[..]);
        }
    }

    /// With task2 as the only endpoint.
    fn assert_broken_path_ends_connections(&self, targets: [(&Namespace, Ipv4Addr, u16); 2]) {
        let waiting = targets.map(|(client, address, port)| client.connect(address, port));
        assert!(
            waiting
                .iter()
                .all(|connection| exchange(connection, "").starts_with("task2"))
        );
        self.set_endpoints(&[0, 1, 2]);
        self.expect_endpoints(&[0, 1, 2], &[0, 1, 2]);
        // The host keeps its lease, so only probes can remove its task.
        self.machines[2].shell("iptables -A INPUT -p udp --dport 2377 -j DROP");
        self.expect_endpoints(&[0, 1], &[0, 1]);
        for mut connection in waiting {
            assert_eq!(
                connection.read(&mut [0]).unwrap_err().kind(),
                ErrorKind::ConnectionReset
            );
        }
        self.machines[2].shell("iptables -D INPUT -p udp --dport 2377 -j DROP");
        self.expect_endpoints(&[0], &[0, 1, 2]);
    }

    /// With task1 as the only endpoint.
    fn assert_all_kinds_of_clients(&self) {
        let stranger = run_on(&self.hosts, 0, "stranger", "");
        let [first, second, third] = &self.machines;
        let expect_task = |client: &Namespace, address, port| {
            expect_that(
                || (&client.name, address, client.tcp(address, port)),
                |(.., response)| response.starts_with("task1"),
            );
        };
        for client in [first, second, &self.tasks[1]] {
            expect_task(client, VIRTUAL, 80);
        }
        for entry in [first, second] {
            expect_task(entry, Ipv4Addr::LOCALHOST, INGRESS_PORT);
            for client in [first, second, &stranger, &self.client, &self.tasks[1]] {
                expect_task(client, entry.address, INGRESS_PORT);
            }
            assert!(
                entry.enter(|| TcpListener::bind(("0.0.0.0", INGRESS_PORT))).is_err(),
                "the port is reserved"
            );
        }
        // The virtual address forwards any port, but only for its own network.
        let mut target = Namespace::of_process("web", pid_of(&self.hosts, 1, "task1")).unwrap();
        target.address = VIRTUAL;
        assert_reachability(&[&target, &self.client, &stranger], |from, to| {
            from != "stranger" && to != "stranger"
        });

        // A load balancer may use one source port for two hosts.
        let connections = [first, third].map(|entry| {
            let stream = TcpStream::from(
                self.outside
                    .socket_from(SockType::Stream, SocketAddrV4::new(self.outside.address, 30_000)),
            );
            stream.set_write_timeout(Some(TIMEOUT)).unwrap();
            connect(
                stream.as_raw_fd(),
                &SockaddrIn::from(SocketAddrV4::new(entry.address, INGRESS_PORT)),
            )
            .unwrap();
            stream
        });
        for connection in &connections {
            assert_eq!(exchange(connection, &"x".repeat(300_000)), "task1 192.0.2.254");
        }
        expect_eq(
            || self.outside.udp(first.address, INGRESS_PORT, 8_000),
            "task1 192.0.2.254",
        );
    }
}

#[test]
fn virtual_address_and_mesh_follow_the_endpoints() {
    let service = Service::start();
    let (client, entry) = (&service.client, &service.machines[0]);
    let targets = [(client, VIRTUAL, 80), (&service.outside, entry.address, INGRESS_PORT)];
    let flows = targets.map(|(client, address, port)| (client.udp_socket(), address, port));
    let expect_flows = |expected: &str| {
        for (socket, address, port) in &flows {
            expect_that(
                || (expected, port, exchange_datagram(socket, *address, *port, 100)),
                |(.., response)| response.starts_with(expected),
            );
        }
    };
    expect_eq(|| client.resolve("web"), [VIRTUAL]);
    for (client, address, port) in targets {
        expect_eq(|| client.tcp(address, port), REFUSED);
    }
    // kubernetes/kubernetes#106274: UDP flows stuck to a missing or replaced pod.
    expect_flows(REFUSED);
    service.set_endpoints(&[1]);
    expect_flows("task1");
    service.expect_endpoints(&[0, 1, 2], &[1]);
    service.assert_all_kinds_of_clients();
    let connections = targets.map(|(client, address, port)| client.connect(address, port));
    service.set_endpoints(&[2]);
    expect_flows("task2");
    expect_eq(|| client.resolve("tasks.web"), [service.tasks[2].address]);
    for connection in &connections {
        assert!(
            exchange(connection, "").starts_with("task1"),
            "a draining task keeps its connections"
        );
    }
    // moby/moby#31208: idle connections hung after 15 minutes. They last for days, and a lost one is reset.
    let flow = format!(
        "-p tcp -d {VIRTUAL} --sport {}",
        connections[0].local_addr().unwrap().port()
    );
    let lifetime = || {
        entry
            .shell(&format!("conntrack -L {flow}"))
            .split_whitespace()
            .nth(2)?
            .parse::<u32>()
            .ok()
    };
    expect_that(lifetime, |seconds| *seconds > Some(86_400));
    entry.shell(&format!("conntrack -D {flow}"));
    assert_eq!(exchange(&connections[0], ""), "ConnectionReset");

    service.assert_broken_path_ends_connections(targets);
    assert!(exchange(&connections[1], "").starts_with("task1"));

    cluster_key_request(&service.hosts, "DELETE", "balancers/web", "");
    expect_eq(|| service.outside.tcp(entry.address, INGRESS_PORT), REFUSED);
    expect_that(
        || entry.enter(|| TcpListener::bind(("0.0.0.0", INGRESS_PORT))),
        Result::is_ok,
    )
    .unwrap();
}
