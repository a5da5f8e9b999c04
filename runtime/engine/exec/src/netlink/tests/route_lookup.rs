//! Tests for classifying the route to an address.

use std::net::Ipv4Addr;

use super::super::route_lookup::{RTA_DST, RouteKind, routes_to};
use super::{Family, Message, Socket, ensure_bridge, in_host_netns, route, test_bridge_config};

const RTA_GATEWAY: u16 = 5;

#[test]
#[ignore = "needs root"]
fn default_route_does_not_count_as_specific_route() {
    in_host_netns(|| {
        let bridge = test_bridge_config();
        ensure_bridge(&bridge).unwrap();
        let addresses = [
            bridge.address,
            Ipv4Addr::new(172, 29, 7, 2),
            Ipv4Addr::new(172, 24, 7, 2),
            Ipv4Addr::LOCALHOST,
        ];
        let before = [
            RouteKind::Local,
            RouteKind::Bridge,
            RouteKind::Default,
            RouteKind::Local,
        ];
        assert_eq!(routes_to(&addresses).unwrap(), before);
        let mut socket = Socket::open(Family::Route).unwrap();
        let index = route::link_by_name(&mut socket, &bridge.name).unwrap().unwrap().index;
        let gateway = Ipv4Addr::new(172, 29, 0, 9);
        socket.request(route::default_route_message(gateway, index)).unwrap();
        assert_eq!(routes_to(&addresses).unwrap(), before);
        // A VPN's 128.0.0.0/1 stands for the default route.
        let half = Message::new(route::RTM_NEWROUTE, route::NLM_F_CREATE)
            .fixed_header(&[2, 1, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0])
            .attribute(RTA_DST, &[128, 0, 0, 0])
            .attribute(RTA_GATEWAY, &gateway.octets());
        socket.request(half).unwrap();
        assert_eq!(routes_to(&addresses).unwrap(), before);
        // Equivalent to `ip route add 172.24.0.0/16 via 172.29.0.9`.
        let fixed = [2, 16, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0];
        let route = Message::new(route::RTM_NEWROUTE, route::NLM_F_CREATE)
            .fixed_header(&fixed)
            .attribute(RTA_DST, &[172, 24, 0, 0])
            .attribute(RTA_GATEWAY, &gateway.octets());
        socket.request(route).unwrap();
        assert_eq!(routes_to(&addresses[2..3]).unwrap(), [RouteKind::Explicit]);
    });
}
