//! The cluster network in the network table: overlays, and this host's blocks on the default bridge.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use berth_plan::ClusterRoute;
use berth_plan::ipam::Pool;
use berth_wire::ids::{ContainerId, TaskId};
use berth_wire::network::{Cidr, ClaimRequest, HostNetwork, LocalAttachment, Overlay, SharedMap};
use serde::{Deserialize, Serialize};

use super::{Network, NetworkEntry, Networks};
use crate::model::attachments::{Attachment, BRIDGE_NETWORK_ID};
use crate::model::container::Container;

/// Addresses that the cluster has assigned to one container, by overlay ID.
pub(crate) type ClaimedAddresses = BTreeMap<String, Ipv4Addr>;

/// Whether a network belongs to this host or to the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NetworkKind {
    #[default]
    Bridge,
    /// The cluster assigns the addresses. The network has a record only once a local container attaches.
    Overlay,
    /// A bridge network that was an overlay until this host left the cluster network.
    FormerOverlay,
}

impl NetworkKind {
    pub(crate) fn is_bridge(&self) -> bool {
        *self == Self::Bridge
    }
}

impl Network {
    pub(crate) fn from_overlay(overlay: &Overlay, bridge: String) -> Self {
        Self {
            id: overlay.id.clone(),
            name: overlay.name.clone(),
            created: overlay.created,
            labels: overlay.labels.clone(),
            options: overlay.options.clone(),
            attachable: true,
            internal: overlay.internal,
            masquerade: true,
            connected: true,
            bridge,
            subnet: (overlay.subnet.address, overlay.subnet.prefix_len),
            gateway: overlay.gateway,
            range: overlay.ip_range.map(|range| (range.address, range.prefix_len)),
            kept: overlay.auxiliary.clone(),
            chosen: overlay.has_chosen_subnet,
            ipv6: None,
            kind: NetworkKind::Overlay,
            blocks: Vec::new(),
        }
    }

    /// Whether the network spans the cluster's hosts.
    #[must_use]
    pub fn is_overlay(&self) -> bool {
        self.kind == NetworkKind::Overlay
    }

    /// The driver's name in the Docker API.
    #[must_use]
    pub fn driver(&self) -> &'static str {
        if self.is_overlay() { "overlay" } else { "bridge" }
    }

    pub(crate) fn cidr(&self) -> Cidr {
        Cidr::new(self.subnet.0, self.subnet.1)
    }
}

impl NetworkEntry {
    /// The pool that an address is allocated from.
    pub(super) fn pool_of(&mut self, address: Ipv4Addr) -> &mut Pool {
        match &mut self.block {
            Some((block, pool)) if block.contains(address) => pool,
            Some(_) | None => &mut self.pool,
        }
    }

    /// Gives a task the address that is held for it, and any other container one to which no host sends a service's
    /// traffic. `None` if the network has no block, or that is full.
    pub(super) fn allocate_in_block(
        &mut self,
        container: &str,
        held: &SharedMap<Ipv4Addr, TaskId>,
        cluster: Option<&HostNetwork>,
    ) -> Option<Ipv4Addr> {
        let block = self.block.as_ref()?.0;
        let own = held.keys().copied().find(|address| {
            block.contains(*address)
                && held.get(address).is_some_and(|task| task.as_str() == container)
                && self.is_free((*address).into(), container)
        });
        let (_, pool) = self.block.as_mut()?;
        if let Some(address) = own {
            pool.reserve(address);
            return own;
        }
        // The saved mesh may serve an address that is not held.
        let may_be_served = |cluster: &HostNetwork, address: Ipv4Addr| {
            (cluster.task_hosts.is_empty() || cluster.task_hosts.contains_key(&address))
                && cluster.mesh.values().any(|port| port.served.contains(&address))
        };
        pool.allocate_avoiding(|address| {
            held.contains_key(&address) || cluster.is_some_and(|cluster| may_be_served(cluster, address))
        })
    }

    /// The subnet and gateway of new endpoints.
    pub(super) fn allocation_subnet(&self) -> (Cidr, Ipv4Addr) {
        match &self.block {
            Some((block, _)) => (*block, block.nth(1)),
            None => (self.network.cidr(), self.network.gateway),
        }
    }

    /// The route by which new endpoints reach containers on other hosts.
    pub(super) fn cluster_route(&self, cluster: Option<&HostNetwork>) -> Option<ClusterRoute> {
        // A former overlay spans hosts again if this one rejoins. Without a tunnel, only the link limits the MTU.
        let overlay = (!self.network.kind.is_bridge()).then(|| self.network.cidr());
        let blocks = self.block.as_ref().and(cluster).map(|cluster| cluster.range.blocks());
        let (destination, mtu) = (overlay.or(blocks)?, cluster.map_or(u32::MAX, |cluster| cluster.mtu));
        Some(ClusterRoute {
            destination,
            mtu,
            limits_default_route: false,
        })
    }
}

impl Networks {
    /// The cluster network; `None` while it is off.
    pub(crate) fn cluster(&self) -> Option<&HostNetwork> {
        self.cluster.as_deref()
    }

    /// Sets the cluster network and the blocks on the default bridge. The default network then allocates from
    /// this host's block, unless `keeps_subnet` is set.
    pub(crate) fn set_cluster(&mut self, cluster: Option<Arc<HostNetwork>>, blocks: Vec<Cidr>, keeps_subnet: bool) {
        self.cluster = cluster;
        let wanted = self.cluster().map(own_block).filter(|_| !keeps_subnet);
        let Some(entry) = self.by_id.get_mut(BRIDGE_NETWORK_ID) else {
            return;
        };
        self.changes += u64::from(entry.network.blocks != blocks);
        entry.network.blocks = blocks;
        if entry.block.as_ref().map(|(block, _)| *block) == wanted {
            return;
        }
        entry.block = wanted.map(|block| {
            let mut pool = Pool::new(block.address, block.prefix_len);
            for address in entry.owners.keys() {
                if let IpAddr::V4(address) = address {
                    pool.reserve(*address);
                }
            }
            (block, pool)
        });
    }

