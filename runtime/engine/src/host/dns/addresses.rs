//! Looks up containers by IP address, for other components in the engine's process.

use std::net::IpAddr;

use tokio::sync::watch;

use super::NameTable;

/// A live map from IP address to container. Empty if the engine serves no DNS names.
#[derive(Debug, Clone)]
pub struct ContainerAddresses(pub(super) watch::Receiver<NameTable>);

impl ContainerAddresses {
    /// The ID of the container that currently has this address, on any network.
    #[must_use]
    pub fn container_at(&self, address: IpAddr) -> Option<String> {
        self.0.borrow().container_at(address).map(str::to_owned)
    }

    /// Waits for a change; returns false once the engine has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}
