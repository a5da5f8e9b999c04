//! The subnets that the host already uses, which container networks must not overlap.

use std::io;
use std::net::Ipv4Addr;

use super::error::NetworkError;
use super::message::{Message, find_attribute, read_u32};
use super::route::{self, IFF_UP, LinkAddress, RTA_OIF, RTM_DELLINK, RTM_NEWLINK, RTM_NEWROUTE};
use super::route_lookup::{RTA_DST, RTM_GETROUTE};
use super::socket::{Family, InterfaceMonitor, Reply, Socket};
use super::{TUNNEL_ROUTE_PROTOCOL, bridge_mac, network_address};

const RTA_TABLE: u16 = 15;
const AF_INET: u8 = 2;
const RT_TABLE_MAIN: u32 = 254;

/// A subnet that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsedSubnet {
    /// An address in the subnet.
    pub address: Ipv4Addr,
    /// The prefix length in bits; never 0.
    pub prefix_len: u8,
}

/// The subnets of the host's interfaces and routes, except the default route and those of the tunnel.
///
/// # Errors
/// When a netlink request fails.
pub fn taken_subnets() -> Result<Vec<UsedSubnet>, NetworkError> {
    HostSubnets::default().used_subnets()
}

/// A cache of the host's addresses and routes. Additions arrive as netlink notifications. A removal forces a
/// reload, because the kernel does not report routes deleted along with an address or interface.
#[derive(Debug, Default)]
pub(crate) struct HostSubnets(Option<SubnetCache>);

#[derive(Debug)]
struct SubnetCache {
    changes: InterfaceMonitor,
    addresses: Vec<LinkAddress>,
    routes: Vec<Route>,
}

#[derive(Debug, PartialEq, Eq)]
struct Route {
    destination: UsedSubnet,
    /// The route's interface, if it has exactly one.
    link: Option<u32>,
    is_in_main_table: bool,
}

impl HostSubnets {
    pub(super) fn addresses(&mut self) -> io::Result<&[LinkAddress]> {
        Ok(&self.refresh()?.addresses)
    }

    /// The subnets of the host's interfaces and routes; a cached version of [`taken_subnets`].
    pub(crate) fn used_subnets(&mut self) -> Result<Vec<UsedSubnet>, NetworkError> {
        let cache = self
            .refresh()
            .map_err(NetworkError::kernel("listing the routes of the host"))?;
        let addresses = cache.addresses.iter().map(|found| UsedSubnet {
            address: found.address,
            prefix_len: found.prefix_len,
        });
        let all = addresses.chain(
            cache
                .routes
                .iter()
                .filter(|route| route.is_in_main_table)
                .map(|route| route.destination),
        );
        Ok(all.filter(|subnet| subnet.prefix_len > 0).collect())
    }

    /// The destinations in policy routing tables, where some VPNs keep their routes.
    pub(crate) fn policy_subnets(&mut self) -> Result<Vec<UsedSubnet>, NetworkError> {
        let cache = self
            .refresh()
            .map_err(NetworkError::kernel("listing the routes of the host"))?;
        Ok(cache
            .routes
            .iter()
            .filter(|route| !route.is_in_main_table)
            .map(|route| route.destination)
            .collect())
    }

    fn refresh(&mut self) -> io::Result<&SubnetCache> {
        let cache = self.0.take().and_then(SubnetCache::apply_changes);
        Ok(self.0.insert(cache.map_or_else(SubnetCache::read, Ok)?))
    }
}

impl SubnetCache {
    fn read() -> io::Result<Self> {
        // Subscribe before dumping, so that no change is missed.
        let changes = InterfaceMonitor::subscribe_with_routes()?;
        let mut socket = Socket::open(Family::Route)?;
        let mut fixed = [0; 12];
        fixed[0] = AF_INET;
        let routes = socket.dump(|| Message::new(RTM_GETROUTE, 0).fixed_header(&fixed))?;
        Ok(Self {
            changes,
            addresses: route::list_ipv4_addresses(&mut socket)?,
            routes: routes.iter().filter_map(read_route).collect(),
        })
    }

    /// Adds the addresses and routes from pending netlink notifications to the cache. Returns `None`, forcing
    /// a reload, if any may have been removed.
    fn apply_changes(mut self) -> Option<Self> {
        for change in self.changes.take_notifications()? {
            if let Some(address) = route::read_address(&change) {
                push_unique(&mut self.addresses, address);
            } else if let Some(route) = read_route(&change) {
                push_unique(&mut self.routes, route);
            } else if matches!(change.kind, RTM_NEWLINK | RTM_DELLINK) {
                let (link, flags) = (read_u32(&change.payload, 4)?, read_u32(&change.payload, 8)?);
                let is_down = change.kind == RTM_DELLINK || flags & IFF_UP == 0;
                if is_down && self.routes.iter().any(|route| route.link.is_none_or(|its| its == link)) {
                    return None;
                }
            } else if change.kind != RTM_NEWROUTE && !is_tunnel_route(&change) {
                return None;
            }
        }
        Some(self)
    }
}

fn push_unique<T: PartialEq>(all: &mut Vec<T>, one: T) {
    if !all.contains(&one) {
        all.push(one);
    }
}

/// The subnet of a bridge created by Berth, or `None` if the bridge is missing or was created externally.
///
/// # Errors
/// When a netlink request fails.
pub fn subnet_of_bridge(name: &str) -> Result<Option<UsedSubnet>, NetworkError> {
    let failed = || NetworkError::kernel(format!("looking up the bridge {name:?}"));
    let mut socket = Socket::open(Family::Route).map_err(failed())?;
    let Some(link) = route::link_by_name(&mut socket, name).map_err(failed())? else {
        return Ok(None);
    };
    let addresses = route::list_ipv4_addresses(&mut socket).map_err(failed())?;
    let mut own = addresses.iter().filter(|found| found.index == link.index);
    // Accept only a bridge that Berth created, recognised by a MAC derived from its IP address.
    let marked = own.find(|found| link.kind == "bridge" && link.mac == bridge_mac(found.address));
    Ok(marked.map(|found| UsedSubnet {
        address: network_address(found.address, found.prefix_len),
        prefix_len: found.prefix_len,
    }))
}

fn is_tunnel_route(reply: &Reply) -> bool {
    matches!(reply.kind, RTM_NEWROUTE | libc::RTM_DELROUTE) && reply.payload.get(5) == Some(&TUNNEL_ROUTE_PROTOCOL)
}

fn read_route(reply: &Reply) -> Option<Route> {
    if reply.kind != RTM_NEWROUTE || is_tunnel_route(reply) {
        return None;
    }
    let parts = reply.payload.get(12..)?;
    let table = find_attribute(parts, RTA_TABLE).and_then(|table| read_u32(table, 0));
    let is_in_main_table = table == Some(RT_TABLE_MAIN);
    if !is_in_main_table
        && (reply.payload[7] != libc::RTN_UNICAST || read_u32(&reply.payload, 8)? & libc::RTM_F_CLONED != 0)
    {
        return None;
    }
    let octets: [u8; 4] = find_attribute(parts, RTA_DST)?.try_into().ok()?;
    Some(Route {
        destination: UsedSubnet {
            address: Ipv4Addr::from(octets),
            prefix_len: *reply.payload.get(1)?,
        },
        link: find_attribute(parts, RTA_OIF).and_then(|link| read_u32(link, 0)),
        is_in_main_table,
    })
}
