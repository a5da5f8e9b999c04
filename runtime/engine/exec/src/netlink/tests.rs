//! Networking tests against the real kernel, with real connections. Each test uses its own network namespace
//! as the host, leaving the real host untouched. Requires root.

mod cluster_rules;
mod firewall;
mod ipv6;
mod namespace_setup;
mod route_lookup;
mod sets;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};

use super::{
    BridgeConfig, Endpoint, Family, Message, NetworkError, Protocol, Socket, container_netns, create_bridged_namespace,
    delete_veth_pair, ensure_bridge, flush_flows, remove_bridge, route, set_up_namespace, sysctl,
};
use crate::nft::{self, PortForward};

const TABLE: &str = "berth-test";
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait before concluding that a packet was dropped; enough for delivery on a busy machine.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(400);

fn test_bridge_config() -> BridgeConfig {
    BridgeConfig {
        name: "berthtest0".to_owned(),
        address: Ipv4Addr::new(172, 29, 0, 1),
        prefix_len: 16,
        mtu: None,
    }
}

fn test_endpoint(bridge: &BridgeConfig, last: u8) -> Endpoint {
    let [a, b, c, _] = bridge.address.octets();
    Endpoint {
        bridge: bridge.name.clone(),
        host_interface: format!("vt{b}x{last}"),
        address: Ipv4Addr::new(a, b, c, last),
        prefix_len: bridge.prefix_len,
        gateway: bridge.address,
        mac: [0x02, 0x42, a, b, c, last],
        interface: "eth0".to_owned(),
        routed: true,
        isolated: false,
        ipv6: None,
        link_local: Vec::new(),
        cluster_route: None,
    }
}

/// Runs `test` on a thread in a temporary network namespace that has only `lo`.
fn in_host_netns(test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let host = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("these tests need root");
            let mut socket = Socket::open(Family::Route).unwrap();
            route::set_link_up(&mut socket, route::LOOPBACK_IFINDEX).unwrap();
            sysctl::set("net/ipv4/ip_forward", "0").unwrap();
            test();
        });
        if let Err(panic) = host.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// A namespace with nothing but `lo`.
fn loopback_only_namespace() -> Result<OwnedFd, NetworkError> {
    container_netns::on_temporary_thread(|| set_up_namespace(None, None, |_| ()))
}

/// Runs `work` in a container's network namespace.
fn run_in_netns<T: Send>(namespace: &OwnedFd, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        worker.join().unwrap()
    })
}

/// Starts a server that replies to each connection with the client's address.
fn spawn_peer_address_server(namespace: &OwnedFd, port: u16) {
    let namespace = namespace.try_clone().unwrap();
    let (ready, is_ready) = mpsc::channel();
    thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
        ready.send(()).unwrap();
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let peer = stream.peer_addr().unwrap().ip();
            let _ = write!(stream, "{peer}");
        }
    });
    is_ready.recv_timeout(TIMEOUT).unwrap();
}

/// Connects to the server and returns the source address that it saw.
fn source_ip_seen_by_server(address: Ipv4Addr, port: u16) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::V4(SocketAddrV4::new(address, port)), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}

fn is_unreachable(address: Ipv4Addr, port: u16) -> bool {
    TcpStream::connect_timeout(&SocketAddr::V4(SocketAddrV4::new(address, port)), UNREACHABLE_TIMEOUT).is_err()
}

fn tcp_port_forward(
    host_address: impl Into<IpAddr>,
    host_port: u16,
    address: impl Into<IpAddr>,
    port: u16,
) -> PortForward {
    PortForward {
        protocol: Protocol::Tcp,
        host_address: host_address.into(),
        host_port,
        address: address.into(),
        port,
    }
}

fn interfaces() -> Vec<String> {
    let mut socket = Socket::open(Family::Route).unwrap();
    let links = route::list_links(&mut socket).unwrap();
    links
        .into_iter()
        .filter(|link| matches!(link.kind.as_str(), "bridge" | "veth"))
        .map(|link| link.name)
        .collect()
}

