//! The server behind the keys sockets of containers, and what it registers for them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::TcpListener;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use berth_wire::access::CallingContainer;
use berth_wire::registration::SelfRegisteredPort;
use berth_wire::registration::details::Description;
use tokio::sync::{mpsc, oneshot, watch};

/// What a container has registered itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnPorts {
    /// Through the keys API.
    pub plain: Vec<SelfRegisteredPort>,
    /// Through Consul's API, by port.
    pub described: BTreeMap<u16, (SelfRegisteredPort, Description)>,
    /// The exposed ports that the engine no longer registers.
    pub taken_over: BTreeSet<u16>,
}

impl OwnPorts {
    /// Each registered port. A described one replaces a plain one of its name.
    pub fn all(&self) -> impl Iterator<Item = &SelfRegisteredPort> {
        let is_replaced = |port: &SelfRegisteredPort| {
            let described = self.described.get(&port.address.port());
            described.is_some_and(|(other, _)| other.service == port.service && other.protocol == port.protocol)
        };
        let plain = self.plain.iter().filter(move |port| !is_replaced(port));
        plain.chain(self.described.values().map(|(port, _)| port))
    }
}

/// The reason to begin a container's maintenance, or `None` to end it, and where the result goes.
pub type MaintenanceRequest = (Option<String>, oneshot::Sender<Result<(), String>>);

/// How the server changes a container's registration.
#[derive(Debug)]
pub struct SelfRegistrations {
    /// The engine registers these like exposed ports. For an adopted container, set them before `serve` returns.
    pub ports: watch::Sender<OwnPorts>,
    /// Does what `berth maintenance` does.
    pub maintenance: mpsc::Sender<MaintenanceRequest>,
    /// A directory for the server's files, which is removed with the container.
    pub directory: PathBuf,
    /// Whether a previous engine started the container, so that those files still apply.
    pub is_adopted: bool,
    /// The container's first process.
    pub pid: i64,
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

    /// Leaves new connections to the next process.
    fn stop_accepting(&self);
}
