//! Tests of the cluster network's rules on host 1. A veth pair stands in for the tunnel to host 2.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use berth_wire::network::{HostNetwork, IngressPort, MeshPort, Mode, Transport};
use serde_json::json;

use super::firewall::run_command;
use super::sets::sorted_table_tokens;
use super::{
    BridgeConfig, TABLE, TIMEOUT, create_bridged_namespace, ensure_bridge, in_host_netns, is_unreachable,
    loopback_only_namespace, run_in_netns, source_ip_seen_by_server, spawn_peer_address_server, sysctl, test_endpoint,
};
use crate::firewall;
use crate::netlink::set_block_gateways;
use crate::nft::{self, ClusterRules, ClusterState, NetworkConfig, OwnCommits, UdpUsers};

fn address(text: &str) -> Ipv4Addr {
    text.parse().unwrap()
}

fn bridge(name: &str, gateway: &str, prefix_len: u8) -> BridgeConfig {
    BridgeConfig {
        name: name.to_owned(),
        address: address(gateway),
        prefix_len,
        mtu: None,
    }
}

/// The default network, an overlay in the range, and an internal one outside it.
fn networks() -> [NetworkConfig; 3] {
    let bridges = [
        bridge("own", "172.29.0.1", 16),
        bridge("red", "10.58.0.1", 22),
        bridge("blue", "172.30.0.1", 24),
    ];
    let mut networks = bridges.map(NetworkConfig::new);
    networks[2].internal = true;
    networks
}

fn state(change: impl FnOnce(&mut HostNetwork)) -> ClusterState {
    let overlay = |subnet, gateway| {
        json!({
            "id": "", "name": "", "created": 0, "subnet": subnet, "gateway": gateway, "auxiliary": {},
            "has_chosen_subnet": true, "internal": false, "options": {}, "labels": {},
        })
    };
    let mesh = |protocol, published, endpoints: &[&str]| {
        json!({
            "port": {"protocol": protocol, "published": published, "target": 80},
            "endpoints": endpoints, "served": ["10.58.0.2"],
        })
    };
    let network = json!({
        "mode": "plain", "range": "10.56.0.0/13", "number": 1, "endpoint": "192.0.2.1:2377", "mtu": 1450,
        "peers": {"2": {"endpoint": "192.0.2.2:2378", "public_key": ""}},
        "host_addresses": ["192.0.2.1", "2001:db8::1"],
        "overlays": {"red": overlay("10.58.0.0/22", "10.58.0.1"), "blue": overlay("172.30.0.0/24", "172.30.0.1")},
        "routes": {"10.58.0.9": 2, "172.30.0.9": 2}, "local_addresses": ["10.58.0.2", "172.30.0.2"],
        "virtual_addresses": {"10.58.0.100": ["10.58.0.9"], "10.58.0.101": ["10.58.0.2"], "10.58.0.102": []},
        "mesh": [mesh("tcp", 8080, &["10.58.0.9"]), mesh("udp", 8080, &["10.58.0.9"]), mesh("udp", 8081, &[])],
        "names": {}, "reverse_names": {}, "conflicts": [],
    });
    let mut network: HostNetwork = serde_json::from_value(network).unwrap();
    change(&mut network);
    let rules = ClusterRules {
        blocks: vec![network.range.block(1)],
        active: Some(("bx".to_owned(), Arc::new(network))),
    };
    ClusterState::default().next(rules, BTreeSet::new())
}

fn endpoints_of_8080(network: &mut HostNetwork, protocol: Transport) -> &mut BTreeSet<Ipv4Addr> {
    &mut network.mesh.get_mut(&(protocol, 8080_u16)).unwrap().endpoints
}

fn ip(lines: &[&str]) {
    for line in lines {
        run_command("ip", line);
    }
}

/// A namespace at the other end of a new interface.
fn neighbour(interface: &str, addresses: &[&str], gateway: &str) -> OwnedFd {
    let namespace = loopback_only_namespace().unwrap();
    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    ip(&[
        &format!("link add {interface} up type veth peer name eth0 address 02:62:00:00:00:02 netns {path}"),
        &format!("address add {gateway}/24 dev {interface}"),
    ]);
    run_in_netns(&namespace, || {
        addresses
            .iter()
            .for_each(|own| ip(&[&format!("address add {own} dev eth0")]));
        ip(&[
            "link set eth0 up",
            &format!("route add default via {gateway} dev eth0 onlink"),
        ]);
    });
    namespace
}

