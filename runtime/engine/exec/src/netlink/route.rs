//! rtnetlink messages for links, addresses and routes.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use berth_wire::network::Cidr;

use super::message::{Message, find_attribute, read_string, read_u32};
use super::route_lookup::RTA_DST;
pub(super) use super::route_lookup::RTM_NEWROUTE;
use super::socket::{Reply, Socket};

pub(super) const RTM_NEWLINK: u16 = 16;
pub(super) const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
pub(super) const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_GETADDR: u16 = 22;

const RTM_NEWNEIGH: u16 = 28;
const NLM_F_ECHO: u16 = 8;
const NLM_F_REPLACE: u16 = 0x100;
const NLM_F_EXCL: u16 = 0x200;
pub(super) const NLM_F_CREATE: u16 = 0x400;

const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINK: u16 = 5;
const IFLA_MASTER: u16 = 10;
const IFLA_PROTINFO: u16 = 12;
const IFLA_OPERSTATE: u16 = 16;
const IFLA_LINKINFO: u16 = 18;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_NET_NS_FD: u16 = 28;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_BR_FORWARD_DELAY: u16 = 1;
const IFLA_BR_STP_STATE: u16 = 5;
const IFLA_BR_MCAST_SNOOPING: u16 = 23;
const IFLA_INET_CONF: u16 = 1;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;
const IPV4_DEVCONF_ARP_NOTIFY: u16 = 22;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const VETH_INFO_PEER: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NUD_NOARP: u16 = 0x40;
const NTF_MASTER: u8 = 4;

const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_LABEL: u16 = 3;
const IFA_BROADCAST: u16 = 4;
pub(super) const IFA_RT_PRIORITY: u16 = 9;
const IFA_FLAGS: u16 = 8;
const IFA_F_NOPREFIXROUTE: u32 = 0x200;
pub(super) const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_METRICS: u16 = 8;
const RTAX_MTU: u16 = 2;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_BRIDGE: u8 = 7;
pub(super) const IFF_UP: u32 = 1;
const IF_OPER_UP: u8 = 6;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_BOOT: u8 = 3;
const RTN_UNICAST: u8 = 1;
const RT_SCOPE_UNIVERSE: u8 = 0;
const RT_SCOPE_LINK: u8 = 253;

/// The index of `lo` in every network namespace.
pub(crate) const LOOPBACK_IFINDEX: u32 = 1;

/// A network interface's attributes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// The link type, such as `bridge` or `veth`; empty for a physical device.
    pub(crate) kind: String,
    /// The hardware address; empty for an interface without one.
    pub(crate) mac: Vec<u8>,
    pub(crate) mtu: u32,
    /// Index of the bridge that the interface is attached to.
    pub(crate) master: Option<u32>,
    pub(crate) is_up: bool,
}

/// An IPv4 address of an interface.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LinkAddress {
    pub(crate) index: u32,
    pub(crate) address: Ipv4Addr,
    pub(crate) prefix_len: u8,
    /// The metric of the route to the address's subnet.
    pub(crate) metric: Option<u32>,
}

pub(crate) fn ifinfomsg_header(family: u8, index: u32, flags: u32) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[0] = family;
    bytes[4..8].copy_from_slice(&index.to_ne_bytes());
    bytes[8..12].copy_from_slice(&flags.to_ne_bytes());
    bytes[12..16].copy_from_slice(&flags.to_ne_bytes());
    bytes
}

/// Creates a bridge, initially down. STP is off, so that its ports forward immediately.
pub(crate) fn add_bridge(socket: &mut Socket, name: &str, mac: [u8; 6]) -> io::Result<()> {
    socket.request(
        Message::new(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL)
            .fixed_header(&ifinfomsg_header(0, 0, 0))
            .string_attribute(IFLA_IFNAME, name)
            .attribute(IFLA_ADDRESS, &mac)
            .nested(IFLA_LINKINFO, |info| {
                info.string_attribute(IFLA_INFO_KIND, "bridge")
                    .nested(IFLA_INFO_DATA, |data| {
                        data.attribute(IFLA_BR_STP_STATE, &0_u32.to_ne_bytes())
                            .attribute(IFLA_BR_FORWARD_DELAY, &0_u32.to_ne_bytes())
                            .attribute(IFLA_BR_MCAST_SNOOPING, &[0])
                    })
            }),
    )
}

