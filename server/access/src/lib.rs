//! What the store, the engine and the cluster share about callers: the path to the store, the container, user or
//! web page behind a connection, and the audit log.
#![forbid(unsafe_code)]

pub mod audit;
mod container;
mod local_users;
mod machine_names;
mod web_pages;

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use berth_wire::access::ClientInfo;
use berth_wire::message::Remedy;
use tokio::net::UnixStream;

pub use berth_wire::access::{CallingContainer, LocalEngine, LocalUser};
pub use container::{KeysSocketServer, MaintenanceRequest, OwnPorts, SelfRegistrations};
pub use local_users::{LocalUsers, PortCaller};
pub use web_pages::{Arrival, WebPageError, WebPages};

/// The command that creates a grant, for a caller whose own access does not suffice. `role` may be a placeholder.
#[must_use]
pub fn grant_remedy(role: &str) -> Remedy {
    Remedy::new("berth -H ssh://HOST access grant NAME --role").arg(role)
}

/// A connection to the store that is being opened.
pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<UnixStream>> + Send + 'a>>;

/// The path to the store within a host. It bypasses the client port, and so its TLS and authentication settings.
pub trait StoreConnector: Debug + Send + Sync {
    /// Opens a connection that speaks HTTP/1.1 or gRPC, on which the store treats all requests as the client's.
    fn connect(&self, client: ClientInfo) -> Connecting<'_>;

    /// For how long this host's member has been waiting for its disk. Meanwhile it serves no write and no event.
    fn blocked_for(&self) -> Duration {
        Duration::ZERO
    }

    /// Closes the watches that Berth itself has at this host's member, also while that is blocked.
    fn close_own_watches(&self) {}
}
