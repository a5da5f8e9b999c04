//! Looks up containers by IP address, for other components in the engine's process.

use std::net::{IpAddr, SocketAddr};

use tokio::sync::watch;

use super::NameTable;

/// A live map from IP address to container. Empty if the engine serves neither DNS names nor keys sockets.
#[derive(Debug, Clone)]
pub struct ContainerAddresses(pub(super) watch::Receiver<NameTable>);

impl ContainerAddresses {
    /// The ID of the container that currently has this address, on any network.
    #[must_use]
    pub fn container_at(&self, address: IpAddr) -> Option<String> {
        self.0.borrow().container_at(address).map(str::to_owned)
    }

    /// The address at which the container with this ID reaches `target`, if it does.
    #[must_use]
    pub fn reachable_address(&self, container: &str, target: SocketAddr) -> Option<SocketAddr> {
        self.0.borrow().reachable_address(container, target)
    }

    /// Waits for a change; returns false once the engine has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}
