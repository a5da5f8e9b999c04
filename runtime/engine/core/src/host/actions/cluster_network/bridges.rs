//! The bridges of overlays. A host creates one only when a container needs it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use berth_exec::netlink::subnet_of_bridge;
use berth_exec::{ExecError, Launcher};
use berth_wire::failure::chain;
use berth_wire::network::Cidr;

use super::lock;
use crate::host::actions::host_network_config;
use crate::model::networks::Network;

#[derive(Debug, Default)]
pub(crate) struct OverlayBridges {
    /// The subnets of existing bridges of overlays and former overlays, by interface name. Locked while one
    /// is created or removed.
    existing: Mutex<BTreeMap<String, Cidr>>,
    /// Interfaces to remove. The event loop adds to it, so it is never locked during I/O.
    retired: Mutex<Vec<String>>,
}

impl OverlayBridges {
    /// Registers the bridges that were restored at startup.
    pub(super) fn adopt(&self, recorded: &[Network]) {
        for network in recorded.iter().filter(|network| !network.kind.is_bridge()) {
            if !matches!(subnet_of_bridge(&network.bridge), Ok(None)) {
                lock(&self.existing).insert(network.bridge.clone(), network.cidr());
            }
        }
    }

    /// Creates a network's bridge unless it exists.
    pub(crate) fn ensure(&self, launcher: &Launcher, network: &Network, mtu: Option<u32>) -> Result<(), ExecError> {
        lock(&self.retired).retain(|bridge| *bridge != network.bridge);
        // A retired bridge may still have this subnet.
        self.remove_retired(launcher);
        let mut existing = lock(&self.existing);
        if existing.get(&network.bridge) != Some(&network.cidr()) {
            launcher.add_network(&host_network_config(network, mtu))?;
            existing.insert(network.bridge.clone(), network.cidr());
        }
        Ok(())
    }

    /// Removes the bridge of any network, which may be a former overlay.
    pub(crate) fn remove(&self, launcher: &Launcher, bridge: &str) -> Result<(), ExecError> {
        let mut existing = lock(&self.existing);
        launcher.remove_network(bridge)?;
        existing.remove(bridge);
        Ok(())
    }

    /// Marks a bridge for removal, without blocking.
    pub(crate) fn retire(&self, bridge: String) {
        lock(&self.retired).push(bridge);
    }

    /// Returns whether all retired bridges are gone. The next call retries the others.
    pub(crate) fn remove_retired(&self, launcher: &Launcher) -> bool {
        let mut existing = lock(&self.existing);
        let mut retired = std::mem::take(&mut *lock(&self.retired));
        retired.retain(|bridge| {
            if existing.contains_key(bridge)
                && let Err(error) = launcher.remove_network(bridge)
            {
                tracing::error!(bridge, error = chain(&error), "cannot remove the bridge of an overlay");
                return true;
            }
            existing.remove(bridge);
            false
        });
        let are_gone = retired.is_empty();
        lock(&self.retired).append(&mut retired);
        are_gone
    }

    /// Runs `read` while no bridge is created or removed.
    pub(super) fn with_existing<T>(&self, read: impl FnOnce(&BTreeMap<String, Cidr>) -> T) -> T {
        read(&lock(&self.existing))
    }
}