#[test]
#[ignore = "needs root"]
fn published_port_is_reachable_from_host_and_containers() {
    for bridged_packets_pass_netfilter in ["0", "1"] {
        in_host_netns(|| {
            sysctl::set_if_exists("net/bridge/bridge-nf-call-iptables", bridged_packets_pass_netfilter).unwrap();
            let bridge = test_bridge_config();
            ensure_bridge(&bridge).unwrap();
            nft::ensure_table(TABLE, &bridge).unwrap();
            let web = test_endpoint(&bridge, 2);
            let namespace = create_bridged_namespace(&web).unwrap();
            let other = create_bridged_namespace(&test_endpoint(&bridge, 3)).unwrap();
            spawn_peer_address_server(&namespace, 80);
            let port = tcp_port_forward(Ipv4Addr::UNSPECIFIED, 8000, web.address, 80);
            nft::publish(TABLE, &[port]).unwrap();

            let gateway = bridge.address;
            assert_eq!(
                source_ip_seen_by_server(web.address, 80).unwrap(),
                "172.29.0.1",
                "host to container"
            );
            assert_eq!(
                source_ip_seen_by_server(Ipv4Addr::LOCALHOST, 8000).unwrap(),
                "172.29.0.1",
                "host by localhost"
            );
            assert_eq!(
                source_ip_seen_by_server(Ipv4Addr::new(127, 1, 2, 3), 8000).unwrap(),
                "172.29.0.1",
                "host by 127/8"
            );
            assert_eq!(
                source_ip_seen_by_server(gateway, 8000).unwrap(),
                "172.29.0.1",
                "host by the bridge's address"
            );
            let direct = run_in_netns(&other, || source_ip_seen_by_server(web.address, 80)).unwrap();
            assert_eq!(direct, "172.29.0.3", "container to container");
            let by_host = run_in_netns(&other, || source_ip_seen_by_server(gateway, 8000)).unwrap();
            assert_eq!(by_host, "172.29.0.1", "container to container by the host");
            let itself = run_in_netns(&namespace, || source_ip_seen_by_server(gateway, 8000)).unwrap();
            assert_eq!(itself, "172.29.0.1", "container to itself by the host");

            nft::unpublish(TABLE, &[port]).unwrap();
            assert!(is_unreachable(Ipv4Addr::LOCALHOST, 8000));
            assert!(is_unreachable(gateway, 8000));
        });
    }
}

#[test]
#[ignore = "needs root"]
fn port_is_published_only_on_its_host_address() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        nft::ensure_table(TABLE, &bridge).unwrap();
        let web = test_endpoint(&bridge, 2);
        let namespace = create_bridged_namespace(&web).unwrap();
        spawn_peer_address_server(&namespace, 80);
        spawn_peer_address_server(&namespace, 81);
        let local = tcp_port_forward(Ipv4Addr::LOCALHOST, 8000, web.address, 80);
        nft::publish(TABLE, &[local]).unwrap();
        source_ip_seen_by_server(Ipv4Addr::LOCALHOST, 8000).unwrap();
        assert!(is_unreachable(bridge.address, 8000));
        let everywhere = tcp_port_forward(Ipv4Addr::UNSPECIFIED, 8001, web.address, 81);
        nft::publish(TABLE, &[local, everywhere]).unwrap();
        assert_eq!(nft::list_published(TABLE).unwrap(), [everywhere, local]);
        source_ip_seen_by_server(bridge.address, 8001).unwrap();

        let conflicting = tcp_port_forward(Ipv4Addr::LOCALHOST, 8000, Ipv4Addr::new(172, 29, 0, 9), 80);
        let fresh = tcp_port_forward(Ipv4Addr::LOCALHOST, 8002, Ipv4Addr::new(172, 29, 0, 9), 80);
        let error = nft::publish(TABLE, &[fresh, conflicting]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "Bind for 127.0.0.1:8000 failed: port is already allocated"
        );
        nft::unpublish(TABLE, &[conflicting]).unwrap();
        assert_eq!(
            nft::list_published(TABLE).unwrap(),
            [everywhere, local],
            "all or nothing"
        );

        nft::ensure_table(TABLE, &bridge).unwrap();
        assert_eq!(
            nft::list_published(TABLE).unwrap(),
            [everywhere, local],
            "kept over a restart"
        );
        nft::unpublish_addresses(TABLE, &[web.address.into()]).unwrap();
        nft::unpublish(TABLE, &[everywhere, local]).unwrap();
        assert_eq!(nft::list_published(TABLE).unwrap(), []);
    });
}

