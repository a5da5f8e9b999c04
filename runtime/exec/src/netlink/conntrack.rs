//! Forgetting the flows of an address that somebody else may get next, and of a port that leads elsewhere from now on.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use super::error::NetworkError;
use super::message::{Message, attribute};
use super::socket::{Family, Socket};

const IPCTNL_MSG_CT_GET: u16 = (1 << 8) | 1;
const IPCTNL_MSG_CT_DELETE: u16 = (1 << 8) | 2;

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_FILTER: u16 = 25;
const CTA_TUPLE_IP: u16 = 1;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_REPLY_FLAGS: u16 = 2;

const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_DST_PORT: u16 = 3;

/// Compare the source address of the tuple and nothing else.
const FILTER_SOURCE_ADDRESS: u32 = 1;

/// Compare protocol and target port.
const FILTER_DESTINATION_PORT: u32 = (1 << 3) | (1 << 5);

const IPPROTO_UDP: u8 = 17;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Forgets all flows from and to `address`, also those that were translated to it: a datagram that still comes for
/// its last owner must not reach the next one.
///
/// # Errors
/// When the kernel does not track connections or refuses.
pub fn flush_flows(address: IpAddr) -> Result<(), NetworkError> {
    let (family, kind, octets) = match address {
        IpAddr::V4(address) => (AF_INET, CTA_IP_V4_SRC, address.octets().to_vec()),
        IpAddr::V6(address) => (AF_INET6, CTA_IP_V6_SRC, address.octets().to_vec()),
    };
    let doing = format!("forgetting the flows of {address}");
    let mut socket = Socket::open(Family::Netfilter).map_err(NetworkError::kernel(&doing))?;
    for (tuple, orig, reply) in [
        (CTA_TUPLE_ORIG, FILTER_SOURCE_ADDRESS, 0),
        (CTA_TUPLE_REPLY, 0, FILTER_SOURCE_ADDRESS),
    ] {
        let request = Message::new(IPCTNL_MSG_CT_DELETE, 0)
            .fixed(&[family, 0, 0, 0])
            .nested(tuple, |tuple| {
                tuple.nested(CTA_TUPLE_IP, |ip| ip.attribute(kind, &octets))
            })
            .nested(CTA_FILTER, |filter| {
                filter
                    .attribute(CTA_FILTER_ORIG_FLAGS, &orig.to_ne_bytes())
                    .attribute(CTA_FILTER_REPLY_FLAGS, &reply.to_ne_bytes())
            });
        match socket.request(request) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(NetworkError::kernel(&doing))?,
        }
    }
    Ok(())
}

/// Ports whose flows are forgotten without a look at which have any: the kernel goes through its whole table for each.
const MAX_UNCHECKED_PORTS: usize = 16;

/// Forgets the flows of datagrams that came for these ports of this host. Those that began while a port led nowhere would go on
/// to lead nowhere.
///
/// # Errors
/// When the kernel does not track connections or refuses.
pub(crate) fn flush_udp_flows(ports: &BTreeSet<u16>, ipv6: bool) -> Result<(), NetworkError> {
    let mut ports = Cow::Borrowed(ports);
    if ports.len() > MAX_UNCHECKED_PORTS {
        let used = ports_with_flows(ipv6)?;
        ports = Cow::Owned(ports.intersection(&used).copied().collect());
    }
    ports.iter().try_for_each(|port| flush_udp_port(*port, ipv6))
}

/// The ports that datagrams which the kernel remembers were sent to.
fn ports_with_flows(ipv6: bool) -> Result<BTreeSet<u16>, NetworkError> {
    let failed = || NetworkError::kernel("listing the flows of datagrams");
    let mut socket = Socket::open(Family::Netfilter).map_err(failed())?;
    let family = if ipv6 { AF_INET6 } else { AF_INET };
    let flows = socket.dump(|| Message::new(IPCTNL_MSG_CT_GET, 0).fixed(&[family, 0, 0, 0]));
    let port = |payload: &[u8]| {
        let tuple = attribute(payload.get(4..)?, CTA_TUPLE_ORIG)?;
        let protocol = attribute(tuple, CTA_TUPLE_PROTO)?;
        let port = attribute(protocol, CTA_PROTO_DST_PORT)?.try_into().ok()?;
        (attribute(protocol, CTA_PROTO_NUM)? == [IPPROTO_UDP]).then_some(u16::from_be_bytes(port))
    };
    let flows = flows.map_err(failed())?;
    Ok(flows.iter().filter_map(|flow| port(&flow.payload)).collect())
}

fn flush_udp_port(port: u16, ipv6: bool) -> Result<(), NetworkError> {
    let doing = format!("forgetting the flows of UDP port {port}");
    let mut socket = Socket::open(Family::Netfilter).map_err(NetworkError::kernel(&doing))?;
    let request = Message::new(IPCTNL_MSG_CT_DELETE, 0)
        .fixed(&[if ipv6 { AF_INET6 } else { AF_INET }, 0, 0, 0])
        .nested(CTA_TUPLE_ORIG, |tuple| {
            tuple.nested(CTA_TUPLE_PROTO, |protocol| {
                protocol
                    .attribute(CTA_PROTO_NUM, &[IPPROTO_UDP])
                    .attribute(CTA_PROTO_DST_PORT, &port.to_be_bytes())
            })
        })
        .nested(CTA_FILTER, |filter| {
            filter
                .attribute(CTA_FILTER_ORIG_FLAGS, &FILTER_DESTINATION_PORT.to_ne_bytes())
                .attribute(CTA_FILTER_REPLY_FLAGS, &0_u32.to_ne_bytes())
        });
    match socket.request(request) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(NetworkError::kernel(&doing)),
    }
}
