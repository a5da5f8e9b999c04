//! Which way the kernel sends packets, without sending any.

use std::net::Ipv4Addr;

use crate::message::{Message, attribute, text, word};
use crate::socket::{Family, Reply, Socket};

/// The kind of a message that describes a route.
pub const RTM_NEWROUTE: u16 = 24;
/// The kind of a message that asks for routes.
pub const RTM_GETROUTE: u16 = 26;
/// The attribute with a route's destination.
pub const RTA_DST: u16 = 1;
const RTM_GETLINK: u16 = 18;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const AF_INET: u8 = 2;
/// The answer is to be the route itself, with its prefix, and not what it comes to.
const RTM_F_FIB_MATCH: u32 = 0x2000;
/// Made by the kernel for a subnet that an interface has an address of.
const RTPROT_KERNEL: u8 = 2;
const RTN_LOCAL: u8 = 2;

/// How an address is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It is one of this host's own.
    Own,
    /// It is on a bridge of this host.
    Bridge,
    /// It is on another network that this host has an address in.
    Neighbour,
    /// Somebody has made a route that leads there.
    Route,
    /// Nothing but the default route leads there, if there is one.
    Default,
}

/// The ways to some addresses, in their order, from the network namespace of the calling thread. It takes no rights.
///
/// # Errors
/// When the kernel does not answer.
pub fn ways_to(addresses: &[Ipv4Addr]) -> std::io::Result<Vec<Way>> {
    let mut socket = Socket::open(Family::Route)?;
    let ways = addresses.iter().map(|address| {
        let mut fixed = [0; 12];
        (fixed[0], fixed[1]) = (AF_INET, 32);
        fixed[8..12].copy_from_slice(&RTM_F_FIB_MATCH.to_ne_bytes());
        let request = Message::new(RTM_GETROUTE, 0).fixed(&fixed);
        match socket.get(request.attribute(RTA_DST, &address.octets())) {
            Ok(answers) => {
                let found = answers.iter().find_map(read);
                let Some((way, interface)) = found else {
                    return Ok(Way::Default);
                };
                let on_bridge = way == Way::Neighbour && is_bridge(&mut socket, interface)?;
                Ok(if on_bridge { Way::Bridge } else { way })
            }
            // No way at all, or one that is closed.
            Err(error) if is_nowhere(&error) => Ok(Way::Default),
            Err(error) => Err(error),
        }
    });
    ways.collect()
}

fn is_nowhere(error: &std::io::Error) -> bool {
    let none = [libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EACCES, libc::EINVAL];
    error.raw_os_error().is_some_and(|code| none.contains(&code))
}

fn is_bridge(socket: &mut Socket, interface: u32) -> std::io::Result<bool> {
    let mut fixed = [0; 16];
    fixed[4..8].copy_from_slice(&interface.to_ne_bytes());
    let answers = match socket.get(Message::new(RTM_GETLINK, 0).fixed(&fixed)) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(false),
        answers => answers?,
    };
    let kind = answers.iter().find_map(|answer| {
        let info = attribute(answer.payload.get(fixed.len()..)?, IFLA_LINKINFO)?;
        attribute(info, IFLA_INFO_KIND).map(text)
    });
    Ok(kind.is_some_and(|kind| kind == "bridge"))
}

/// The way that a route is, and the number of its interface.
fn read(answer: &Reply) -> Option<(Way, u32)> {
    if answer.kind != RTM_NEWROUTE {
        return None;
    }
    let (length, protocol, kind) = (
        *answer.payload.get(1)?,
        *answer.payload.get(5)?,
        *answer.payload.get(7)?,
    );
    let parts = answer.payload.get(12..)?;
    let interface = attribute(parts, RTA_OIF).and_then(|interface| word(interface, 0));
    let way = if kind == RTN_LOCAL {
        Way::Own
    } else if length == 0 {
        Way::Default
    } else if protocol == RTPROT_KERNEL && attribute(parts, RTA_GATEWAY).is_none() {
        Way::Neighbour
    } else {
        Way::Route
    };
    Some((way, interface.unwrap_or_default()))
}
