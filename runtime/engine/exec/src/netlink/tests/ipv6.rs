//! Tests for publishing ports of IPv6 containers on the host's IPv6 addresses.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::thread;

use super::super::{BridgeConfig, Endpoint, Ipv6Endpoint, Protocol, add_ipv6, ensure_bridge, flush_flows, sysctl};
use super::{
    TABLE, TIMEOUT, UNREACHABLE_TIMEOUT, create_bridged_namespace, in_host_netns, run_in_netns, tcp_port_forward,
    test_bridge_config, test_endpoint,
};
use crate::nft::{self, NetworkConfig, PortForward};

const SUBNET: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xbe, 0, 0, 0, 0, 0, 0);
const EXTERNAL_SUBNET: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0);

fn address_in(subnet: Ipv6Addr, last: u16) -> Ipv6Addr {
    let mut parts = subnet.segments();
    parts[7] = last;
    parts.into()
}

pub(super) fn with_ipv6(bridge: &BridgeConfig, subnet: Ipv6Addr, last: u8) -> Endpoint {
    Endpoint {
        ipv6: Some(Ipv6Endpoint {
            address: address_in(subnet, last.into()),
            prefix_len: 64,
            gateway: address_in(subnet, 1),
        }),
        ..test_endpoint(bridge, last)
    }
}

/// Starts a server that replies to each connection with the client's address.
fn spawn_peer_address_server(namespace: &OwnedFd, port: u16) {
    let listener = run_in_netns(namespace, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let peer = stream.peer_addr().unwrap().ip();
            let _ = write!(stream, "{peer}");
        }
    });
}

fn source_ip_seen_by_server(address: Ipv6Addr, port: u16) -> String {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, port)), TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn is_unreachable(address: Ipv6Addr, port: u16) -> bool {
    TcpStream::connect_timeout(&SocketAddr::from((address, port)), UNREACHABLE_TIMEOUT).is_err()
}

fn create_ipv6_network(bridge: &BridgeConfig, subnet: Ipv6Addr) -> NetworkConfig {
    ensure_bridge(bridge).unwrap();
    add_ipv6(&bridge.name, address_in(subnet, 1), 64).unwrap();
    NetworkConfig {
        ipv6: Some((address_in(subnet, 1), 64)),
        ..NetworkConfig::new(bridge.clone())
    }
}

