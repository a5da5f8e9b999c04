//! The routes into the tunnel, and the `unreachable` ones that keep its traffic off the default route.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use berth_linux::netlink::message::read_u32;
use berth_wire::maps::CollectMap as _;
use berth_wire::network::{Cidr, HostNetwork, MARK_BASE, changed_keys};
use libc::{
    RT_SCOPE_LINK, RT_SCOPE_NOWHERE, RT_SCOPE_UNIVERSE, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC, RTA_PRIORITY,
    RTA_TABLE, RTM_DELROUTE, RTM_GETROUTE, RTM_NEWROUTE, RTN_UNICAST, RTN_UNREACHABLE,
};

use super::links::read_ipv4;
use super::{AF_INET, CREATE_OR_REPLACE, send_all};
use crate::netlink::{Family, Message, Socket, TUNNEL_ROUTE_PROTOCOL, find_attribute};

const MAIN_TABLE: u32 = 254;
const RTNH_F_ONLINK: u32 = 4;

/// With this metric, the route of a local bridge with the same subnet wins and is never replaced.
const METRIC: u32 = 4096;

/// A table and a subnet.
type Destination = (u32, Cidr);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Unreachable,
    Device {
        index: u32,
        gateway: Option<Ipv4Addr>,
        source: Option<Ipv4Addr>,
    },
}

/// The subnets of the cluster network.
pub(super) fn unreachable(network: &HostNetwork) -> impl Iterator<Item = Cidr> {
    let overlays = network.overlays.values().map(|overlay| overlay.subnet);
    overlays
        .filter(|subnet| !network.range.contains(subnet.address))
        .chain([network.range])
}

pub(super) fn add_unreachable(socket: &mut Socket, network: &HostNetwork) -> io::Result<()> {
    let requests = unreachable(network).map(|subnet| request((MAIN_TABLE, subnet), Some(Target::Unreachable)));
    send_all(socket, requests).map(drop)
}

/// Makes the kernel's routes match the network. Returns whether anything differed.
pub(super) fn reconcile(socket: &mut Socket, device: u32, network: &HostNetwork) -> io::Result<bool> {
    let subnets = unreachable(network).map(|subnet| ((MAIN_TABLE, subnet), Target::Unreachable));
    let peers = network
        .peers
        .keys()
        .flat_map(|&number| peer_routes(device, network, number));
    let addresses = network.routes.keys().chain(network.virtual_addresses.keys());
    let addresses = addresses.filter_map(|&address| Some((single(address), address_target(device, network, address)?)));
    set(socket, &subnets.chain(peers).chain(addresses).collect_map())
}

fn peer_routes(device: u32, network: &HostNetwork, number: u8) -> [(Destination, Target); 3] {
    let via = target(device, network, Some(number));
    [
        (single(network.range.nth(number.into())), target(device, network, None)),
        ((MAIN_TABLE, network.range.block(number)), via),
        (
            (MARK_BASE + u32::from(number), Cidr::new(Ipv4Addr::UNSPECIFIED, 0)),
            via,
        ),
    ]
}

/// Changes the routes of the peers and addresses that differ between two networks, without reading the kernel's.
/// Returns their number.
pub(super) fn update(device: u32, old: &HostNetwork, new: &HostNetwork) -> io::Result<usize> {
    let mut peers: BTreeSet<u8> = changed_keys(&old.peers, &new.peers).copied().collect();
    peers.retain(|number| old.peers.contains_key(number) != new.peers.contains_key(number));
    let mut requests = Vec::new();
    for number in &peers {
        for (destination, target) in peer_routes(device, new, *number) {
            requests.push(request(destination, new.peers.contains_key(number).then_some(target)));
        }
    }
    let mut addresses: BTreeSet<Ipv4Addr> = changed_keys(&old.routes, &new.routes).copied().collect();
    addresses.extend(changed_keys(&old.virtual_addresses, &new.virtual_addresses).copied());
    if !peers.is_empty() {
        let to_peers = new.routes.iter().filter(|(_, number)| peers.contains(*number));
        addresses.extend(to_peers.map(|(address, _)| *address));
    }
    for address in addresses {
        let wanted = address_target(device, new, address);
        if wanted != address_target(device, old, address) {
            requests.push(request(single(address), wanted));
        }
    }
    match requests.len() {
        0 => Ok(0),
        count => send_all(&mut Socket::open(Family::Route)?, requests.into_iter()).map(|_| count),
    }
}

pub(super) fn remove(socket: &mut Socket) -> io::Result<()> {
    set(socket, &BTreeMap::new()).map(drop)
}

fn single(address: Ipv4Addr) -> Destination {
    (MAIN_TABLE, Cidr::new(address, 32))
}