#[test]
#[ignore = "needs root"]
fn external_hosts_reach_only_published_ports() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        nft::ensure_table(TABLE, &bridge).unwrap();
        let uplink = BridgeConfig {
            name: "uplink0".to_owned(),
            address: Ipv4Addr::new(198, 51, 100, 1),
            prefix_len: 24,
            mtu: None,
        };
        ensure_bridge(&uplink).unwrap();
        let neighbour = test_endpoint(&uplink, 2);
        let outside = create_bridged_namespace(&neighbour).unwrap();
        let web = test_endpoint(&bridge, 2);
        let namespace = create_bridged_namespace(&web).unwrap();
        spawn_peer_address_server(&namespace, 80);
        spawn_peer_address_server(&outside, 80);
        nft::publish(TABLE, &[tcp_port_forward(Ipv4Addr::UNSPECIFIED, 8000, web.address, 80)]).unwrap();

        let seen = run_in_netns(&outside, || source_ip_seen_by_server(uplink.address, 8000)).unwrap();
        assert_eq!(seen, "198.51.100.2", "the source is kept");
        assert!(run_in_netns(&outside, || is_unreachable(web.address, 80)));
        let seen = run_in_netns(&namespace, || source_ip_seen_by_server(neighbour.address, 80)).unwrap();
        assert_eq!(seen, "198.51.100.1", "the container's address is masqueraded");
    });
}

#[test]
#[ignore = "needs root"]
fn network_without_masquerade_keeps_source_address() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        let network = nft::NetworkConfig {
            masquerade: false,
            ..nft::NetworkConfig::new(bridge.clone())
        };
        nft::ensure_networks(TABLE, &[network]).unwrap();
        let uplink = BridgeConfig {
            name: "uplink0".to_owned(),
            address: Ipv4Addr::new(198, 51, 100, 1),
            prefix_len: 24,
            mtu: None,
        };
        ensure_bridge(&uplink).unwrap();
        let (web, neighbour) = (test_endpoint(&bridge, 2), test_endpoint(&uplink, 2));
        let (namespace, outside) = (
            create_bridged_namespace(&web).unwrap(),
            create_bridged_namespace(&neighbour).unwrap(),
        );
        spawn_peer_address_server(&namespace, 80);
        spawn_peer_address_server(&outside, 80);
        let seen = run_in_netns(&namespace, || source_ip_seen_by_server(neighbour.address, 80)).unwrap();
        assert_eq!(
            seen,
            web.address.to_string(),
            "the source address is kept and the reply arrives"
        );
        assert!(
            run_in_netns(&outside, || is_unreachable(web.address, 80)),
            "not published"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn containers_cannot_reach_host_loopback() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        nft::ensure_table(TABLE, &bridge).unwrap();
        let namespace = create_bridged_namespace(&test_endpoint(&bridge, 2)).unwrap();
        // Delete the container's own 127.0.0.1, so that it routes packets for that address to the host.
        run_in_netns(&namespace, || {
            let delete_address = Message::new(21, 0)
                .fixed_header(&[2, 8, 0, 0])
                .fixed_header(&route::LOOPBACK_IFINDEX.to_ne_bytes())
                .attribute(2, &Ipv4Addr::LOCALHOST.octets());
            let mut socket = Socket::open(Family::Route).unwrap();
            socket.request(delete_address).unwrap();
            sysctl::set("net/ipv4/conf/eth0/route_localnet", "1").unwrap();
        });
        let private = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = private.local_addr().unwrap().port();
        assert!(run_in_netns(&namespace, || is_unreachable(Ipv4Addr::LOCALHOST, port)));
        nft::remove_table(TABLE).unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let reached = run_in_netns(&namespace, || TcpStream::connect_timeout(&address, TIMEOUT));
        reached.expect("reachable once the nftables table is removed");
    });
}

