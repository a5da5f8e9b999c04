//! What is in the network of a container, and how it comes there.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::thread;

use berth_plan::HostStep;

use super::super::{Endpoint, Family, Socket, add_port, index, join, reroute, route, setting};
use super::{bridge, connect, endpoint, inside, interfaces, lonely, on_a_host};
use crate::published_ports::PublishedPorts;
use crate::{NewNetwork, host, rollback};

/// Enough to keep the kernel's lock busy.
const MANY: u8 = 40;

/// No step here publishes anything.
fn none() -> PublishedPorts {
    PublishedPorts::new("none")
}

fn ipv6_is_off(namespace: &OwnedFd, on: &str) -> bool {
    let path = format!("net/ipv6/conf/{on}/disable_ipv6");
    inside(namespace, || setting::get(&path).unwrap()).is_none_or(|value| value == "1")
}

/// The IPv6 addresses, as the kernel lists them.
fn addresses6(namespace: &OwnedFd) -> String {
    inside(namespace, || {
        std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default()
    })
}

fn addresses(namespace: &OwnedFd) -> Vec<Ipv4Addr> {
    inside(namespace, || {
        let mut socket = Socket::open(Family::Route).unwrap();
        let found = route::addresses(&mut socket).unwrap();
        found.into_iter().map(|found| found.address).collect()
    })
}

#[test]
fn ipv6_is_where_it_was_asked_for() {
    on_a_host(|| {
        let bridge = bridge();
        super::ensure_bridge(&bridge).unwrap();
        let lonely = lonely().unwrap();
        let container = connect(&endpoint(&bridge, 2)).unwrap();
        for namespace in [&lonely, &container] {
            assert_eq!(addresses6(namespace), "");
            assert!(
                ["all", "default", "lo"]
                    .iter()
                    .all(|on| ipv6_is_off(namespace, on))
            );
        }
        assert!(ipv6_is_off(&container, "eth0"));
        // Only an address that may have had another hardware address is news for its neighbours.
        let mut moved = endpoint(&bridge, 9);
        moved.mac = [2, 0, 0, 0, 0, 9];
        let moved = connect(&moved).unwrap();
        for (namespace, wanted) in [(&container, "0"), (&moved, "1")] {
            let notify = inside(namespace, || {
                setting::get("net/ipv4/conf/eth0/arp_notify").unwrap()
            });
            assert_eq!(notify.as_deref(), Some(wanted));
        }
        if setting::get("net/ipv6/conf/all/disable_ipv6").unwrap().is_none() {
            return;
        }
        let subnet = "fd00:be::".parse().unwrap();
        super::super::add_ipv6(&bridge.name, "fd00:be::1".parse().unwrap(), 64).unwrap();
        let with = super::six::with_ipv6(&bridge, subnet, 3);
        let six = connect(&with).unwrap();
        let seen = addresses6(&six);
        assert!(seen.contains("fd0000be000000000000000000000003"), "{seen}");
        assert!(seen.contains("00000000000000000000000000000001"), "{seen}");
        // One more interface, without: what the others have stays.
        let mut more = endpoint(&bridge, 4);
        "eth1".clone_into(&mut more.interface);
        more.routed = false;
        join(six.as_fd(), &more).unwrap();
        assert!(ipv6_is_off(&six, "eth1") && !ipv6_is_off(&six, "eth0"));
        let all = [Ipv4Addr::LOCALHOST, with.address, more.address];
        assert_eq!(addresses(&six), all);
        reroute(six.as_fd(), &more).unwrap();
    });
}

#[test]
fn the_kernel_tells_where_the_ends_are() {
    on_a_host(|| {
        let bridge = bridge();
        super::ensure_bridge(&bridge).unwrap();
        let lonely = lonely().unwrap();
        let mut host = Socket::open(Family::Route).unwrap();
        let master = super::super::named(&mut host, &bridge.name).unwrap();
        let endpoint = endpoint(&bridge, 2);
        let indexes = add_port(&mut host, &endpoint, &master, lonely.as_fd()).unwrap();
        let outer = index(&mut host, &endpoint.host_interface).unwrap();
        let inner = inside(&lonely, || {
            index(&mut Socket::open(Family::Route).unwrap(), "eth0").unwrap()
        });
        // Kernels before 6.2 do not.
        assert!(
            indexes.is_none_or(|indexes| indexes == (outer, inner)),
            "{indexes:?}"
        );
    });
}