#[test]
#[ignore = "needs root"]
fn ipv6_port_is_reachable_except_via_loopback() {
    for bridged_packets_pass_netfilter in ["0", "1"] {
        in_host_netns(|| {
            sysctl::set("net/ipv6/conf/all/forwarding", "0").unwrap();
            let name = "net/bridge/bridge-nf-call-ip6tables";
            sysctl::set_if_exists(name, bridged_packets_pass_netfilter).unwrap();
            let bridge = test_bridge_config();
            let network = create_ipv6_network(&bridge, SUBNET);
            nft::ensure_networks(TABLE, &[network]).unwrap();
            let web = with_ipv6(&bridge, SUBNET, 2);
            let namespace = create_bridged_namespace(&web).unwrap();
            let other = create_bridged_namespace(&with_ipv6(&bridge, SUBNET, 3)).unwrap();
            spawn_peer_address_server(&namespace, 80);
            let (own, gateway) = (address_in(SUBNET, 2), address_in(SUBNET, 1));
            let port = tcp_port_forward(Ipv6Addr::UNSPECIFIED, 8000, own, 80);
            nft::publish(TABLE, &[port]).unwrap();
            assert_eq!(nft::list_published(TABLE).unwrap(), [port]);

            assert_eq!(
                source_ip_seen_by_server(own, 80),
                gateway.to_string(),
                "host to container"
            );
            assert_eq!(
                source_ip_seen_by_server(gateway, 8000),
                gateway.to_string(),
                "host by its address"
            );
            assert_eq!(
                run_in_netns(&other, || source_ip_seen_by_server(own, 80)),
                address_in(SUBNET, 3).to_string()
            );
            run_in_netns(&other, || source_ip_seen_by_server(gateway, 8000));
            run_in_netns(&namespace, || source_ip_seen_by_server(gateway, 8000));
            // Traffic to `::1` is not translated and reaches a local listener.
            let local = TcpListener::bind((Ipv6Addr::LOCALHOST, 8000)).unwrap();
            TcpStream::connect_timeout(&local.local_addr().unwrap(), TIMEOUT).unwrap();
            // The port is not published on IPv4.
            TcpStream::connect_timeout(&SocketAddr::from((Ipv4Addr::LOCALHOST, 8000)), UNREACHABLE_TIMEOUT)
                .unwrap_err();

            nft::unpublish_addresses(TABLE, &[IpAddr::V6(own)]).unwrap();
            assert_eq!(nft::list_published(TABLE).unwrap(), []);
            assert!(is_unreachable(gateway, 8000));
            nft::remove_table(TABLE).unwrap();
            let forwards = sysctl::get("net/ipv6/conf/all/forwarding").unwrap();
            assert_eq!(forwards.as_deref(), Some("1"), "others may rely on it by now");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn external_host_reaches_only_published_address_and_port() {
    in_host_netns(|| {
        sysctl::set("net/ipv6/conf/all/forwarding", "0").unwrap();
        let bridge = test_bridge_config();
        let uplink = BridgeConfig {
            name: "uplink0".to_owned(),
            address: Ipv4Addr::new(198, 51, 100, 1),
            prefix_len: 24,
            mtu: None,
        };
        let network = create_ipv6_network(&bridge, SUBNET);
        ensure_bridge(&uplink).unwrap();
        add_ipv6(&uplink.name, address_in(EXTERNAL_SUBNET, 1), 64).unwrap();
        nft::ensure_networks(TABLE, &[network]).unwrap();
        let outside = create_bridged_namespace(&with_ipv6(&uplink, EXTERNAL_SUBNET, 2)).unwrap();
        let namespace = create_bridged_namespace(&with_ipv6(&bridge, SUBNET, 2)).unwrap();
        spawn_peer_address_server(&namespace, 80);
        spawn_peer_address_server(&outside, 80);
        let (own, host) = (address_in(SUBNET, 2), address_in(EXTERNAL_SUBNET, 1));
        nft::publish(TABLE, &[tcp_port_forward(host, 8000, own, 80)]).unwrap();
        let seen = run_in_netns(&outside, || source_ip_seen_by_server(host, 8000));
        assert_eq!(seen, address_in(EXTERNAL_SUBNET, 2).to_string(), "the source is kept");
        assert!(run_in_netns(&outside, || is_unreachable(own, 80)));
        assert!(
            is_unreachable(address_in(SUBNET, 1), 8000),
            "another address of the host"
        );
        let seen = run_in_netns(&namespace, || {
            source_ip_seen_by_server(address_in(EXTERNAL_SUBNET, 2), 80)
        });
        assert_eq!(seen, host.to_string(), "the container's address is masqueraded");
        let conflicting = tcp_port_forward(host, 8000, address_in(SUBNET, 9), 80);
        assert_eq!(
            nft::publish(TABLE, &[conflicting]).unwrap_err().to_string(),
            format!("Bind for [{host}]:8000 failed: port is already allocated")
        );
    });
}

/// Without a link-local address the kernel does no neighbour discovery for forwarded packets, so the first
/// ones are lost.
#[test]
#[ignore = "needs root"]
fn a_bridge_has_a_link_local_address_before_its_first_container() {
    const IFA_F_TENTATIVE: u8 = 0x40;
    in_host_netns(|| {
        let bridge = test_bridge_config();
        create_ipv6_network(&bridge, SUBNET);
        let addresses = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap();
        let ready = addresses.lines().any(|line| {
            let [address, _, _, _, flags, name] = line.split_whitespace().collect::<Vec<_>>()[..] else {
                panic!("{line:?}");
            };
            name == bridge.name
                && address.starts_with("fe80")
                && u8::from_str_radix(flags, 16).unwrap() & IFA_F_TENTATIVE == 0
        });
        assert!(ready, "{addresses}");
    });
}

#[test]
#[ignore = "needs root"]
fn ipv6_udp_port_moves_after_conntrack_flush() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        let network = create_ipv6_network(&bridge, SUBNET);
        nft::ensure_networks(TABLE, &[network]).unwrap();
        let (first, second) = (with_ipv6(&bridge, SUBNET, 2), with_ipv6(&bridge, SUBNET, 3));
        let namespaces = [
            create_bridged_namespace(&first).unwrap(),
            create_bridged_namespace(&second).unwrap(),
        ];
        let client = UdpSocket::bind((address_in(SUBNET, 1), 0)).unwrap();
        let mut buffer = [0; 16];
        for (last, namespace) in [2, 3].into_iter().zip(&namespaces) {
            let receiver = run_in_netns(namespace, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 53)).unwrap());
            receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
            let port = PortForward {
                protocol: Protocol::Udp,
                ..tcp_port_forward(Ipv6Addr::UNSPECIFIED, 5300, address_in(SUBNET, last), 53)
            };
            nft::publish(TABLE, &[port]).unwrap();
            client.send_to(b"hello", (address_in(SUBNET, 1), 5300)).unwrap();
            assert_eq!(receiver.recv(&mut buffer).unwrap(), 5);
            nft::unpublish(TABLE, &[port]).unwrap();
            // Flush conntrack, or the next iteration's datagram would match this iteration's entry and go to
            // the old container.
            flush_flows(address_in(SUBNET, last).into()).unwrap();
        }
    });
}