/// Namespaces that each run a server on port 80.
struct World {
    peer: OwnedFd,
    outside: OwnedFd,
    local: OwnedFd,
    block: OwnedFd,
    red: OwnedFd,
    blue: OwnedFd,
}

impl World {
    fn new() -> Self {
        let (networks, cluster) = (networks(), state(|_| ()));
        for name in ["all", "default"] {
            sysctl::set(&format!("net/ipv4/conf/{name}/rp_filter"), "0").unwrap();
        }
        let container = |bridge: &BridgeConfig| create_bridged_namespace(&test_endpoint(bridge, 2)).unwrap();
        let [local, red, blue] = networks.each_ref().map(|network| {
            ensure_bridge(&network.bridge).unwrap();
            container(&network.bridge)
        });
        assert!(set_block_gateways(&networks[0].bridge, &cluster.rules.all_blocks(), &[].into()).unwrap());
        let block = container(&bridge("own", "10.56.4.1", 22));
        run_in_netns(&red, || ip(&["route add 10.58.0.0/25 via 10.58.0.1"]));
        run_in_netns(&blue, || ip(&["route add 172.30.0.0/25 via 172.30.0.1"]));
        let peer = neighbour(
            "bx",
            &["10.56.0.2", "10.56.8.2", "10.58.0.9", "172.30.0.9", "203.0.113.7"],
            "10.56.0.1",
        );
        let outside = neighbour("wan", &["192.0.2.9", "192.0.2.2", "10.58.0.77"], "192.0.2.1");
        for target in [
            "10.56.8.0/22",
            "10.58.0.9",
            "172.30.0.9",
            "10.58.0.100/30",
            "default table 2",
        ] {
            ip(&[&format!("route add {target} via 10.56.0.2")]);
        }
        ip(&["rule add fwmark 0x62000002 lookup 2", "route add default via 192.0.2.9"]);
        nft::write_table(TABLE, &networks, &cluster).unwrap();
        for namespace in [&peer, &outside, &local, &block, &red, &blue] {
            spawn_peer_address_server(namespace, 80);
        }
        Self {
            peer,
            outside,
            local,
            block,
            red,
            blue,
        }
    }
}

/// The source that the server sees, or `-` if the connection fails.
#[track_caller]
fn assert_seen_as(client: &OwnedFd, to: &str, port: u16, wanted: &str) {
    if wanted == "-" {
        assert!(
            run_in_netns(client, || is_unreachable(address(to), port)),
            "{to} is open"
        );
    } else {
        let seen = run_in_netns(client, || source_ip_seen_by_server(address(to), port));
        assert_eq!(seen.unwrap_or_else(|error| error.to_string()), wanted, "at {to}");
    }
}

