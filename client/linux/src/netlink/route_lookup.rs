//! Looks up the kernel's route to an address without sending packets.

use std::net::{IpAddr, Ipv4Addr};

use super::message::{Message, find_attribute, read_string, read_u32};
use super::socket::{Family, Reply, Socket};

/// Message type of a route description.
pub const RTM_NEWROUTE: u16 = 24;
/// Message type of a route query.
pub const RTM_GETROUTE: u16 = 26;
/// The attribute with a route's destination.
pub const RTA_DST: u16 = 1;
const RTM_GETLINK: u16 = 18;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
pub(super) const AF_INET: u8 = 2;
pub(super) const AF_INET6: u8 = 10;
/// Requests the matching routing table entry with its prefix, instead of the resolved route.
const RTM_F_FIB_MATCH: u32 = 0x2000;
/// Marks a route that the kernel created for a directly connected subnet.
const RTPROT_KERNEL: u8 = 2;
const RTN_LOCAL: u8 = 2;

/// The kind of route that reaches an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteKind {
    /// The address is assigned to this host.
    Local,
    /// The address is on one of this host's bridges.
    Bridge,
    /// The address is on a directly connected network that is not one of this host's bridges.
    OnLink,
    /// The address matches an explicitly configured route, rather than the default route or a connected subnet.
    Explicit,
    /// Only the default route matches, or there is no route.
    Default,
}

/// Looks up the route to each address, in order, in the calling thread's network namespace. Needs no privileges.
///
/// # Errors
/// If a netlink request fails.
pub fn routes_to(addresses: &[Ipv4Addr]) -> std::io::Result<Vec<RouteKind>> {
    let mut socket = Socket::open(Family::Route)?;
    let routes = addresses.iter().map(|address| {
        match socket.get(lookup_request((*address).into())) {
            Ok(replies) => {
                let found = replies.iter().find_map(parse_route);
                let Some((route, interface)) = found else {
                    return Ok(RouteKind::Default);
                };
                let on_bridge = route == RouteKind::OnLink && is_bridge(&mut socket, interface)?;
                Ok(if on_bridge { RouteKind::Bridge } else { route })
            }
            // Treat a missing route, or one of type `unreachable`, `prohibit` or `blackhole`, like the default route.
            Err(error) if is_unroutable(&error) => Ok(RouteKind::Default),
            Err(error) => Err(error),
        }
    });
    routes.collect()
}

/// The policy routing table that has the route to an address; `None` if that is the main or local one, or there is no
/// route.
#[must_use]
pub fn policy_table_for(address: Ipv4Addr) -> Option<u32> {
    let replies = Socket::open(Family::Route)
        .ok()?
        .get(lookup_request(address.into()))
        .ok()?;
    let table = read_u32(find_attribute(replies.first()?.payload.get(12..)?, libc::RTA_TABLE)?, 0)?;
    (![libc::RT_TABLE_MAIN, libc::RT_TABLE_LOCAL]
        .map(u32::from)
        .contains(&table))
    .then_some(table)
}

/// Whether the address is assigned to this host. `socket` is of [`Family::Route`].
pub(super) fn is_local(socket: &mut Socket, address: IpAddr) -> std::io::Result<bool> {
    match socket.get(lookup_request(address)) {
        Ok(replies) => Ok(matches!(
            replies.iter().find_map(parse_route),
            Some((RouteKind::Local, _))
        )),
        Err(error) if is_unroutable(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

fn lookup_request(address: IpAddr) -> Message {
    let (family, prefix_bits, octets) = match address {
        IpAddr::V4(address) => (AF_INET, 32, address.octets().to_vec()),
        IpAddr::V6(address) => (AF_INET6, 128, address.octets().to_vec()),
    };

    let mut fixed = [0; 12];
    (fixed[0], fixed[1]) = (family, prefix_bits);
    fixed[8..12].copy_from_slice(&(RTM_F_FIB_MATCH | libc::RTM_F_LOOKUP_TABLE).to_ne_bytes());
    Message::new(RTM_GETROUTE, 0)
        .fixed_header(&fixed)
        .attribute(RTA_DST, &octets)
}

fn is_unroutable(error: &std::io::Error) -> bool {
    let codes = [libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EACCES, libc::EINVAL];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

fn is_bridge(socket: &mut Socket, interface: u32) -> std::io::Result<bool> {
    let mut fixed = [0; 16];
    fixed[4..8].copy_from_slice(&interface.to_ne_bytes());
    let replies = match socket.get(Message::new(RTM_GETLINK, 0).fixed_header(&fixed)) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(false),
        replies => replies?,
    };
    let kind = replies.iter().find_map(|reply| {
        let info = find_attribute(reply.payload.get(fixed.len()..)?, IFLA_LINKINFO)?;
        find_attribute(info, IFLA_INFO_KIND).map(read_string)
    });
    Ok(kind.is_some_and(|kind| kind == "bridge"))
}

/// Parses a route message into its kind and output interface index.
fn parse_route(reply: &Reply) -> Option<(RouteKind, u32)> {
    if reply.kind != RTM_NEWROUTE {
        return None;
    }
    let (length, protocol, kind) = (*reply.payload.get(1)?, *reply.payload.get(5)?, *reply.payload.get(7)?);
    let parts = reply.payload.get(12..)?;
    let interface = find_attribute(parts, RTA_OIF).and_then(|interface| read_u32(interface, 0));
    let route = if kind == RTN_LOCAL {
        RouteKind::Local
    } else if length <= 1 {
        // A VPN overrides the default route with its two halves.
        RouteKind::Default
    } else if protocol == RTPROT_KERNEL && find_attribute(parts, RTA_GATEWAY).is_none() {
        RouteKind::OnLink
    } else {
        RouteKind::Explicit
    };
    Some((route, interface.unwrap_or_default()))
}
