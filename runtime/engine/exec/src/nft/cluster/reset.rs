//! Ends the balanced TCP connections to lost tasks.
//!
//! Without its conntrack entry, a client's next segment is balanced again, and its receiver sends a reset. A client
//! that waits for a response sends nothing, and this host lacks the sequence number that a reset needs. But TCP
//! acknowledges a stray SYN on an open connection (RFC 5961), so this host sends one.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with};

use crate::netlink::{self, NetworkError};
use crate::nft::expression::routing::TCP;

const TCP_HEADER_BYTES: u8 = 20;
/// With the ACK flag, conntrack does not take the SYN for a new connection.
const SYN_ACK: u8 = 0x12;
/// An IPv4 header up to its addresses. The kernel fills in the length, the ID and the checksum.
const IP_HEADER_START: [u8; 12] = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, TCP, 0, 0];

pub(super) fn reset_connections(tasks: &BTreeSet<Ipv4Addr>) -> Result<(), NetworkError> {
    if tasks.is_empty() {
        return Ok(());
    }
    let flows = netlink::delete_flows(TCP, |flow| {
        flow.responder != flow.destination && tasks.contains(flow.responder.ip())
    })?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::RAW))
        .map_err(|errno| NetworkError::kernel("resetting connections")(errno.into()))?;
    for flow in flows.iter().filter(|flow| flow.is_established) {
        // A client that misses this is reset when it next sends.
        let _ = sendto(
            &socket,
            &stray_syn(flow.destination, flow.source),
            SendFlags::empty(),
            &flow.source,
        );
    }
    Ok(())
}

fn stray_syn(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let mut segment = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    segment.resize(TCP_HEADER_BYTES.into(), 0);
    segment[12..14].copy_from_slice(&[(TCP_HEADER_BYTES / 4) << 4, SYN_ACK]);
    let covered = [addresses.as_slice(), &[0, TCP, 0, TCP_HEADER_BYTES], segment.as_slice()].concat();
    let checksum = !covered.chunks(2).fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([word[0], word[1]]));
        sum + u16::from(carry)
    });
    segment[16..18].copy_from_slice(&checksum.to_be_bytes());
    [IP_HEADER_START.to_vec(), addresses, segment].concat()
}
