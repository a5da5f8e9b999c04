//! Which addresses the containers of an engine have, for others in its process.

use std::net::IpAddr;

use tokio::sync::watch;

use super::NameTable;

/// The containers of an engine by their addresses, as they come and go. An engine that answers for no names knows none.
#[derive(Debug, Clone)]
pub struct ContainerAddresses(pub(super) watch::Receiver<NameTable>);

impl ContainerAddresses {
    /// The id of the container that has an address now, in whatever network.
    #[must_use]
    pub fn container_at(&self, address: IpAddr) -> Option<String> {
        self.0.borrow().container_at(address).map(str::to_owned)
    }

    /// Returns when something has changed; false when the engine is gone.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}
