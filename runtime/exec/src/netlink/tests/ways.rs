//! Which way an address is reached.

use std::net::Ipv4Addr;

use super::super::ways::{RTA_DST, Way, ways_to};
use super::{Family, Message, Socket, bridge, ensure_bridge, on_a_host, route};

const RTA_GATEWAY: u16 = 5;

#[test]
fn a_default_route_says_nothing() {
    on_a_host(|| {
        let bridge = bridge();
        ensure_bridge(&bridge).unwrap();
        let addresses = [
            bridge.address,
            Ipv4Addr::new(172, 29, 7, 2),
            Ipv4Addr::new(172, 24, 7, 2),
            Ipv4Addr::LOCALHOST,
        ];
        let before = [Way::Own, Way::Bridge, Way::Default, Way::Own];
        assert_eq!(ways_to(&addresses).unwrap(), before);
        let mut socket = Socket::open(Family::Route).unwrap();
        let index = route::link(&mut socket, &bridge.name).unwrap().unwrap().index;
        let gateway = Ipv4Addr::new(172, 29, 0, 9);
        socket.request(route::default_route(gateway, index)).unwrap();
        assert_eq!(ways_to(&addresses).unwrap(), before);
        // As `ip route add 172.24.0.0/16 via 172.29.0.9` does it.
        let fixed = [2, 16, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0];
        let route = Message::new(route::RTM_NEWROUTE, route::NLM_F_CREATE)
            .fixed(&fixed)
            .attribute(RTA_DST, &[172, 24, 0, 0])
            .attribute(RTA_GATEWAY, &gateway.octets());
        socket.request(route).unwrap();
        assert_eq!(ways_to(&addresses[2..3]).unwrap(), [Way::Route]);
    });
}
