//! Finds machines that this host uses although its routing table does not name them. The cluster network must not take
//! their addresses, or it would cut the host off from its name servers or from the operator's ssh client.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};

use berth_linux::netlink::route_lookup::{RouteKind, routes_to};
use berth_wire::maps::CollectMap as _;

/// The state's code in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Half of what fits into a join request. Further addresses are left out.
const MAX_ADDRESSES: usize = 400;

/// The name servers and TCP peers with private addresses behind the default route. Of too many peers, one stands for
/// each /24. Blocks while it reads the kernel's tables; what cannot be read is left out.
pub(super) fn behind_default_route() -> BTreeSet<Ipv4Addr> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let lines = tables.iter().flat_map(|table| table.lines());
    let connections: BTreeSet<_> = lines.filter_map(parse_connection).collect();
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
fn parse_connection(line: &str) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let mut fields = line.split_whitespace().skip(1);
    let addresses = (parse_address(fields.next()?)?, parse_address(fields.next()?)?);
    (fields.next()? == ESTABLISHED).then_some(addresses)
}

/// The kernel prints an address as 32-bit groups in native byte order.
fn parse_address(field: &str) -> Option<Ipv4Addr> {
    let digits = field.split_once(':')?.0;
    let group = |index: usize| {
        Some(
            u32::from_str_radix(digits.get(index * 8..index * 8 + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    if digits.len() == 8 {
        return group(0).map(Ipv4Addr::from);
    }
    let bytes: [u8; 16] = [group(0)?, group(1)?, group(2)?, group(3)?]
        .as_flattened()
        .try_into()
        .ok()?;
    Ipv6Addr::from(bytes).to_ipv4_mapped()
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn established_ipv4_connections_count_on_both_kinds_of_socket() {
        let parse = |prefix: &str, state: &str| {
            parse_connection(&format!(" 0: {prefix}010200C0:0016 {prefix}0700380A:D431 {state}"))
        };
        let expected = Some((Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(10, 56, 0, 7)));
        assert_eq!(parse("", "01"), expected);
        assert_eq!(parse("0000000000000000FFFF0000", "01"), expected);
        assert_eq!(parse("B80D01200000000000000000", "01"), None);
        assert_eq!(parse("", "02"), None);
    }
}