#[test]
fn the_first_failure_of_many_requests_is_told_with_its_place() {
    on_a_host(|| {
        let mut socket = Socket::open(Family::Route).unwrap();
        let (there, nowhere) = (route::LOOPBACK, 77);
        let address = |index, last| route::address_of(index, Ipv4Addr::new(192, 0, 2, last), 32);
        let requests = vec![
            address(there, 1),
            address(nowhere, 2),
            address(there, 1),
            address(there, 3),
        ];
        let (place, error) = socket.requests(requests).unwrap_err();
        assert_eq!((place, error.raw_os_error()), (1, Some(libc::ENODEV)));
        // No answer is left over for the next.
        socket.requests(vec![address(there, 4)]).unwrap();
        assert_eq!(route::addresses(&mut socket).unwrap().len(), 4, "127.0.0.1 too");
    });
}

#[test]
fn what_comes_to_nothing_leaves_nothing() {
    on_a_host(|| {
        let bridge = bridge();
        super::ensure_bridge(&bridge).unwrap();
        let endpoint = endpoint(&bridge, 2);
        // A step before it fails: the network is made meanwhile, and is to be undone. And it fails itself, as the step that
        // it is.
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
        let failed = host::carry_out(&steps, &none(), None).unwrap_err();
        assert_eq!((failed.place, failed.begun), (0, 2));
        assert_eq!(failed.source.to_string(), "writing /nowhere/file");
        rollback::disconnect_all(&steps).unwrap();
        let mut without_bridge = endpoint.clone();
        "nowhere0".clone_into(&mut without_bridge.bridge);
        let failed = host::carry_out(&[network(&without_bridge)], &none(), None).unwrap_err();
        assert_eq!((failed.place, failed.begun), (0, 1));
        assert_eq!(failed.source.to_string(), "no interface \"nowhere0\"");
        assert_eq!(interfaces(), [bridge.name.as_str()]);
        // A gateway that no address leads to: the pair was there already.
        let mut astray = endpoint;
        astray.gateway = Ipv4Addr::new(203, 0, 113, 1);
        let error = connect(&astray).unwrap_err();
        assert!(
            error.to_string().starts_with("changing the default route"),
            "{error}"
        );
    });
}

#[test]
fn what_was_begun_and_is_not_wanted_is_taken_away() {
    on_a_host(|| {
        let bridge = bridge();
        super::ensure_bridge(&bridge).unwrap();
        drop(NewNetwork::begin(Some(endpoint(&bridge, 2)), None));
        assert_eq!(interfaces(), [bridge.name.as_str()]);
        let other = NewNetwork::begin(Some(endpoint(&bridge, 3)), None);
        let wanted = HostStep::Network {
            endpoint: endpoint(&bridge, 4),
        };
        let made = host::carry_out(std::slice::from_ref(&wanted), &none(), Some(other)).unwrap();
        let mut network = made.network.unwrap();
        network.finish().unwrap();
        assert_eq!(interfaces().len(), 2, "the bridge and one port");
        rollback::disconnect_all(&[wanted]).unwrap();
    });
}

#[test]
fn many_are_made_at_once() {
    on_a_host(|| {
        let bridge = bridge();
        super::ensure_bridge(&bridge).unwrap();
        let bridge = &bridge;
        let made: Vec<OwnedFd> = thread::scope(|scope| {
            let workers: Vec<_> = (0..MANY)
                .map(|number| scope.spawn(move || connect(&endpoint(bridge, number + 2)).unwrap()))
                .collect();
            workers.into_iter().map(|worker| worker.join().unwrap()).collect()
        });
        for (number, namespace) in (0..MANY).zip(&made) {
            let own = endpoint(bridge, number + 2).address;
            assert_eq!(addresses(namespace), [Ipv4Addr::LOCALHOST, own]);
            assert!(ipv6_is_off(namespace, "lo") && ipv6_is_off(namespace, "eth0"));
        }
    });
}

/// The port of the last owner is still there when the next one has its address, and says nothing.
#[test]
fn an_address_is_where_its_new_owner_is() {
    on_a_host(|| {
        let bridge = bridge();
        super::ensure_bridge(&bridge).unwrap();
        let neighbour = connect(&endpoint(&bridge, 3)).unwrap();
        let first = endpoint(&bridge, 2);
        let last = connect(&first).unwrap();
        super::serve(&last, 80);
        inside(&neighbour, || super::ask(first.address, 80)).unwrap();
        let mut second = endpoint(&bridge, 2);
        second.host_interface = "vtnext".to_owned();
        let next = connect(&second).unwrap();
        super::serve(&next, 81);
        inside(&neighbour, || super::ask(second.address, 81)).unwrap();
    });
}
