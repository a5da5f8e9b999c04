//! The subnets that the host itself uses: a network of containers must not hide them.

use std::net::Ipv4Addr;

use super::error::NetworkError;
use super::message::{Message, attribute, word};
use super::route::{self, RTM_NEWROUTE};
use super::socket::{Family, Reply, Socket};
use super::ways::{RTA_DST, RTM_GETROUTE};
use super::{bridge_mac, masked};

const RTA_TABLE: u16 = 15;
const AF_INET: u8 = 2;
const RT_TABLE_MAIN: u32 = 254;

/// A subnet that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken {
    /// An address of it.
    pub address: Ipv4Addr,
    /// The length of its prefix, in bits; not 0.
    pub prefix_len: u8,
}

/// The subnets of the host's interfaces and routes, but for the default route.
///
/// # Errors
/// When the kernel refuses.
pub fn taken_subnets() -> Result<Vec<Taken>, NetworkError> {
    let failed = || NetworkError::kernel("listing the routes of the host");
    let mut socket = Socket::open(Family::Route).map_err(failed())?;
    let addresses = route::addresses(&mut socket).map_err(failed())?;
    let mut taken: Vec<Taken> = addresses
        .iter()
        .map(|found| Taken {
            address: found.address,
            prefix_len: found.prefix_len,
        })
        .collect();
    let mut fixed = [0; 12];
    fixed[0] = AF_INET;
    let routes = socket
        .dump(|| Message::new(RTM_GETROUTE, 0).fixed(&fixed))
        .map_err(failed())?;
    taken.extend(routes.iter().filter_map(read_route));
    taken.retain(|subnet| subnet.prefix_len > 0);
    Ok(taken)
}

/// The subnet of a bridge that an engine has made; none without such a bridge, or for one of somebody else's.
///
/// # Errors
/// When the kernel refuses.
pub fn subnet_of_bridge(name: &str) -> Result<Option<Taken>, NetworkError> {
    let failed = || NetworkError::kernel(format!("looking up the bridge {name:?}"));
    let mut socket = Socket::open(Family::Route).map_err(failed())?;
    let Some(link) = route::link(&mut socket, name).map_err(failed())? else {
        return Ok(None);
    };
    let addresses = route::addresses(&mut socket).map_err(failed())?;
    let mut own = addresses.iter().filter(|found| found.index == link.index);
    // The mark is made of the address.
    let marked = own.find(|found| link.kind == "bridge" && link.mac == bridge_mac(found.address));
    Ok(marked.map(|found| Taken {
        address: masked(found.address, found.prefix_len),
        prefix_len: found.prefix_len,
    }))
}

fn read_route(answer: &Reply) -> Option<Taken> {
    if answer.kind != RTM_NEWROUTE {
        return None;
    }
    let parts = answer.payload.get(12..)?;
    let table = attribute(parts, RTA_TABLE).and_then(|table| word(table, 0));
    if table != Some(RT_TABLE_MAIN) {
        return None;
    }
    let octets: [u8; 4] = attribute(parts, RTA_DST)?.try_into().ok()?;
    Some(Taken {
        address: Ipv4Addr::from(octets),
        prefix_len: *answer.payload.get(1)?,
    })
}
