//! The gateway addresses that the cluster network's blocks add to the default bridge.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::network::Cidr;

use super::{BridgeConfig, Family, NetworkError, Socket, route};

/// Marks a gateway, to tell it from an administrator's address.
const GATEWAY_METRIC: u32 = 98;

/// Gives the bridge the gateways of `blocks` and returns whether one was missing. Removes those of `former`
/// blocks and any that a crash left behind. A missing bridge is ignored.
pub(crate) fn set_block_gateways(
    bridge: &BridgeConfig,
    blocks: &BTreeSet<Cidr>,
    former: &BTreeSet<Cidr>,
) -> Result<bool, NetworkError> {
    let failed = || NetworkError::kernel(format!("setting the gateways of the bridge {:?}", bridge.name));
    let mut socket = Socket::open(Family::Route).map_err(failed())?;
    let Some(link) = route::link_by_name(&mut socket, &bridge.name).map_err(failed())? else {
        return Ok(false);
    };
    let mut missing = blocks.clone();
    for found in route::list_ipv4_addresses(&mut socket).map_err(failed())? {
        let block = Cidr::new(found.address, found.prefix_len);
        let is_gateway = found.index == link.index && found.address == block.nth(1);
        if !is_gateway || missing.remove(&block) || found.address == bridge.address {
            continue;
        }
        if former.contains(&block) || found.metric == Some(GATEWAY_METRIC) {
            route::remove_address(&mut socket, link.index, found.address.into(), found.prefix_len).map_err(failed())?;
        }
    }
    for block in &missing {
        let message = route::add_address_message(link.index, block.nth(1), block.prefix_len);
        socket
            .request(message.attribute(route::IFA_RT_PRIORITY, &GATEWAY_METRIC.to_ne_bytes()))
            .map_err(failed())?;
    }
    Ok(!missing.is_empty())
}

/// The IPv4 addresses of all interfaces, gateways included.
pub(crate) fn local_ipv4_addresses() -> Result<BTreeSet<Ipv4Addr>, NetworkError> {
    let found = Socket::open(Family::Route).and_then(|mut socket| route::list_ipv4_addresses(&mut socket));
    let found = found.map_err(NetworkError::kernel("listing the addresses of the host"))?;
    Ok(found.iter().map(|found| found.address).collect())
}