/// Creates a veth pair for `bridge`, with `peer` in another namespace; both ends are down. Returns both
/// interface indices, or `None` if the kernel does not echo them and they must be looked up by name.
pub(crate) fn add_veth_pair(
    socket: &mut Socket,
    name: &str,
    bridge: &Link,
    peer: &str,
    peer_mac: [u8; 6],
    namespace: BorrowedFd<'_>,
) -> io::Result<Option<(u32, u32)>> {
    let replies = socket.get(
        Message::new(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL | NLM_F_ECHO)
            .fixed_header(&ifinfomsg_header(0, 0, 0))
            .string_attribute(IFLA_IFNAME, name)
            .attribute(IFLA_MTU, &bridge.mtu.to_ne_bytes())
            .nested(IFLA_LINKINFO, |info| {
                info.string_attribute(IFLA_INFO_KIND, "veth")
                    .nested(IFLA_INFO_DATA, |data| {
                        // Create the veth peer in the down state: setting `IFF_UP` here would fail with `ENOTCONN`.
                        data.nested(VETH_INFO_PEER, |end| {
                            end.fixed_header(&ifinfomsg_header(0, 0, 0))
                                .string_attribute(IFLA_IFNAME, peer)
                                .attribute(IFLA_ADDRESS, &peer_mac)
                                .attribute(IFLA_MTU, &bridge.mtu.to_ne_bytes())
                                .attribute(IFLA_NET_NS_FD, &namespace.as_raw_fd().to_ne_bytes())
                        })
                    })
            }),
    )?;
    Ok(replies.iter().find_map(parse_veth_indices))
}

fn parse_veth_indices(reply: &Reply) -> Option<(u32, u32)> {
    if reply.kind != RTM_NEWLINK {
        return None;
    }
    let peer = find_attribute(reply.payload.get(16..)?, IFLA_LINK)?;
    Some((read_u32(&reply.payload, 4)?, read_u32(peer, 0)?))
}

/// Sets a bridge port's hairpin and isolation flags.
pub(crate) fn set_bridge_port_flags(socket: &mut Socket, port: u32, hairpin: bool, isolated: bool) -> io::Result<()> {
    socket.request(
        Message::new(RTM_SETLINK, 0)
            .fixed_header(&ifinfomsg_header(AF_BRIDGE, port, 0))
            .nested(IFLA_PROTINFO, |info| {
                info.attribute(IFLA_BRPORT_MODE, &[u8::from(hairpin)])
                    .attribute(IFLA_BRPORT_ISOLATED, &[u8::from(isolated)])
            }),
    )
}

/// Disables IPv6 address generation on an interface. A bridge port needs no address, and each new one makes
/// the kernel scan all the others, which is slow with a thousand ports.
pub(crate) fn disable_ipv6_addr_gen(socket: &mut Socket, index: u32) -> io::Result<()> {
    let message = Message::new(RTM_SETLINK, 0).fixed_header(&ifinfomsg_header(0, index, 0));
    socket.request(message.nested(IFLA_AF_SPEC, |families| {
        families.nested(u16::from(AF_INET6), |ipv6| {
            ipv6.attribute(IFLA_INET6_ADDR_GEN_MODE, &[IN6_ADDR_GEN_MODE_NONE])
        })
    }))
}

/// Attaches an interface to a bridge and brings it up.
pub(crate) fn enslave(socket: &mut Socket, port: u32, bridge: u32) -> io::Result<()> {
    let message = Message::new(RTM_NEWLINK, 0).fixed_header(&ifinfomsg_header(0, port, IFF_UP));
    socket.request(message.attribute(IFLA_MASTER, &bridge.to_ne_bytes()))
}

pub(crate) fn set_mtu(socket: &mut Socket, index: u32, mtu: u32) -> io::Result<()> {
    let message = Message::new(RTM_NEWLINK, 0).fixed_header(&ifinfomsg_header(0, index, 0));
    socket.request(message.attribute(IFLA_MTU, &mtu.to_ne_bytes()))
}

pub(crate) fn set_link_up(socket: &mut Socket, index: u32) -> io::Result<()> {
    socket.request(link_up_message(index))
}

pub(crate) fn link_up_message(index: u32) -> Message {
    Message::new(RTM_NEWLINK, 0).fixed_header(&ifinfomsg_header(0, index, IFF_UP))
}

/// Adds a static FDB entry for a bridge port, so that frames for a reused MAC address go to the new port even
/// while its previous port still exists.
pub(crate) fn add_fdb_entry(socket: &mut Socket, port: u32, mac: [u8; 6]) -> io::Result<()> {
    let [p0, p1, p2, p3] = port.to_ne_bytes();
    let [s0, s1] = NUD_NOARP.to_ne_bytes();
    let neighbour = [AF_BRIDGE, 0, 0, 0, p0, p1, p2, p3, s0, s1, NTF_MASTER, 0];
    let message = Message::new(RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE);
    socket.request(message.fixed_header(&neighbour).attribute(NDA_LLADDR, &mac))
}

