//! What the name table knows about containers, for service discovery in the engine's process.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use berth_access::{CallingContainer, LocalEngine};
use tokio::sync::watch;

use super::NameTable;
use crate::model::attachments::BRIDGE_NETWORK_ID;

/// A live view of the containers. Empty if the engine serves neither DNS names nor keys sockets.
#[derive(Debug, Clone)]
pub struct ContainerAddresses(pub(super) watch::Receiver<NameTable>);

impl ContainerAddresses {
    /// Waits for a change; returns false once the engine has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

impl LocalEngine for ContainerAddresses {
    fn container_at(&self, address: IpAddr) -> Option<String> {
        self.0.borrow().container_at(address).map(str::to_owned)
    }

    fn describe(&self, container: &str) -> Option<Arc<CallingContainer>> {
        Some(Arc::clone(&self.0.borrow().views.get(container)?.caller))
    }

    fn is_on_default_network(&self, container: &str) -> bool {
        self.0.borrow().is_member(container, BRIDGE_NETWORK_ID)
    }

    fn reachable_address(&self, container: &str, target: SocketAddr, protocol: &str) -> Option<SocketAddr> {
        self.0.borrow().reachable_address(container, target, protocol)
    }

    fn defines(&self, container: &str, name: &str) -> bool {
        self.0.borrow().defines(container, name)
    }
}
