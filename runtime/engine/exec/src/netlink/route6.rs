//! rtnetlink messages for IPv6 addresses and routes.

use std::io;
use std::net::Ipv6Addr;

use super::message::Message;
use super::route::{NLM_F_CREATE, RTM_NEWADDR, RTM_NEWROUTE};
use super::socket::Socket;

const NLM_F_REPLACE: u16 = 0x100;

const IFA_ADDRESS: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;

const AF_INET6: u8 = 10;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_BOOT: u8 = 3;
const RTN_UNICAST: u8 = 1;

/// Skips duplicate address detection, since the engine allocates unique addresses.
const IFA_F_NODAD: u8 = 2;

/// Adds an address to an interface, unless it is already assigned.
pub(crate) fn add_address(socket: &mut Socket, index: u32, address: Ipv6Addr, prefix_len: u8) -> io::Result<()> {
    socket.request(add_address_message(index, address, prefix_len))
}

/// Builds the message for [`add_address`].
pub(crate) fn add_address_message(index: u32, address: Ipv6Addr, prefix_len: u8) -> Message {
    let mut fixed = [AF_INET6, prefix_len, IFA_F_NODAD, 0, 0, 0, 0, 0];
    fixed[4..8].copy_from_slice(&index.to_ne_bytes());
    Message::new(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE)
        .fixed_header(&fixed)
        .attribute(IFA_ADDRESS, &address.octets())
}

/// Builds the message that sets or replaces the default route via `gateway`.
pub(crate) fn default_route_message(gateway: Ipv6Addr, index: u32) -> Message {
    let fixed = [
        AF_INET6,
        0,
        0,
        0,
        RT_TABLE_MAIN,
        RTPROT_BOOT,
        0,
        RTN_UNICAST,
        0,
        0,
        0,
        0,
    ];
    Message::new(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE)
        .fixed_header(&fixed)
        .attribute(RTA_GATEWAY, &gateway.octets())
        .attribute(RTA_OIF, &index.to_ne_bytes())
}
