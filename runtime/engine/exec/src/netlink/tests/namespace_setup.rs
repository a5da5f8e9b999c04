//! Tests for setting up a container's network namespace.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::thread;

use berth_plan::{ClusterRoute, HostStep};

use super::super::{
    Endpoint, Family, Socket, add_veth_to_namespace, create_or_replace_veth, interface_index, route, set_default_route,
    sysctl,
};
use super::{
    create_bridged_namespace, in_host_netns, interfaces, loopback_only_namespace, run_in_netns, test_bridge_config,
    test_endpoint,
};
use crate::published_ports::PublishedPorts;
use crate::{PendingNetwork, host, rollback};

/// Number of network namespaces created in parallel: enough to cause contention on the kernel's RTNL lock.
const CONCURRENT_NAMESPACES: u8 = 40;

/// An empty `PublishedPorts`, since these tests publish no ports.
fn no_ports() -> PublishedPorts {
    PublishedPorts::new("none")
}

fn ipv6_is_off(namespace: &OwnedFd, on: &str) -> bool {
    let path = format!("net/ipv6/conf/{on}/disable_ipv6");
    run_in_netns(namespace, || sysctl::get(&path).unwrap()).is_none_or(|value| value == "1")
}

/// The IPv6 addresses, as the kernel lists them.
fn read_ipv6_addresses(namespace: &OwnedFd) -> String {
    run_in_netns(namespace, || {
        std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default()
    })
}

fn list_ipv4_addresses(namespace: &OwnedFd) -> Vec<Ipv4Addr> {
    run_in_netns(namespace, || {
        let mut socket = Socket::open(Family::Route).unwrap();
        let found = route::list_ipv4_addresses(&mut socket).unwrap();
        found.into_iter().map(|found| found.address).collect()
    })
}

#[test]
#[ignore = "needs root"]
fn ipv6_is_enabled_only_where_requested() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        super::ensure_bridge(&bridge).unwrap();
        let loopback_only = loopback_only_namespace().unwrap();
        let container = create_bridged_namespace(&test_endpoint(&bridge, 2)).unwrap();
        for namespace in [&loopback_only, &container] {
            assert_eq!(read_ipv6_addresses(namespace), "");
            assert!(["all", "default", "lo"].iter().all(|on| ipv6_is_off(namespace, on)));
        }
        assert!(ipv6_is_off(&container, "eth0"));
        // Gratuitous ARP (`arp_notify`) is enabled only if neighbours may have cached a different MAC for the
        // IP address.
        let mut moved = test_endpoint(&bridge, 9);
        moved.mac = [2, 0, 0, 0, 0, 9];
        let moved = create_bridged_namespace(&moved).unwrap();
        for (namespace, wanted) in [(&container, "0"), (&moved, "1")] {
            let notify = run_in_netns(namespace, || sysctl::get("net/ipv4/conf/eth0/arp_notify").unwrap());
            assert_eq!(notify.as_deref(), Some(wanted));
        }
        if sysctl::get("net/ipv6/conf/all/disable_ipv6").unwrap().is_none() {
            return;
        }
        let subnet = "fd00:be::".parse().unwrap();
        super::super::add_ipv6(&bridge.name, "fd00:be::1".parse().unwrap(), 64).unwrap();
        let with = super::ipv6::with_ipv6(&bridge, subnet, 3);
        let six = create_bridged_namespace(&with).unwrap();
        let seen = read_ipv6_addresses(&six);
        assert!(seen.contains("fd0000be000000000000000000000003"), "{seen}");
        assert!(seen.contains("00000000000000000000000000000001"), "{seen}");
        // Adding an IPv4-only interface does not disable IPv6 on the container's other interfaces.
        let mut more = test_endpoint(&bridge, 4);
        "eth1".clone_into(&mut more.interface);
        more.routed = false;
        add_veth_to_namespace(six.as_fd(), &more).unwrap();
        assert!(ipv6_is_off(&six, "eth1") && !ipv6_is_off(&six, "eth0"));
        let all = [Ipv4Addr::LOCALHOST, with.address, more.address];
        assert_eq!(list_ipv4_addresses(&six), all);
        set_default_route(six.as_fd(), &more).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn kernel_echoes_veth_indices() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        super::ensure_bridge(&bridge).unwrap();
        let loopback_only = loopback_only_namespace().unwrap();
        let mut host = Socket::open(Family::Route).unwrap();
        let master = super::super::link_by_name(&mut host, &bridge.name).unwrap();
        let endpoint = test_endpoint(&bridge, 2);
        let indexes = create_or_replace_veth(&mut host, &endpoint, &master, loopback_only.as_fd()).unwrap();
        let outer = interface_index(&mut host, &endpoint.host_interface).unwrap();
        let inner = run_in_netns(&loopback_only, || {
            interface_index(&mut Socket::open(Family::Route).unwrap(), "eth0").unwrap()
        });
        // Accept `None`: kernels before 6.2 do not return the interface indices of a new veth pair.
        assert!(indexes.is_none_or(|indexes| indexes == (outer, inner)), "{indexes:?}");
    });
}

