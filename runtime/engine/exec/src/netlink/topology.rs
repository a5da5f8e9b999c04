//! Reads which interfaces are attached to which bridges, and reattaches containers to a recreated bridge.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::maps::CollectMap as _;

use super::container_netns::configure_port;
use super::error::NetworkError;
use super::route::{self, Link, LinkAddress};
use super::socket::{Family, Socket};
use super::{BridgeConfig, Endpoint, bridge_netfilter_enabled};

/// A snapshot of selected host interfaces.
pub(crate) struct LinkSnapshot {
    host: Socket,
    links: BTreeMap<String, Link>,
    addresses: Vec<LinkAddress>,
}

/// The state of the host end of a container's veth pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    /// The veth is attached to its bridge, or the bridge does not exist. Either way there is nothing to repair.
    Attached,
    /// The interface with this index exists but is not attached to the expected bridge.
    Detached(u32),
    /// The interface does not exist.
    Missing,
}

impl LinkSnapshot {
    /// Reads all bridge ports and the interfaces with these names.
    pub(crate) fn read(names: &BTreeSet<&str>) -> Result<Self, NetworkError> {
        let failed = || NetworkError::kernel("listing the interfaces of the host");
        let mut host = Socket::open(Family::Route).map_err(failed())?;
        let ports = route::bridge_ports(&mut host).map_err(failed())?;
        let mut links: BTreeMap<_, _> = ports.into_iter().map(|link| (link.name.clone(), link)).collect_map();
        for name in names {
            if !links.contains_key(*name)
                && let Some(link) = route::link_by_name(&mut host, name).map_err(failed())?
            {
                links.insert(link.name.clone(), link);
            }
        }
        Ok(Self {
            links,
            addresses: route::list_ipv4_addresses(&mut host).map_err(failed())?,
            host,
        })
    }

    /// Whether there is an interface of this name.
    pub(crate) fn has_interface(&self, name: &str) -> bool {
        self.links.contains_key(name)
    }

    /// Whether a bridge exists, is up and has its address.
    pub(crate) fn is_bridge_ready(&self, bridge: &BridgeConfig) -> bool {
        let link = self.links.get(&bridge.name).filter(|link| link.is_up);
        link.is_some_and(|link| {
            let mut own = self.addresses.iter().filter(|found| found.index == link.index);
            own.any(|found| found.address == bridge.address)
        })
    }

    /// Whether an endpoint's host-side veth interface exists and is attached to its bridge.
    pub(crate) fn port_state(&self, endpoint: &Endpoint) -> PortState {
        let Some(bridge) = self.links.get(&endpoint.bridge) else {
            return PortState::Attached;
        };
        match self.links.get(&endpoint.host_interface) {
            None => PortState::Missing,
            Some(port) if port.master == Some(bridge.index) => PortState::Attached,
            Some(port) => PortState::Detached(port.index),
        }
    }

    /// Reattaches an interface to its bridge. The container's end is unchanged.
    pub(crate) fn reattach(&mut self, port: u32, endpoint: &Endpoint) -> Result<(), NetworkError> {
        let name = &endpoint.host_interface;
        let failed = || NetworkError::kernel(format!("plugging {name:?} into its bridge"));
        let Some(bridge) = self.links.get(&endpoint.bridge) else {
            return Ok(());
        };
        route::enslave(&mut self.host, port, bridge.index).map_err(failed())?;
        let hairpin = bridge_netfilter_enabled()?;
        configure_port(&mut self.host, port, endpoint, hairpin)
    }
}
