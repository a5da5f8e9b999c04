//! The interface between the engine, which opens a keys socket in each container, and the server behind it.

use std::fmt::Debug;
use std::net::{IpAddr, TcpListener};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use berth_wire::access::KeyScope;
use berth_wire::registration::SelfRegisteredPort;
use tokio::sync::watch;

/// The container that owns a keys socket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallingContainer {
    /// The full container ID.
    pub id: String,
    /// Its name, and its project's keys with those of its labels.
    pub scope: KeyScope,
    /// The names that it may register under; none if an older version created it.
    pub service_names: Vec<String>,
    /// Its own addresses, starting with the one in its first network.
    pub addresses: Vec<IpAddr>,
    /// Whether it is attached to the default network.
    pub is_on_default_network: bool,
    /// Its stack or Compose project.
    pub project: Option<String>,
    /// Whether a previous engine started it.
    pub is_adopted: bool,
}

/// Where the server puts the ports that a container registers itself.
#[derive(Debug)]
pub struct SelfRegistrations {
    /// The engine registers these like exposed ports. For an adopted container, set them before `serve` returns.
    pub ports: watch::Sender<Vec<SelfRegisteredPort>>,
    /// A path for the server's state, which is removed with the container.
    pub file: PathBuf,
}

/// Serves the keys API to containers.
pub trait KeysSocketServer: Debug + Send + Sync {
    /// Returns a future that serves `listener`, and closes all its connections when dropped. `container` changes with
    /// a rename and with the container's networks. Called within a Tokio runtime.
    fn serve(
        &self,
        container: watch::Receiver<Arc<CallingContainer>>,
        listener: TcpListener,
        registrations: SelfRegistrations,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}
