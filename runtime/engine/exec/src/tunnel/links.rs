//! rtnetlink requests for the tunnel's devices and their addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

use berth_linux::netlink::message::read_u32;
use libc::{
    IFA_ADDRESS, IFA_LOCAL, IFLA_ADDRESS, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINKINFO,
    IFLA_NET_NS_FD, IFLA_TXQLEN, RTM_DELLINK, RTM_GETADDR, RTM_GETLINK, RTM_NEWADDR, RTM_NEWLINK, RTM_SETLINK,
};

use super::{AF_INET, CREATE_NEW};
use crate::netlink::route::{self, Link, ifinfomsg_header};
use crate::netlink::{Message, Socket, find_attribute, read_string};

const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_VXLAN_UDP_CSUM: u16 = 18;

/// All networks share one VXLAN segment; the nftables rules separate them.
const VXLAN_ID: u32 = 1;

fn by_index(kind: u16, index: u32) -> Message {
    Message::new(kind, 0).fixed_header(&ifinfomsg_header(0, index, 0))
}

fn by_name(kind: u16, flags: u16, name: &str) -> Message {
    Message::new(kind, flags)
        .fixed_header(&ifinfomsg_header(0, 0, 0))
        .string_attribute(IFLA_IFNAME, name)
}

/// The request that creates a VXLAN device which learns and floods nothing.
pub(super) fn vxlan_request(name: &str, mac: [u8; 6], local: SocketAddr) -> Message {
    let source = if local.is_ipv4() {
        IFLA_VXLAN_LOCAL
    } else {
        IFLA_VXLAN_LOCAL6
    };
    let request = by_name(RTM_NEWLINK, CREATE_NEW, name).attribute(IFLA_ADDRESS, &mac);
    request.nested(IFLA_LINKINFO, |info| {
        info.string_attribute(IFLA_INFO_KIND, "vxlan")
            .nested(IFLA_INFO_DATA, |data| {
                data.attribute(IFLA_VXLAN_ID, &VXLAN_ID.to_ne_bytes())
                    .attribute(source, &octets(local.ip()))
                    .attribute(IFLA_VXLAN_PORT, &local.port().to_be_bytes())
                    .attribute(IFLA_VXLAN_LEARNING, &[0])
                    .attribute(IFLA_VXLAN_UDP_CSUM, &[0])
            })
    })
}

/// The request that creates a WireGuard device. It fails with `EOPNOTSUPP` if the kernel has no such driver.
pub(super) fn wireguard_request(name: &str) -> Message {
    by_name(RTM_NEWLINK, CREATE_NEW, name)
        .nested(IFLA_LINKINFO, |info| info.string_attribute(IFLA_INFO_KIND, "wireguard"))
}

/// Creates a device in another namespace. Its UDP socket belongs to the namespace of `socket`.
pub(super) fn create_in(socket: &mut Socket, request: Message, namespace: BorrowedFd<'_>) -> io::Result<()> {
    socket.request(request.attribute(IFLA_NET_NS_FD, &namespace.as_raw_fd().to_ne_bytes()))
}

/// Looks up a device and its alias.
pub(super) fn find(socket: &mut Socket, name: &str) -> io::Result<Option<(Link, String)>> {
    let replies = ignore(libc::ENODEV, socket.get(by_name(RTM_GETLINK, 0, name)))?;
    Ok(replies.iter().flatten().find_map(|reply| {
        let alias = find_attribute(reply.payload.get(16..)?, IFLA_IFALIAS);
        Some((route::read_link(reply)?, read_string(alias.unwrap_or_default())))
    }))
}

/// Looks up a device that must exist.
pub(super) fn get(socket: &mut Socket, name: &str) -> io::Result<Link> {
    route::link_by_name(socket, name)?.ok_or(io::Error::from_raw_os_error(libc::ENODEV))
}

/// Deletes a device if it exists.
pub(super) fn delete(socket: &mut Socket, name: &str) -> io::Result<()> {
    ignore(libc::ENODEV, socket.request(by_name(RTM_DELLINK, 0, name))).map(drop)
}

pub(super) fn set_alias(socket: &mut Socket, index: u32, alias: &str) -> io::Result<()> {
    socket.request(by_index(RTM_SETLINK, index).attribute(IFLA_IFALIAS, alias.as_bytes()))
}

pub(super) fn set_queue_length(socket: &mut Socket, name: &str, packets: u32) -> io::Result<()> {
    socket.request(by_name(RTM_SETLINK, 0, name).attribute(IFLA_TXQLEN, &packets.to_ne_bytes()))
}

pub(super) fn vxlan_names(socket: &mut Socket) -> io::Result<Vec<String>> {
    let filter = |info: Message| info.string_attribute(IFLA_INFO_KIND, "vxlan");
    let replies = socket.dump(|| by_index(RTM_GETLINK, 0).nested(IFLA_LINKINFO, filter))?;
    // The kernel ignores the filter until the driver is loaded.
    let links = replies.iter().filter_map(route::read_link);
    Ok(links
        .filter(|link| link.kind == "vxlan")
        .map(|link| link.name)
        .collect())
}

/// Adds an address without a broadcast address. Returns whether it was missing.
pub(super) fn add_address(socket: &mut Socket, index: u32, address: Ipv4Addr, prefix_len: u8) -> io::Result<bool> {
    let header = [[AF_INET, prefix_len, 0, 0], index.to_ne_bytes()];
    let request = Message::new(RTM_NEWADDR, CREATE_NEW).fixed_header(header.as_flattened());
    Ok(ignore(
        libc::EEXIST,
        socket.request(request.attribute(IFA_LOCAL, &address.octets())),
    )?
    .is_some())
}

/// All addresses, each with the index of its interface.
fn addresses(socket: &mut Socket) -> io::Result<Vec<(u32, IpAddr)>> {
    let replies = socket.dump(|| Message::new(RTM_GETADDR, 0).fixed_header(&[0; 8]))?;
    let addresses = replies.iter().filter_map(|reply| {
        let parts = reply.payload.get(8..)?;
        let address = find_attribute(parts, IFA_LOCAL).or_else(|| find_attribute(parts, IFA_ADDRESS))?;
        Some((read_u32(&reply.payload, 4)?, read_ip(address)?))
    });
    Ok(addresses.collect())
}

/// The addresses of the wanted interfaces, except loopback and link-local ones.
pub(super) fn routable_addresses(
    socket: &mut Socket,
    is_wanted: impl Fn(&str) -> bool,
) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    for (index, address) in addresses(socket)? {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        if !is_link_local
            && !address.is_loopback()
            && route::link_by_index(socket, index)?.is_some_and(|link| is_wanted(&link.name))
        {
            found.insert(address);
        }
    }
    Ok(found)
}

/// The advertised address if the host has it, and otherwise the unspecified one, which lets routes choose.
pub(super) fn source_address(socket: &mut Socket, advertised: IpAddr) -> io::Result<IpAddr> {
    let is_local = addresses(socket)?.iter().any(|(_, address)| *address == advertised);
    Ok(match advertised {
        _ if is_local => advertised,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    })
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

pub(super) fn read_ip(bytes: &[u8]) -> Option<IpAddr> {
    let ipv6 = || <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from);
    read_ipv4(bytes).map(IpAddr::V4).or_else(ipv6)
}

pub(super) fn read_ipv4(bytes: &[u8]) -> Option<Ipv4Addr> {
    <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from)
}

/// Turns one error number into `None`.
pub(super) fn ignore<T>(errno: i32, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.raw_os_error() == Some(errno) => Ok(None),
        result => result.map(Some),
    }
}