    /// Removes and returns the former blocks in which no container has an address any more.
    pub(crate) fn take_unused_blocks(&mut self) -> Vec<Cidr> {
        let current = self.cluster().map(own_block);
        let Some(entry) = self.by_id.get_mut(BRIDGE_NETWORK_ID) else {
            return Vec::new();
        };
        let is_unused = |block: &mut Cidr| {
            let lowest = entry.owners.range(IpAddr::V4(block.address)..).next();
            Some(*block) != current && !matches!(lowest, Some((IpAddr::V4(address), _)) if block.contains(*address))
        };
        let unused: Vec<Cidr> = entry.network.blocks.extract_if(.., is_unused).collect();
        self.changes += u64::from(!unused.is_empty());
        unused
    }

    /// All networks, including those being created or removed.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Network> {
        self.by_id.values().map(|entry| &entry.network)
    }

    /// Changes a network's kind; its addresses stay allocated.
    pub(crate) fn set_kind(&mut self, id: &str, kind: NetworkKind) -> Option<&Network> {
        let network = &mut self.by_id.get_mut(id)?.network;
        network.kind = kind;
        Some(network)
    }

    /// The overlay that an attachment refers to, by name if its network was missing or has been replaced.
    fn overlay_of(&self, attachment: &Attachment) -> Option<&Network> {
        self.cluster()?;
        let network = self
            .get(&attachment.network)
            .or_else(|| self.find(&attachment.name).ok());
        network.filter(|network| network.is_overlay())
    }

    /// The request for an attachment's overlay address, if it has none or another container now owns it.
    pub(crate) fn missing_claim(&self, container: &Container, attachment: &Attachment) -> Option<ClaimRequest> {
        let (overlay, conflicts) = (self.overlay_of(attachment)?, &self.cluster()?.conflicts);
        let recorded = attachment.claimed.filter(|_| attachment.network == overlay.id);
        let is_missing = recorded.is_none_or(|address| conflicts.contains(&(container.id.clone(), address)));
        is_missing.then(|| ClaimRequest {
            network: overlay.id.clone(),
            container: container.id.clone(),
            address: attachment.ipv4,
            names: container.claimed_names(overlay, &attachment.aliases),
        })
    }

    /// The requests for all overlay addresses that a container lacks.
    pub(crate) fn missing_claims(&self, container: &Container) -> Vec<ClaimRequest> {
        let has_endpoints = container.spec.network == berth_plan::Network::Bridge;
        let attachments = container.attachments.iter().filter(|_| has_endpoints);
        attachments
            .filter_map(|attachment| self.missing_claim(container, attachment))
            .collect()
    }

    /// Gives an attachment its claimed address, if there is one, and returns its overlay.
    pub(crate) fn assign_claim(&self, attachment: &mut Attachment, claimed: &ClaimedAddresses) -> Option<&Network> {
        let overlay = self.overlay_of(attachment)?;
        attachment.claimed = Some(*claimed.get(&overlay.id)?);
        attachment.network.clone_from(&overlay.id);
        Some(overlay)
    }

    /// A container's overlay addresses, as reported to the cluster.
    pub(crate) fn local_attachments(&self, container: &Container, running: bool) -> Vec<LocalAttachment> {
        let local = container.attachments.iter().filter_map(|attachment| {
            let address = attachment.claimed?;
            let network = self.get(&attachment.network)?;
            network.is_overlay().then(|| LocalAttachment {
                network: attachment.network.clone(),
                container: ContainerId::new(&container.id),
                address,
                names: container.claimed_names(network, &attachment.aliases),
                running,
            })
        });
        local.collect()
    }
}

/// This host's block.
pub(crate) fn own_block(cluster: &HostNetwork) -> Cidr {
    cluster.range.block(cluster.number)
}

/// Overlays whose subnet overlaps that of another network on this host, each with that network. This happens
/// if both were created at once, or if the network or a former block is left from another cluster or range.
pub(crate) fn overlapping_overlays<'a>(
    cluster: &'a HostNetwork,
    networks: &'a [Network],
) -> impl Iterator<Item = (&'a Overlay, &'a Network)> {
    let local = networks
        .iter()
        .filter(|network| !network.is_overlay() && !cluster.overlays.contains_key(&network.id));
    local.flat_map(|network| {
        let overlapping = cluster.overlays.values().filter(|overlay| {
            let mut subnets = network.blocks.iter().copied().chain([network.cidr()]);
            subnets.any(|subnet| overlay.subnet.overlaps(subnet))
        });
        overlapping.map(move |overlay| (overlay, network))
    })
}

/// The cluster network without [`overlapping_overlays`]. The firewall identifies an overlay by its subnet, so
/// it would admit the other network's containers.
pub(crate) fn without_overlapping(cluster: &Arc<HostNetwork>, networks: &[Network]) -> Arc<HostNetwork> {
    let mut usable = Arc::clone(cluster);
    for (overlay, _) in overlapping_overlays(cluster, networks) {
        let usable = Arc::make_mut(&mut usable);
        usable.overlays.remove(&overlay.id);
        usable.routes.retain(|address, _| !overlay.subnet.contains(*address));
        usable
            .virtual_addresses
            .retain(|address, _| !overlay.subnet.contains(*address));
    }
    usable
}

#[cfg(test)]
pub(crate) mod tests;
