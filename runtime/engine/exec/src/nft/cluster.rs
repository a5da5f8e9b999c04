//! The cluster network's part of the table: isolation across hosts, virtual addresses and the routing mesh.

mod balancers;
mod chains;
mod elements;
mod flows;
mod reset;
mod udp_users;

use std::collections::BTreeSet;
use std::sync::Arc;

use balancers::Balancers;
use berth_wire::network::{Cidr, HostNetwork, IngressPort, Mesh};
pub(crate) use flows::flush_outdated_flows;
pub(crate) use udp_users::UdpUsers;

use super::NetworkConfig;
use super::layout::Layout;
use crate::netlink::BridgeConfig;

/// Starts the name of each chain and set of the cluster network, so that a later engine can find them.
pub(super) const NAME_PREFIX: &str = "cluster_";

/// What the cluster network adds to an engine's rules. The default adds nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterRules {
    /// While the network is on: the name of the VXLAN device, which need not exist yet, and the network.
    pub active: Option<(String, Arc<HostNetwork>)>,
    /// The blocks on the default bridge: the current one, and former ones that are still in use.
    pub blocks: Vec<Cidr>,
}

impl ClusterRules {
    pub(crate) fn device(&self) -> Option<&str> {
        self.active.as_ref().map(|(device, _)| device.as_str())
    }

    fn network(&self) -> Option<&HostNetwork> {
        self.active.as_ref().map(|(_, network)| &**network)
    }

    /// The ingress ports.
    #[must_use]
    pub fn mesh(&self) -> Mesh {
        self.network().map(|network| network.mesh.clone()).unwrap_or_default()
    }

    /// Whether the tables for both differ at most in local addresses and load balancing.
    pub(super) fn has_same_topology(&self, other: &Self) -> bool {
        let is_same = |(one, other): (&HostNetwork, &HostNetwork)| {
            (one.mode, one.range, one.number, one.endpoint) == (other.mode, other.range, other.number, other.endpoint)
                && one.peers == other.peers
                && one.overlays == other.overlays
                && one.host_addresses == other.host_addresses
        };
        self.blocks == other.blocks
            && self.device() == other.device()
            && self.network().zip(other.network()).is_none_or(is_same)
    }

    /// The block that other hosts route to this one.
    pub(super) fn active_block(&self) -> Option<Cidr> {
        self.network().map(|network| network.range.block(network.number))
    }

    pub(crate) fn all_blocks(&self) -> BTreeSet<Cidr> {
        self.blocks.iter().copied().chain(self.active_block()).collect()
    }

    pub(super) fn overlay_subnets(&self) -> BTreeSet<Cidr> {
        let overlays = self.network().into_iter().flat_map(|network| network.overlays.values());
        overlays.map(|overlay| overlay.subnet).collect()
    }

    /// Appends each block as another network on the default bridge, that of `networks[0]`.
    pub(super) fn with_blocks(&self, networks: &[NetworkConfig]) -> Vec<NetworkConfig> {
        let blocks = self.all_blocks().into_iter().filter_map(|block| {
            Some(NetworkConfig::new(BridgeConfig {
                address: block.nth(1),
                prefix_len: block.prefix_len,
                ..networks.first()?.bridge.clone()
            }))
        });
        networks.iter().cloned().chain(blocks).collect()
    }
}

/// The cluster's rules as they apply on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterState {
    pub(crate) rules: ClusterRules,
    /// Ingress ports that another program or a container holds. The mesh leaves their traffic alone.
    pub(crate) taken_ports: BTreeSet<IngressPort>,
    /// Follows from the other fields.
    balancers: Balancers,
}

impl ClusterState {
    /// The state for these rules and ports, at the cost of what differs from this one.
    pub(crate) fn next(&self, rules: ClusterRules, taken_ports: BTreeSet<IngressPort>) -> Self {
        let mut next = Self {
            rules,
            taken_ports,
            balancers: Balancers::default(),
        };
        next.balancers = Balancers::between(self, &next);
        next
    }
}

/// Adds the cluster network's hosts, subnets and rules, if it is on, to a single engine's layout.
pub(super) fn add_topology(layout: &mut Layout, networks: &[NetworkConfig], cluster: &ClusterState) {
    if let (Some((device, network)), Some(default)) = (&cluster.rules.active, networks.first()) {
        elements::add_subnets(layout, network);
        elements::add_hosts(layout, network);
        chains::add(layout, device, &default.bridge.name, network);
    }
}

/// Adds the local addresses, virtual addresses and ports of `cluster` that are not the same in `other`.
pub(super) fn add_addresses(layout: &mut Layout, cluster: &ClusterState, other: &ClusterState) {
    if let Some(network) = cluster.rules.network() {
        elements::add_local_addresses(layout, network, other.rules.network());
        elements::add_balancers(layout, &cluster.balancers, &other.balancers);
    }
}