/// Builds the message that enables gratuitous ARP on link up, so that neighbours update their entry for a
/// reused address.
pub(crate) fn arp_notify_message(index: u32) -> Message {
    Message::new(RTM_NEWLINK, 0)
        .fixed_header(&ifinfomsg_header(0, index, 0))
        .nested(IFLA_AF_SPEC, |families| {
            families.nested(AF_INET.into(), |family| {
                family.nested(IFLA_INET_CONF, |settings| {
                    settings.attribute(IPV4_DEVCONF_ARP_NOTIFY, &1_u32.to_ne_bytes())
                })
            })
        })
}

pub(crate) fn delete_link(socket: &mut Socket, index: u32) -> io::Result<()> {
    socket.request(Message::new(RTM_DELLINK, 0).fixed_header(&ifinfomsg_header(0, index, 0)))
}

/// Looks an interface up by name.
pub(crate) fn link_by_name(socket: &mut Socket, name: &str) -> io::Result<Option<Link>> {
    let request = Message::new(RTM_GETLINK, 0)
        .fixed_header(&ifinfomsg_header(0, 0, 0))
        .string_attribute(IFLA_IFNAME, name);
    match socket.get(request) {
        Ok(replies) => Ok(replies.iter().find_map(read_link)),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Looks an interface up by index.
pub(crate) fn link_by_index(socket: &mut Socket, index: u32) -> io::Result<Option<Link>> {
    match socket.get(Message::new(RTM_GETLINK, 0).fixed_header(&ifinfomsg_header(0, index, 0))) {
        Ok(replies) => Ok(replies.iter().find_map(read_link)),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the interface's operational state is up; true if the kernel does not report it.
pub(crate) fn is_operational(socket: &mut Socket, index: u32) -> io::Result<bool> {
    let replies = socket.get(Message::new(RTM_GETLINK, 0).fixed_header(&ifinfomsg_header(0, index, 0)))?;
    let state = replies
        .iter()
        .find_map(|reply| find_attribute(reply.payload.get(16..)?, IFLA_OPERSTATE)?.first());
    Ok(state.is_none_or(|state| *state == IF_OPER_UP))
}

/// Lists all bridge ports, without link types. Dumping all interfaces would be quadratic in the number of
/// containers (250 ms at 1,000) and block all network changes meanwhile.
pub(crate) fn bridge_ports(socket: &mut Socket) -> io::Result<Vec<Link>> {
    let replies = socket.dump(|| Message::new(RTM_GETLINK, 0).fixed_header(&ifinfomsg_header(AF_BRIDGE, 0, 0)))?;
    Ok(replies.iter().filter_map(read_link).collect())
}

/// Lists all network interfaces.
#[cfg(test)]
pub(crate) fn list_links(socket: &mut Socket) -> io::Result<Vec<Link>> {
    let replies = socket.dump(|| Message::new(RTM_GETLINK, 0).fixed_header(&ifinfomsg_header(0, 0, 0)))?;
    Ok(replies.iter().filter_map(read_link).collect())
}

pub(crate) fn read_link(reply: &Reply) -> Option<Link> {
    if reply.kind != RTM_NEWLINK {
        return None;
    }
    let parts = reply.payload.get(16..)?;
    let kind = find_attribute(parts, IFLA_LINKINFO).and_then(|info| find_attribute(info, IFLA_INFO_KIND));
    Some(Link {
        index: read_u32(&reply.payload, 4)?,
        name: read_string(find_attribute(parts, IFLA_IFNAME)?),
        kind: kind.map(read_string).unwrap_or_default(),
        mac: find_attribute(parts, IFLA_ADDRESS).unwrap_or_default().to_vec(),
        mtu: read_u32(find_attribute(parts, IFLA_MTU)?, 0)?,
        master: find_attribute(parts, IFLA_MASTER).and_then(|master| read_u32(master, 0)),
        is_up: read_u32(&reply.payload, 8)? & IFF_UP != 0,
    })
}

/// Adds an address to an interface, unless it is already assigned.
pub(crate) fn add_address(socket: &mut Socket, index: u32, address: Ipv4Addr, prefix_len: u8) -> io::Result<()> {
    match socket.request(add_address_message(index, address, prefix_len)) {
        Err(error) if error.raw_os_error() == Some(libc::EEXIST) => Ok(()),
        result => result,
    }
}

/// Builds the message that adds an address; the request fails if it is already assigned.
pub(crate) fn add_address_message(index: u32, address: Ipv4Addr, prefix_len: u8) -> Message {
    let host_bits = u32::MAX.checked_shr(u32::from(prefix_len)).unwrap_or(0);
    let broadcast = Ipv4Addr::from(u32::from(address) | host_bits);
    let mut fixed = [AF_INET, prefix_len, 0, 0, 0, 0, 0, 0];
    fixed[4..8].copy_from_slice(&index.to_ne_bytes());
    Message::new(RTM_NEWADDR, NLM_F_CREATE | NLM_F_EXCL)
        .fixed_header(&fixed)
        .attribute(IFA_LOCAL, &address.octets())
        .attribute(IFA_ADDRESS, &address.octets())
        .attribute(IFA_BROADCAST, &broadcast.octets())
}

/// Removes an address from an interface, if it is assigned.
pub(crate) fn remove_address(socket: &mut Socket, index: u32, address: IpAddr, prefix_len: u8) -> io::Result<()> {
    let (family, octets) = match address {
        IpAddr::V4(address) => (AF_INET, address.octets().to_vec()),
        IpAddr::V6(address) => (AF_INET6, address.octets().to_vec()),
    };
    let mut fixed = [family, prefix_len, 0, 0, 0, 0, 0, 0];
    fixed[4..8].copy_from_slice(&index.to_ne_bytes());
    let request = Message::new(RTM_DELADDR, 0)
        .fixed_header(&fixed)
        .attribute(IFA_LOCAL, &octets);
    match socket.request(request) {
        Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
        result => result,
    }
}

/// The IPv4 addresses of all interfaces except the tunnel's device.
pub(crate) fn list_ipv4_addresses(socket: &mut Socket) -> io::Result<Vec<LinkAddress>> {
    let replies = socket.dump(|| Message::new(RTM_GETADDR, 0).fixed_header(&[AF_INET, 0, 0, 0, 0, 0, 0, 0]))?;
    Ok(replies.iter().filter_map(read_address).collect())
}

pub(super) fn read_address(reply: &Reply) -> Option<LinkAddress> {
    if reply.kind != RTM_NEWADDR {
        return None;
    }
    let parts = reply.payload.get(8..)?;
    if find_attribute(parts, IFA_LABEL).is_some_and(|label| super::is_tunnel_device(&read_string(label))) {
        return None;
    }
    let octets: [u8; 4] = find_attribute(parts, IFA_LOCAL)
        .or_else(|| find_attribute(parts, IFA_ADDRESS))?
        .try_into()
        .ok()?;
    Some(LinkAddress {
        index: read_u32(&reply.payload, 4)?,
        address: Ipv4Addr::from(octets),
        metric: find_attribute(parts, IFA_RT_PRIORITY).and_then(|metric| read_u32(metric, 0)),
        prefix_len: *reply.payload.get(1)?,
    })
}

/// Builds the message that sets or replaces the default route via `gateway`.
pub(crate) fn default_route_message(gateway: Ipv4Addr, index: u32) -> Message {
    let fixed = [AF_INET, 0, 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, 0, RTN_UNICAST, 0, 0, 0, 0];
    Message::new(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE)
        .fixed_header(&fixed)
        .attribute(RTA_GATEWAY, &gateway.octets())
        .attribute(RTA_OIF, &index.to_ne_bytes())
}

/// Extends an address message, so that the kernel adds no route to the address's subnet.
pub(super) fn without_prefix_route(address: Message) -> Message {
    address.attribute(IFA_FLAGS, &IFA_F_NOPREFIXROUTE.to_ne_bytes())
}

/// Builds the message that sets a direct route to one neighbour.
pub(super) fn neighbour_route_message(neighbour: Ipv4Addr, index: u32) -> Message {
    route_message(Cidr::new(neighbour, 32), RT_SCOPE_LINK, index)
}

/// Builds the message that sets a route via `gateway`, with its own MTU.
pub(super) fn gateway_route_message(destination: Cidr, gateway: Ipv4Addr, mtu: u32, index: u32) -> Message {
    route_message(destination, RT_SCOPE_UNIVERSE, index)
        .attribute(RTA_GATEWAY, &gateway.octets())
        .nested(RTA_METRICS, |metrics| metrics.attribute(RTAX_MTU, &mtu.to_ne_bytes()))
}

fn route_message(destination: Cidr, scope: u8, index: u32) -> Message {
    let mut fixed = [0; 12];
    fixed[..2].copy_from_slice(&[AF_INET, destination.prefix_len]);
    fixed[4..8].copy_from_slice(&[RT_TABLE_MAIN, RTPROT_BOOT, scope, RTN_UNICAST]);
    Message::new(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE)
        .fixed_header(&fixed)
        .attribute(RTA_DST, &destination.address.octets())
        .attribute(RTA_OIF, &index.to_ne_bytes())
}