fn target(index: u32, network: &HostNetwork, peer: Option<u8>) -> Target {
    Target::Device {
        index,
        gateway: peer.map(|number| network.range.nth(number.into())),
        source: Some(network.range.nth(network.number.into())),
    }
}

/// A virtual address needs a route only so that the host's own packets reach the rules that translate it.
fn address_target(device: u32, network: &HostNetwork, address: Ipv4Addr) -> Option<Target> {
    let peer = network
        .routes
        .get(&address)
        .filter(|number| network.peers.contains_key(*number));
    (peer.is_some() || network.virtual_addresses.contains_key(&address)).then(|| target(device, network, peer.copied()))
}

fn set(socket: &mut Socket, wanted: &BTreeMap<Destination, Target>) -> io::Result<bool> {
    let header = [AF_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let replies = socket.dump(|| Message::new(RTM_GETROUTE, 0).fixed_header(&header))?;
    let found = replies.iter().filter_map(|reply| read(&reply.payload)).collect_map();
    let changed = differing_keys(&found, wanted).into_iter();
    send_all(
        socket,
        changed.map(|destination| request(destination, wanted.get(&destination).copied())),
    )
}

/// The keys that were added, removed or changed, found in one pass over both maps.
fn differing_keys<K: Ord + Copy, V: PartialEq>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> BTreeSet<K> {
    let mut keys = BTreeSet::new();
    let mut old = old.iter().peekable();
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(other, _)| *other < key) {
            keys.insert(*removed);
        }
        if old
            .next_if(|(other, _)| *other == key)
            .is_none_or(|(_, before)| before != value)
        {
            keys.insert(*key);
        }
    }
    keys.extend(old.map(|(key, _)| *key));
    keys
}

/// `None` for a foreign route.
fn read(payload: &[u8]) -> Option<(Destination, Target)> {
    let (header, parts) = payload.split_at_checked(12)?;
    let number = |kind| read_u32(find_attribute(parts, kind)?, 0);
    let address = |kind| read_ipv4(find_attribute(parts, kind)?);
    // The dump also lists cached exceptions to a route, such as a smaller path MTU.
    let is_cached = read_u32(header, 8)? & libc::RTM_F_CLONED != 0;
    if header[5] != TUNNEL_ROUTE_PROTOCOL || is_cached || number(RTA_PRIORITY)? != METRIC {
        return None;
    }
    let target = match header[7] {
        RTN_UNREACHABLE => Target::Unreachable,
        _ => Target::Device {
            index: number(RTA_OIF)?,
            gateway: address(RTA_GATEWAY),
            source: address(RTA_PREFSRC),
        },
    };
    let subnet = Cidr::new(address(RTA_DST).unwrap_or(Ipv4Addr::UNSPECIFIED), header[1]);
    Some(((number(RTA_TABLE)?, subnet), target))
}

/// The request that sets a route in one step, or without a target deletes it.
fn request((table, subnet): Destination, target: Option<Target>) -> Message {
    let (scope, kind, flags) = match target {
        None => (RT_SCOPE_NOWHERE, 0, 0),
        Some(Target::Unreachable) => (RT_SCOPE_UNIVERSE, RTN_UNREACHABLE, 0),
        Some(Target::Device { gateway: None, .. }) => (RT_SCOPE_LINK, RTN_UNICAST, 0),
        Some(Target::Device { .. }) => (RT_SCOPE_UNIVERSE, RTN_UNICAST, RTNH_F_ONLINK),
    };
    let header = [
        [AF_INET, subnet.prefix_len, 0, 0],
        [0, TUNNEL_ROUTE_PROTOCOL, scope, kind],
        flags.to_ne_bytes(),
    ];
    let (operation, options) = target.map_or((RTM_DELROUTE, 0), |_| (RTM_NEWROUTE, CREATE_OR_REPLACE));
    let mut request = Message::new(operation, options)
        .fixed_header(header.as_flattened())
        .attribute(RTA_TABLE, &table.to_ne_bytes())
        .attribute(RTA_DST, &subnet.address.octets())
        .attribute(RTA_PRIORITY, &METRIC.to_ne_bytes());
    if let Some(Target::Device { index, gateway, source }) = target {
        request = request.attribute(RTA_OIF, &index.to_ne_bytes());
        for (kind, address) in [(RTA_GATEWAY, gateway), (RTA_PREFSRC, source)] {
            if let Some(address) = address {
                request = request.attribute(kind, &address.octets());
            }
        }
    }
    request
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;

    proptest::proptest! {
        #[test]
        fn differing_keys_match_lookups(
            old in btree_map(0..12_u8, 0..2_u8, 0..8),
            new in btree_map(0..12_u8, 0..2_u8, 0..8),
        ) {
            let expected = (0..12).filter(|key| old.get(key) != new.get(key));
            assert!(super::differing_keys(&old, &new).into_iter().eq(expected));
        }
    }
}
