//! Finds machines that this host uses although its routing table does not name them. The cluster network must not take
//! their addresses, or it would cut the host off from its name servers or from the operator's ssh client.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use berth_linux::netlink::route_lookup::{RouteKind, routes_to};
use berth_wire::maps::CollectMap as _;
use berth_wire::tcp_table::{self, Socket, State};

/// Half of what fits into a join request. Further addresses are left out.
const MAX_ADDRESSES: usize = 400;

/// The name servers and TCP peers with private addresses behind the default route. Of too many peers, one stands for
/// each /24. Blocks while it reads the kernel's tables; what cannot be read is left out.
pub(super) fn behind_default_route() -> BTreeSet<Ipv4Addr> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let sockets = tables.iter().flat_map(|table| tcp_table::parse(table));
    let connections: BTreeSet<_> = sockets.filter_map(ipv4_connection).collect();
    // Connections through a tunnel that was removed still look established.
    let own = with_route(connections.iter().map(|(local, _)| *local), RouteKind::Local);
    let peers = connections.iter().filter(|(local, _)| own.contains(local));
    let config = berth_dns_protocol::resolv_conf(false);
    let servers = config
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok());
    let private = with_route(
        peers.map(|(_, remote)| *remote).filter(|remote| is_internal(*remote)),
        RouteKind::Default,
    );
    let host_bits = if private.len() > MAX_ADDRESSES { 8 } else { 0 };
    let by_subnet: BTreeMap<u32, Ipv4Addr> = private
        .into_iter()
        .map(|address| (address.to_bits() >> host_bits, address))
        .collect_map();
    by_subnet
        .into_values()
        .take(MAX_ADDRESSES)
        .chain(with_route(servers, RouteKind::Default))
        .collect()
}

/// Whether an address is private or in 100.64.0.0/10, which VPNs use.
fn is_internal(address: Ipv4Addr) -> bool {
    address.is_private() || matches!(address.octets(), [100, 64..=127, ..])
}

fn with_route(addresses: impl Iterator<Item = Ipv4Addr>, kind: RouteKind) -> BTreeSet<Ipv4Addr> {
    let addresses = Vec::from_iter(addresses.collect::<BTreeSet<_>>());
    let routes = routes_to(&addresses).unwrap_or_default();
    let pairs = addresses.into_iter().zip(routes);
    pairs
        .filter_map(|(address, route)| (route == kind).then_some(address))
        .collect()
}

/// The local and remote address of an established IPv4 connection.
fn ipv4_connection(socket: Socket) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let (IpAddr::V4(local), IpAddr::V4(remote)) = (socket.local.ip(), socket.remote.ip()) else {
        return None;
    };
    (socket.state == State::Established).then_some((local, remote))
}