#[test]
#[ignore = "needs root"]
fn udp_port_moves_to_new_container_after_conntrack_flush() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        nft::ensure_table(TABLE, &bridge).unwrap();
        let (first, second) = (test_endpoint(&bridge, 2), test_endpoint(&bridge, 3));
        let namespaces = [
            create_bridged_namespace(&first).unwrap(),
            create_bridged_namespace(&second).unwrap(),
        ];
        let receivers = namespaces.each_ref().map(|namespace| {
            let socket = run_in_netns(namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket
        });
        let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut buffer = [0; 16];
        for (endpoint, receiver) in [&first, &second].into_iter().zip(&receivers) {
            let port = PortForward {
                protocol: Protocol::Udp,
                ..tcp_port_forward(Ipv4Addr::UNSPECIFIED, 5300, endpoint.address, 53)
            };
            nft::publish(TABLE, &[port]).unwrap();
            client.send_to(b"hello", (Ipv4Addr::LOCALHOST, 5300)).unwrap();
            assert_eq!(receiver.recv(&mut buffer).unwrap(), 5);
            nft::unpublish(TABLE, &[port]).unwrap();
            // Flush conntrack, or the next iteration's datagram would match this iteration's entry and go to
            // the old container.
            flush_flows(endpoint.address.into()).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root"]
fn publishing_udp_port_redirects_existing_flow() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        nft::ensure_table(TABLE, &bridge).unwrap();
        let endpoint = test_endpoint(&bridge, 2);
        let namespace = create_bridged_namespace(&endpoint).unwrap();
        let receiver = run_in_netns(&namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
        receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
        let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = PortForward {
            protocol: Protocol::Udp,
            ..tcp_port_forward(Ipv4Addr::UNSPECIFIED, 5300, endpoint.address, 53)
        };
        // Also test publishing many ports at once, which flushes only the ports that have conntrack entries.
        let more = (5290..5310).map(|host_port| PortForward { host_port, ..port });
        for ports in [vec![port], more.collect()] {
            // Create the conntrack entry while the port is unpublished.
            client.send_to(b"lost", (Ipv4Addr::LOCALHOST, 5300)).unwrap();
            nft::publish(TABLE, &ports).unwrap();
            client.send_to(b"hello", (Ipv4Addr::LOCALHOST, 5300)).unwrap();
            assert_eq!(receiver.recv(&mut [0; 16]).unwrap(), 5);
            nft::unpublish(TABLE, &ports).unwrap();
            flush_flows(endpoint.address.into()).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root"]
fn default_gateway_is_reachable_except_from_internal_networks() {
    in_host_netns(|| {
        let own = test_bridge_config();
        let [open, closed] = [31, 32].map(|network: u8| BridgeConfig {
            name: format!("berthtest{network}"),
            address: Ipv4Addr::new(172, network, 0, 1),
            prefix_len: 24,
            mtu: None,
        });
        for bridge in [&own, &open, &closed] {
            ensure_bridge(bridge).unwrap();
        }
        let closed_network = nft::NetworkConfig {
            internal: true,
            ..nft::NetworkConfig::new(closed.clone())
        };
        let networks = [
            nft::NetworkConfig::new(own.clone()),
            nft::NetworkConfig::new(open.clone()),
            closed_network,
        ];
        nft::ensure_networks(TABLE, &networks).unwrap();
        let host = TcpListener::bind((own.address, 0)).unwrap();
        let port = host.local_addr().unwrap().port();
        let reaches = |bridge: &BridgeConfig| {
            let namespace = create_bridged_namespace(&test_endpoint(bridge, 2)).unwrap();
            run_in_netns(&namespace, || !is_unreachable(own.address, port))
        };
        assert_eq!([&own, &open, &closed].map(reaches), [true, true, false]);
        // The same networks can reach the gateway when they are added one at a time.
        nft::remove_table(TABLE).unwrap();
        for count in 1..=networks.len() {
            nft::add_network(TABLE, &networks[..count], &nft::ClusterState::default()).unwrap();
        }
        assert!(nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        assert_eq!([&own, &open, &closed].map(reaches), [true, true, false]);
    });
}

#[test]
#[ignore = "needs root"]
fn the_first_packet_of_a_container_arrives() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        let host = UdpSocket::bind((bridge.address, 0)).unwrap();
        host.set_read_timeout(Some(TIMEOUT)).unwrap();
        for last in 2..=100 {
            let namespace = create_bridged_namespace(&test_endpoint(&bridge, last)).unwrap();
            run_in_netns(&namespace, || {
                // Disable ARP retries, which would hide the loss of the first ARP request.
                sysctl::set("net/ipv4/neigh/eth0/mcast_solicit", "1").unwrap();
                let container = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
                container.send_to(&[last], host.local_addr().unwrap()).unwrap();
            });
            let mut first = [0];
            host.recv(&mut first).unwrap();
            assert_eq!(first, [last]);
        }
    });
}

/// The MTUs of the container's interface and of the bridge.
fn container_and_bridge_mtus(bridge: &BridgeConfig) -> (u32, u32) {
    let namespace = create_bridged_namespace(&test_endpoint(bridge, 2)).unwrap();
    let mtu = |name: &str| {
        let link = route::link_by_name(&mut Socket::open(Family::Route).unwrap(), name);
        link.unwrap().unwrap().mtu
    };
    let found = (run_in_netns(&namespace, || mtu("eth0")), mtu(&bridge.name));
    delete_veth_pair(&test_endpoint(bridge, 2).host_interface).unwrap();
    found
}

#[test]
#[ignore = "needs root"]
fn mtu_follows_default_route() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        assert_eq!(
            container_and_bridge_mtus(&bridge),
            (1500, 1500),
            "without a default route"
        );
        // Simulate a cloud uplink with a smaller MTU and the default route.
        let uplink = BridgeConfig {
            name: "cloud".to_owned(),
            address: Ipv4Addr::new(10, 9, 8, 2),
            prefix_len: 24,
            mtu: Some(1450),
        };
        ensure_bridge(&uplink).unwrap();
        let mut socket = Socket::open(Family::Route).unwrap();
        let out = super::interface_index(&mut socket, &uplink.name).unwrap();
        socket
            .request(route::default_route_message(Ipv4Addr::new(10, 9, 8, 1), out))
            .unwrap();
        ensure_bridge(&bridge).unwrap();
        assert_eq!(container_and_bridge_mtus(&bridge), (1450, 1450));
        let chosen = BridgeConfig {
            mtu: Some(1280),
            ..bridge
        };
        ensure_bridge(&chosen).unwrap();
        assert_eq!(container_and_bridge_mtus(&chosen), (1280, 1280));
    });
}

