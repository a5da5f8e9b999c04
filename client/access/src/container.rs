//! The interface between the engine, which opens a keys socket in each container, and the server behind it.

use std::fmt::Debug;
use std::net::{IpAddr, TcpListener};
use std::pin::Pin;
use std::sync::Arc;

use berth_wire::access::KeyScope;
use tokio::sync::watch;

/// The container that owns a keys socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallingContainer {
    /// The full container ID.
    pub id: String,
    /// Its name, and its project's keys with those of its labels.
    pub scope: KeyScope,
    /// The names that it may register under.
    pub service_names: Vec<String>,
    /// Its own addresses, starting with the one in its first network.
    pub addresses: Vec<IpAddr>,
    /// Whether it is attached to the default network.
    pub is_on_default_network: bool,
    /// Its stack or Compose project.
    pub project: Option<String>,
    /// Its image, as the client named it.
    pub image: String,
    /// Whether a previous engine started it.
    pub is_adopted: bool,
}

/// Serves the keys API to containers.
pub trait KeysSocketServer: Debug + Send + Sync {
    /// Returns a future that serves `listener`, and closes all its connections when dropped. `container` changes with
    /// a rename and with the container's networks. Called within a Tokio runtime.
    fn serve(
        &self,
        container: watch::Receiver<Arc<CallingContainer>>,
        listener: TcpListener,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}