fn udp_socket(address: &str) -> UdpSocket {
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn next_sender(socket: &UdpSocket) -> String {
    socket.recv_from(&mut [0]).unwrap().1.ip().to_string()
}

#[test]
#[ignore = "needs root"]
fn containers_reach_only_their_own_networks() {
    for bridged_packets_pass_netfilter in ["0", "1"] {
        in_host_netns(|| {
            sysctl::set_if_exists("net/bridge/bridge-nf-call-iptables", bridged_packets_pass_netfilter).unwrap();
            let world = World::new();
            assert_seen_as(&world.block, "10.56.8.2", 80, "10.56.4.2");
            assert_seen_as(&world.block, "172.29.0.2", 80, "10.56.4.2");
            assert_seen_as(&world.block, "192.0.2.9", 80, "192.0.2.1");
            assert_seen_as(&world.local, "10.56.4.2", 80, "172.29.0.2");
            assert_seen_as(&world.local, "10.56.8.2", 80, "10.56.4.1");
            assert_seen_as(&world.red, "10.58.0.9", 80, "10.58.0.2");
            assert_seen_as(&world.red, "10.58.0.100", 80, "10.58.0.2");
            assert_seen_as(&world.red, "10.58.0.101", 80, "10.58.0.1");
            assert_seen_as(&world.red, "192.0.2.9", 80, "192.0.2.1");
            assert_seen_as(&world.blue, "172.30.0.9", 80, "172.30.0.2");
            assert_seen_as(&world.outside, "192.0.2.1", 8080, "192.0.2.9");
            assert_seen_as(&world.block, "192.0.2.1", 8080, "10.56.0.1");
            assert_seen_as(&world.block, "10.58.0.100", 80, "-");
            assert_seen_as(&world.block, "10.56.0.2", 80, "-");
            assert_seen_as(&world.red, "172.30.0.9", 80, "-");
            assert_seen_as(&world.blue, "192.0.2.1", 8080, "-");
            assert_seen_as(&world.outside, "10.56.8.2", 80, "-");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn tunnel_admits_only_members_hosts_and_mesh_clients() {
    in_host_netns(|| {
        let world = World::new();
        for (from, to, wanted) in [
            ("10.56.0.2", "172.30.0.2", "172.30.0.1"),
            ("10.56.8.2", "10.56.4.2", "10.56.8.2"),
            ("172.30.0.9", "172.30.0.2", "172.30.0.9"),
            ("203.0.113.7", "10.58.0.2", "203.0.113.7"),
            ("203.0.113.7", "10.56.4.2", "-"),
            ("172.30.0.9", "10.58.0.2", "-"),
            ("10.56.0.2", "172.29.0.2", "-"),
        ] {
            let route = format!("route replace default via 10.56.0.1 dev eth0 onlink src {from}");
            run_in_netns(&world.peer, || ip(&[&route]));
            assert_seen_as(&world.peer, to, 80, wanted);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn forged_sources_and_vxlan_from_strangers_are_dropped() {
    in_host_netns(|| {
        let world = World::new();
        let send =
            |namespace, from: &str, to: &str| run_in_netns(namespace, || udp_socket(from).send_to(b"x", to).unwrap());
        let (vxlan, task) = (
            udp_socket("0.0.0.0:2377"),
            run_in_netns(&world.peer, || udp_socket("0.0.0.0:80")),
        );
        send(&world.outside, "192.0.2.9:0", "192.0.2.1:2377");
        send(&world.red, "0.0.0.0:0", "192.0.2.1:2377");
        send(&world.outside, "192.0.2.2:0", "192.0.2.1:2377");
        assert_eq!(next_sender(&vxlan), "192.0.2.2");
        run_in_netns(&world.block, || ip(&["address add 10.58.0.78 dev eth0"]));
        send(&world.block, "10.58.0.78:0", "10.56.8.2:80");
        send(&world.outside, "10.58.0.77:0", "192.0.2.1:8080");
        send(&world.outside, "192.0.2.9:0", "192.0.2.1:8080");
        assert_eq!(next_sender(&task), "192.0.2.9");
    });
}

#[test]
#[ignore = "needs root"]
fn forged_source_enters_neither_an_established_flow_nor_the_mesh_at_a_gateway() {
    in_host_netns(|| {
        let world = World::new();
        run_in_netns(&world.block, || ip(&["address add 10.58.0.2 dev eth0"]));
        let task = run_in_netns(&world.peer, || udp_socket("10.58.0.9:80"));
        let [owner, forger] =
            [&world.red, &world.block].map(|inside| run_in_netns(inside, || udp_socket("10.58.0.2:90")));
        let assert_next_is_from = |from: &UdpSocket, to: &UdpSocket| {
            let mut received = [0];
            from.send_to(b"x", to.local_addr().unwrap()).unwrap();
            to.recv(&mut received).unwrap();
            assert_eq!(&received, b"x");
        };
        assert_next_is_from(&owner, &task);
        assert_next_is_from(&task, &owner);
        for to in ["10.58.0.9:80", "10.56.4.1:8080", "192.0.2.1:8080"] {
            forger.send_to(b"!", to).unwrap();
        }
        assert_next_is_from(&owner, &task);
    });
}

/// Both ends of a connection from the overlay `red` through the tunnel.
fn connect_through_tunnel(world: &World) -> [TcpStream; 2] {
    let listener = run_in_netns(&world.peer, || TcpListener::bind("10.58.0.9:90").unwrap());
    let target = listener.local_addr().unwrap();
    let client = run_in_netns(&world.red, || TcpStream::connect_timeout(&target, TIMEOUT).unwrap());
    [client, listener.accept().unwrap().0]
}

#[test]
#[ignore = "needs root"]
fn both_ends_of_a_connection_get_the_mss_of_the_tunnel() {
    in_host_netns(|| {
        let world = World::new();
        ip(&["link set bx mtu 1300"]);
        run_in_netns(&world.red, || sysctl::set("net/ipv4/tcp_timestamps", "0").unwrap());
        let _ends = connect_through_tunnel(&world);
        for end in [&world.red, &world.peer] {
            let sockets = run_in_netns(end, || run_command("ss", "-tin"));
            assert!(sockets.contains(" mss:1260 "), "{sockets}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn open_connection_survives_a_rewrite_and_passes_only_two_forward_rules() {
    in_host_netns(|| {
        let world = World::new();
        let [client, server] = connect_through_tunnel(&world);
        nft::write_table(TABLE, &networks(), &state(|_| ())).unwrap();
        run_command("nft", &format!("add rule inet {TABLE} forward index 1 drop"));
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            to.set_read_timeout(Some(TIMEOUT)).unwrap();
            from.write_all(b"x").unwrap();
            to.read_exact(&mut [0]).unwrap();
        }
        assert_seen_as(&world.red, "10.58.0.9", 80, "-");
    });
}

#[test]
#[ignore = "needs root"]
fn services_without_endpoints_refuse() {
    in_host_netns(|| {
        let (world, _reservation) = (World::new(), udp_socket("0.0.0.0:8081"));
        let connect = || source_ip_seen_by_server(address("10.58.0.102"), 80).unwrap_err().kind();
        assert_eq!(
            [connect(), run_in_netns(&world.red, connect)],
            [ErrorKind::ConnectionRefused; 2]
        );
        for (client, to) in [(&world.red, "10.58.0.102:80"), (&world.outside, "192.0.2.1:8081")] {
            let socket = run_in_netns(client, || udp_socket("0.0.0.0:0"));
            socket.connect(to).unwrap();
            socket.send(b"x").unwrap();
            assert_eq!(
                socket.recv(&mut [0]).unwrap_err().kind(),
                ErrorKind::ConnectionRefused,
                "{to}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn udp_flows_leave_a_removed_endpoint() {
    in_host_netns(|| {
        let world = World::new();
        let [old, new] = [&world.peer, &world.red].map(|task| run_in_netns(task, || udp_socket("0.0.0.0:80")));
        let [inside, outside] =
            [&world.red, &world.outside].map(|client| run_in_netns(client, || udp_socket("0.0.0.0:0")));
        let assert_received_by = |task, inside_source| {
            inside.send_to(b"x", "10.58.0.100:80").unwrap();
            assert_eq!(next_sender(task), inside_source);
            outside.send_to(b"x", "192.0.2.1:8080").unwrap();
            assert_eq!(next_sender(task), "192.0.2.9");
        };
        assert_received_by(&old, "10.58.0.2");
        let before = state(|_| ());
        let after = state(|network| {
            *endpoints_of_8080(network, Transport::Udp) = [address("10.58.0.2")].into();
            network
                .virtual_addresses
                .insert(address("10.58.0.100"), [address("10.58.0.2")].into());
        });
        let (mut commits, mut users) = (OwnCommits::default(), UdpUsers::default());
        nft::update_cluster(TABLE, &networks(), &before, &after, &mut commits).unwrap();
        assert_received_by(&old, "10.58.0.2");
        nft::flush_outdated_flows(TABLE, &before, &after, &mut commits, &mut users).unwrap();
        assert_received_by(&new, "10.58.0.1");
    });
}

#[test]
#[ignore = "needs root"]
fn connections_are_scanned_only_for_an_endpoint_that_may_have_udp_flows() {
    in_host_netns(|| {
        let world = World::new();
        let [task, client] = [&world.peer, &world.red].map(|inside| run_in_netns(inside, || udp_socket("0.0.0.0:80")));
        let (mut before, mut commits, mut users) = (state(|_| ()), OwnCommits::default(), UdpUsers::default());
        let mut is_scanned_for = |hosts: &[u8]| {
            let endpoints = hosts.iter().map(|host| Ipv4Addr::new(10, 58, 0, *host)).collect();
            let after = state(|network| network.virtual_addresses.set(address("10.58.0.100"), Some(endpoints)));
            let generation = commits.foreign_generation().unwrap();
            nft::update_cluster(TABLE, &networks(), &before, &after, &mut commits).unwrap();
            let is_scanned = nft::flush_outdated_flows(TABLE, &before, &after, &mut commits, &mut users).unwrap();
            assert_eq!(commits.foreign_generation().unwrap(), generation);
            assert!(nft::is_intact(TABLE, &networks(), &after).unwrap());
            before = after;
            is_scanned
        };
        let send = || {
            client.send_to(b"x", "10.58.0.100:80").unwrap();
            assert_eq!(next_sender(&task), "10.58.0.2");
        };
        assert!(is_scanned_for(&[7]), "nothing is known at first");
        assert!(!is_scanned_for(&[9]));
        assert_seen_as(&world.red, "10.58.0.100", 80, "10.58.0.2");
        assert!(!is_scanned_for(&[7]) && !is_scanned_for(&[9]), "TCP needs no scan");
        send();
        assert!(
            !is_scanned_for(&[7, 9]) && !is_scanned_for(&[9]),
            "another endpoint has the flow"
        );
        assert!(is_scanned_for(&[7]) && !is_scanned_for(&[9]));
        send();
        run_command("nft", &format!("flush set inet {TABLE} cluster_udp_users"));
        assert!(
            !is_scanned_for(&[7, 9]) && is_scanned_for(&[9]),
            "the set is no longer trusted"
        );
        assert!(is_scanned_for(&[7]), "the last scan has seen the idle flow");
    });
}

fn change_randomly(network: &mut HostNetwork, taken: &mut BTreeSet<IngressPort>, below: &mut impl FnMut(u8) -> u8) {
    let [task, first, second] = [(); 3].map(|()| Ipv4Addr::new(10, 58, 0, 2 + below(5)));
    let tasks: BTreeSet<Ipv4Addr> = [task, first, second].into_iter().take(below(4).into()).collect();
    let (host, exists) = (1 + below(3), below(4) > 0);
    let port = IngressPort {
        protocol: if below(2) == 0 { Transport::Tcp } else { Transport::Udp },
        published: 8080 + u16::from(below(2)),
        target: 80 + u16::from(below(2)),
    };
    match below(12) {
        0 => network.liveness.down = [host].into(),
        1 => network.liveness.silent = [host].into(),
        2 => network.liveness.lost = [host].into(),
        3 => network.liveness.withdrawn = tasks,
        4 => network.local_addresses = tasks,
        5 => network.host_addresses = [Ipv4Addr::new(192, 0, 2, host).into()].into(),
        6 => *taken = [port].into(),
        7 | 8 => network.task_hosts.set(task, exists.then_some(host)),
        9 => network
            .virtual_addresses
            .set(Ipv4Addr::new(10, 58, 0, 100 + host), exists.then_some(tasks)),
        _ => {
            let mesh = MeshPort {
                port,
                endpoints: tasks,
                served: [task].into(),
            };
            network.mesh.set(mesh.port.key(), exists.then_some(mesh));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn random_updates_give_the_table_of_the_full_computation() {
    in_host_netns(|| {
        let (networks, mut before, mut seed) = (networks(), state(|_| ()), 1_u32);
        let mut below = |limit: u8| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            seed.to_be_bytes()[0] % limit
        };
        nft::write_table(TABLE, &networks, &before).unwrap();
        for step in 0..150 {
            let (mut rules, mut taken) = (before.rules.clone(), before.taken_ports.clone());
            for _ in 0..=below(3) {
                change_randomly(
                    Arc::make_mut(&mut rules.active.as_mut().unwrap().1),
                    &mut taken,
                    &mut below,
                );
            }
            let full = ClusterState::default().next(rules.clone(), taken.clone());
            let after = before.next(rules, taken);
            assert_eq!(after, full, "step {step}");
            nft::update_cluster(TABLE, &networks, &before, &after, &mut OwnCommits::default()).unwrap();
            assert!(nft::is_intact(TABLE, &networks, &full).unwrap(), "step {step}");
            before = after;
        }
    });
}

#[test]
#[ignore = "needs root"]
fn updates_give_the_same_table_as_a_fresh_start() {
    in_host_netns(|| {
        let (networks, mut before, mut left) = (networks(), ClusterState::default(), state(|_| ()).rules);
        left.active = None;
        let left = before.next(left, BTreeSet::new());
        nft::write_table(TABLE, &networks, &before).unwrap();
        for after in [
            state(|_| ()),
            state(|network| endpoints_of_8080(network, Transport::Tcp).extend([address("10.58.0.2")])),
            state(|network| network.overlays.clear()),
            state(|network| network.mode = Mode::Encrypted),
            left,
            ClusterState::default(),
        ] {
            nft::update_cluster(TABLE, &networks, &before, &after, &mut OwnCommits::default()).unwrap();
            assert!(nft::is_intact(TABLE, &networks, &after).unwrap());
            assert!(!nft::is_intact(TABLE, &networks, &before).unwrap());
            let updated = sorted_table_tokens();
            nft::remove_table(TABLE).unwrap();
            nft::write_table(TABLE, &networks, &after).unwrap();
            assert_eq!(sorted_table_tokens(), updated);
            nft::write_table(TABLE, &networks, &before).unwrap();
            nft::write_table(TABLE, &networks, &after).unwrap();
            assert_eq!(sorted_table_tokens(), updated);
            before = after;
        }
    });
}

#[test]
#[ignore = "needs root"]
fn ten_thousand_endpoints_change_without_new_rules() {
    in_host_netns(|| {
        let [before, after] = [0, 1].map(|first| {
            state(|network| {
                let range = network.range;
                let endpoints = |service| {
                    (0..10)
                        .map(|task| range.nth(service * 10 + task))
                        .collect::<BTreeSet<_>>()
                };
                let services = (first..1000).map(|service| (range.nth(200_000 + service), endpoints(service)));
                network.virtual_addresses.extend(services);
            })
        });
        let rules = || run_command("nft", "--terse --handle list ruleset");
        nft::write_table(TABLE, &networks(), &before).unwrap();
        let first = rules();
        nft::update_cluster(TABLE, &networks(), &before, &after, &mut OwnCommits::default()).unwrap();
        assert_eq!(rules(), first);
        assert!(!nft::is_intact(TABLE, &networks(), &before).unwrap());
    });
}

#[test]
#[ignore = "needs root"]
fn rules_survive_nft_save_and_load() {
    in_host_netns(|| {
        let networks = networks();
        let cluster = state(|network| endpoints_of_8080(network, Transport::Tcp).extend([address("10.58.0.2")]));
        nft::write_table(TABLE, &networks, &cluster).unwrap();
        let (before, file) = (sorted_table_tokens(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&file, run_command("nft", "list ruleset")).unwrap();
        run_command("nft", "flush ruleset");
        run_command("nft", &format!("-f {}", file.path().display()));
        assert!(nft::is_intact(TABLE, &networks, &cluster).unwrap());
        assert_eq!(sorted_table_tokens(), before);
        run_command(
            "nft",
            &format!("add element inet {TABLE} cluster_hosts {{ 192.0.2.9 }}"),
        );
        assert!(!nft::is_intact(TABLE, &networks, &cluster).unwrap());
        nft::write_table(TABLE, &networks, &cluster).unwrap();
        assert_eq!(sorted_table_tokens(), before);
    });
}

#[test]
#[ignore = "needs root"]
fn iptables_admits_the_tunnel_while_it_exists() {
    in_host_netns(|| {
        let tunnel_rules = || run_command("iptables", "-S").matches(" bx ").count();
        run_command("iptables", "-P INPUT DROP");
        run_command("iptables", "-P FORWARD DROP");
        for _ in 0..2 {
            firewall::allow_networks(TABLE, &[], Some("bx")).unwrap();
            assert_eq!(tunnel_rules(), 3);
        }
        firewall::remove_probe_rule("bx").unwrap();
        firewall::allow_networks(TABLE, &[], None).unwrap();
        assert_eq!(tunnel_rules(), 0);
    });
}