#[test]
#[ignore = "needs root"]
fn batch_reports_index_of_first_failure() {
    in_host_netns(|| {
        let mut socket = Socket::open(Family::Route).unwrap();
        let (existing, missing) = (route::LOOPBACK_IFINDEX, 77);
        let address = |index, last| route::add_address_message(index, Ipv4Addr::new(192, 0, 2, last), 32);
        let requests = vec![
            address(existing, 1),
            address(missing, 2),
            address(existing, 1),
            address(existing, 3),
        ];
        let (failed_index, error) = socket.send_requests(requests).unwrap_err();
        assert_eq!((failed_index, error.raw_os_error()), (1, Some(libc::ENODEV)));
        // The failed batch must not leave a netlink reply that the next request would mistake for its own.
        socket.send_requests(vec![address(existing, 4)]).unwrap();
        assert_eq!(
            route::list_ipv4_addresses(&mut socket).unwrap().len(),
            4,
            "127.0.0.1 too"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn failed_setup_leaves_no_interfaces() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        super::ensure_bridge(&bridge).unwrap();
        let endpoint = test_endpoint(&bridge, 2);
        // Test two failures: first of another setup step while the network is being created, which must roll
        // the network back, then of the network step itself.
        let lost = HostStep::WriteFile {
            owner: None,
            path: "/nowhere/file".into(),
            mode: 0o600,
            content: String::new(),
        };
        let network = |endpoint: &Endpoint| HostStep::Network {
            endpoint: endpoint.clone(),
        };
        let steps = [lost, network(&endpoint)];
        let failed = host::run_setup_steps(&steps, &no_ports(), None).unwrap_err();
        assert_eq!((failed.index, failed.started), (0, 2));
        assert_eq!(failed.source.to_string(), "writing /nowhere/file");
        rollback::finish_network_teardown(&steps).unwrap();
        let mut without_bridge = endpoint.clone();
        "nowhere0".clone_into(&mut without_bridge.bridge);
        let failed = host::run_setup_steps(&[network(&without_bridge)], &no_ports(), None).unwrap_err();
        assert_eq!((failed.index, failed.started), (0, 1));
        assert_eq!(failed.source.to_string(), "no interface \"nowhere0\"");
        assert_eq!(interfaces(), [bridge.name.as_str()]);
        // With an unreachable gateway, setup fails late, after the veth pair was created.
        let mut bad_gateway = endpoint;
        bad_gateway.gateway = Ipv4Addr::new(203, 0, 113, 1);
        let error = create_bridged_namespace(&bad_gateway).unwrap_err();
        assert!(error.to_string().starts_with("changing the default route"), "{error}");
    });
}

#[test]
#[ignore = "needs root"]
fn unused_pending_network_is_torn_down() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        super::ensure_bridge(&bridge).unwrap();
        drop(PendingNetwork::start(Some(test_endpoint(&bridge, 2)), None));
        assert_eq!(interfaces(), [bridge.name.as_str()]);
        let other = PendingNetwork::start(Some(test_endpoint(&bridge, 3)), None);
        let wanted = HostStep::Network {
            endpoint: test_endpoint(&bridge, 4),
        };
        let created = host::run_setup_steps(std::slice::from_ref(&wanted), &no_ports(), Some(other)).unwrap();
        let mut network = created.network.unwrap();
        network.finish().unwrap();
        assert_eq!(interfaces().len(), 2, "the bridge and one port");
        rollback::finish_network_teardown(&[wanted]).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn creates_namespaces_concurrently() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        super::ensure_bridge(&bridge).unwrap();
        let bridge = &bridge;
        let created: Vec<OwnedFd> = thread::scope(|scope| {
            let workers: Vec<_> = (0..CONCURRENT_NAMESPACES)
                .map(|number| {
                    scope.spawn(move || create_bridged_namespace(&test_endpoint(bridge, number + 2)).unwrap())
                })
                .collect();
            workers.into_iter().map(|worker| worker.join().unwrap()).collect()
        });
        for (number, namespace) in (0..CONCURRENT_NAMESPACES).zip(&created) {
            let own = test_endpoint(bridge, number + 2).address;
            assert_eq!(list_ipv4_addresses(namespace), [Ipv4Addr::LOCALHOST, own]);
            assert!(ipv6_is_off(namespace, "lo") && ipv6_is_off(namespace, "eth0"));
        }
    });
}