#[test]
#[ignore = "needs root"]
fn teardown_removes_interfaces_and_table() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        for _ in 0..2 {
            ensure_bridge(&bridge).unwrap();
            nft::ensure_table(TABLE, &bridge).unwrap();
        }
        assert_eq!(sysctl::get("net/ipv4/ip_forward").unwrap().unwrap(), "1");
        let namespace = create_bridged_namespace(&test_endpoint(&bridge, 2)).unwrap();
        assert_eq!(interfaces().len(), 2);
        delete_veth_pair(&test_endpoint(&bridge, 2).host_interface).unwrap();
        delete_veth_pair(&test_endpoint(&bridge, 2).host_interface).unwrap();
        drop(namespace);
        for _ in 0..2 {
            nft::remove_table(TABLE).unwrap();
            remove_bridge(&bridge, None).unwrap();
        }
        assert_eq!(interfaces(), [] as [String; 0]);
        assert_eq!(
            sysctl::get("net/ipv4/ip_forward").unwrap().unwrap(),
            "1",
            "others may rely on it by now"
        );
        let rules = std::process::Command::new("nft").args(["list", "tables"]).output();
        if let Ok(rules) = rules {
            assert_eq!(String::from_utf8_lossy(&rules.stdout), "table inet berth_forwarding\n");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn engines_share_a_host() {
    in_host_netns(|| {
        let one = test_bridge_config();
        let two = BridgeConfig {
            name: "berthtest1".to_owned(),
            address: Ipv4Addr::new(172, 30, 0, 1),
            prefix_len: 24,
            mtu: None,
        };
        for (bridge, table) in [(&one, "one"), (&two, "two")] {
            ensure_bridge(bridge).unwrap();
            nft::ensure_table(table, bridge).unwrap();
        }
        let (first, second) = (test_endpoint(&one, 2), test_endpoint(&two, 2));
        let namespaces = [
            create_bridged_namespace(&first).unwrap(),
            create_bridged_namespace(&second).unwrap(),
        ];
        spawn_peer_address_server(&namespaces[0], 80);
        spawn_peer_address_server(&namespaces[1], 80);
        nft::publish(
            "one",
            &[tcp_port_forward(Ipv4Addr::UNSPECIFIED, 8000, first.address, 80)],
        )
        .unwrap();
        nft::publish(
            "two",
            &[tcp_port_forward(Ipv4Addr::UNSPECIFIED, 8001, second.address, 80)],
        )
        .unwrap();
        source_ip_seen_by_server(Ipv4Addr::LOCALHOST, 8000).unwrap();
        source_ip_seen_by_server(Ipv4Addr::LOCALHOST, 8001).unwrap();
        assert!(run_in_netns(&namespaces[0], || is_unreachable(second.address, 80)));
        let by_host = run_in_netns(&namespaces[0], || source_ip_seen_by_server(one.address, 8001)).unwrap();
        assert_eq!(by_host, "172.30.0.1", "a published port of the other engine");

        nft::remove_table("one").unwrap();
        source_ip_seen_by_server(Ipv4Addr::LOCALHOST, 8001).unwrap();
        nft::remove_table("two").unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn external_bridge_is_not_removed() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        let mut socket = Socket::open(Family::Route).unwrap();
        route::add_bridge(&mut socket, &bridge.name, [0x0a, 1, 2, 3, 4, 5]).unwrap();
        assert!(!ensure_bridge(&bridge).unwrap());
        let addresses = |socket: &mut Socket| {
            let mut all = route::list_ipv4_addresses(socket).unwrap();
            all.retain(|found| found.address == bridge.address);
            all.len()
        };
        assert_eq!(addresses(&mut socket), 1);
        remove_bridge(&bridge, None).unwrap();
        let left = route::link_by_name(&mut socket, &bridge.name).unwrap();
        assert_eq!(left.as_ref().map(|link| link.kind.as_str()), Some("bridge"));
        assert_eq!(addresses(&mut socket), 0, "the address that was assigned is removed");
        remove_bridge(&bridge, None).unwrap();
        // Berth's own bridge is removed, even if another engine process created it.
        let link = left.unwrap();
        route::delete_link(&mut socket, link.index).unwrap();
        assert!(ensure_bridge(&bridge).unwrap());
        assert!(!ensure_bridge(&bridge).unwrap());
        remove_bridge(&bridge, None).unwrap();
        assert_eq!(route::link_by_name(&mut socket, &bridge.name).unwrap(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn new_bridge_is_removed_when_setup_fails() {
    in_host_netns(|| {
        // Make bridge setup fail by hiding the per-interface sysctls from this thread.
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let own = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change(c"/", own).unwrap();
        let target = c"/proc/sys/net/ipv4/conf";
        mount(c"none", target, c"tmpfs", MountFlags::RDONLY, None).unwrap();
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap_err();
        let mut socket = Socket::open(Family::Route).unwrap();
        assert_eq!(route::link_by_name(&mut socket, &bridge.name).unwrap(), None);
        // A failed setup does not remove a bridge that already existed.
        route::add_bridge(&mut socket, &bridge.name, [0x0a, 1, 2, 3, 4, 5]).unwrap();
        ensure_bridge(&bridge).unwrap_err();
        assert!(route::link_by_name(&mut socket, &bridge.name).unwrap().is_some());
    });
}

#[test]
#[ignore = "needs root"]
fn restart_replaces_stale_veth() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        let before = create_bridged_namespace(&test_endpoint(&bridge, 2)).unwrap();
        let mut again = test_endpoint(&bridge, 3);
        again.host_interface = test_endpoint(&bridge, 2).host_interface;
        let after = create_bridged_namespace(&again).unwrap();
        spawn_peer_address_server(&after, 80);
        assert_eq!(source_ip_seen_by_server(again.address, 80).unwrap(), "172.29.0.1");
        drop(before);
    });
}

#[test]
#[ignore = "needs root"]
fn conflicting_bridges_and_tables_are_rejected() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        let moved = BridgeConfig {
            address: Ipv4Addr::new(172, 28, 0, 1),
            ..bridge.clone()
        };
        let error = ensure_bridge(&moved).unwrap_err();
        assert!(matches!(error, NetworkError::BridgeAddress { .. }), "{error}");
        let overlapping = BridgeConfig {
            name: "berthtest1".to_owned(),
            address: Ipv4Addr::new(172, 29, 7, 1),
            prefix_len: 24,
            mtu: None,
        };
        let error = ensure_bridge(&overlapping).unwrap_err();
        assert_eq!(
            error.to_string(),
            "subnet 172.29.7.0/24 overlaps with 172.29.0.1/16 of interface \"berthtest0\""
        );
        let lo = BridgeConfig {
            name: "lo".to_owned(),
            ..bridge.clone()
        };
        assert!(matches!(
            ensure_bridge(&lo).unwrap_err(),
            NetworkError::WrongKind { .. }
        ));
        assert!(matches!(
            remove_bridge(&lo, None).unwrap_err(),
            NetworkError::WrongKind { .. }
        ));
        for name in ["", "..", "a/b", "a b", "sixteen-bytes-16"] {
            let bad = BridgeConfig {
                name: name.to_owned(),
                ..bridge.clone()
            };
            assert!(matches!(
                remove_bridge(&bad, None).unwrap_err(),
                NetworkError::Name { .. }
            ));
        }
        nft::create_foreign_table("filter").unwrap();
        for error in [
            nft::ensure_table("filter", &bridge).unwrap_err(),
            nft::remove_table("filter").unwrap_err(),
        ] {
            assert!(matches!(error, NetworkError::TableTaken { .. }), "{error}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn container_without_network_has_only_loopback() {
    in_host_netns(|| {
        let namespace = loopback_only_namespace().unwrap();
        spawn_peer_address_server(&namespace, 80);
        let seen = run_in_netns(&namespace, || source_ip_seen_by_server(Ipv4Addr::LOCALHOST, 80)).unwrap();
        assert_eq!(seen, "127.0.0.1");
        assert!(run_in_netns(&namespace, || {
            UdpSocket::bind("0.0.0.0:0").unwrap().connect("192.0.2.1:1").is_err()
        }));
    });
}