/// Packets must reach the new container that reuses an address, even if the previous container's bridge port
/// still exists and the new one has sent nothing yet.
#[test]
#[ignore = "needs root"]
fn reused_address_reaches_new_container() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        super::ensure_bridge(&bridge).unwrap();
        let neighbour = create_bridged_namespace(&test_endpoint(&bridge, 3)).unwrap();
        let first = test_endpoint(&bridge, 2);
        let last = create_bridged_namespace(&first).unwrap();
        super::spawn_peer_address_server(&last, 80);
        run_in_netns(&neighbour, || super::source_ip_seen_by_server(first.address, 80)).unwrap();
        let mut second = test_endpoint(&bridge, 2);
        second.host_interface = "vtnext".to_owned();
        let next = create_bridged_namespace(&second).unwrap();
        super::spawn_peer_address_server(&next, 81);
        run_in_netns(&neighbour, || super::source_ip_seen_by_server(second.address, 81)).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn cluster_routes_pass_the_gateway_with_the_smaller_mtu() {
    in_host_netns(|| {
        let mut bridge = test_bridge_config();
        bridge.mtu = Some(1400);
        super::ensure_bridge(&bridge).unwrap();
        let routes = |last, destination: &str, mtu| {
            let destination = destination.parse().unwrap();
            let endpoint = Endpoint {
                cluster_route: Some(ClusterRoute {
                    destination,
                    mtu,
                    limits_default_route: false,
                }),
                ..test_endpoint(&bridge, last)
            };
            let namespace = create_bridged_namespace(&endpoint).unwrap();
            let output = run_in_netns(&namespace, || {
                std::process::Command::new("ip").arg("route").output().unwrap()
            });
            let text = String::from_utf8(output.stdout).unwrap();
            text.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>()
        };
        let default = "default via 172.29.0.1 dev eth0";
        assert_eq!(
            routes(2, "172.29.0.0/16", 1390),
            [
                default,
                "172.29.0.0/16 via 172.29.0.1 dev eth0 mtu 1390",
                "172.29.0.1 dev eth0 scope link"
            ]
        );
        assert_eq!(
            routes(3, "172.28.0.0/14", 1450),
            [
                default,
                "172.28.0.0/14 via 172.29.0.1 dev eth0 mtu 1400",
                "172.29.0.0/16 dev eth0 proto kernel scope link src 172.29.0.3"
            ]
        );
    });
}
