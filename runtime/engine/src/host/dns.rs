//! The resolvers of containers. Those of user networks ask at 127.0.0.11, on sockets in their own network that the engine
//! holds; those of the engine's own network ask a neighbour on its bridge, so that their start costs nothing.

mod answer;
mod residents;
mod serve;
mod table;
mod turns;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use berth_dns::{HostServers, ServiceNames};
use berth_exec::NameSockets;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::AbortHandle;

pub use residents::Residents;
use serve::{Asker, Resolver};
pub(crate) use table::{Entry, NameTable, Place, View};
use turns::Turns;

/// All resolvers of an engine: one for each running container that is in a user network, and one for all others.
#[derive(Debug)]
pub(crate) struct Resolvers {
    runtime: Runtime,
    table: watch::Sender<NameTable>,
    running: Mutex<BTreeMap<String, AbortHandle>>,
    names: Option<Arc<dyn ServiceNames>>,
    servers: Arc<HostServers>,
    turns: Arc<Turns>,
    neighbour_address: OnceLock<IpAddr>,
    neighbour: OnceLock<AbortHandle>,
}

impl Resolvers {
    pub(crate) fn new(runtime: Runtime, names: Option<Arc<dyn ServiceNames>>) -> Self {
        Self {
            runtime,
            table: watch::Sender::default(),
            running: Mutex::default(),
            names,
            servers: Arc::new(HostServers::of_programs()),
            turns: Arc::default(),
            neighbour_address: OnceLock::new(),
            neighbour: OnceLock::new(),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, AbortHandle>> {
        // The map is changed by whole entries only.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All resolvers answer by the changed table from here on.
    pub(crate) fn change(&self, change: impl FnOnce(&mut NameTable)) {
        self.table.send_modify(change);
    }

    /// Who has which address, by the same table.
    pub(crate) fn residents(&self) -> Residents {
        Residents(self.table.subscribe())
    }

    fn begin(&self, asker: Asker, sockets: NameSockets) -> AbortHandle {
        let resolver = Resolver {
            asker,
            table: self.table.subscribe(),
            names: self.names.clone(),
            servers: Arc::clone(&self.servers),
            turns: Arc::clone(&self.turns),
        };
        self.runtime.spawn(serve::serve(resolver, sockets)).abort_handle()
    }

    /// Begins to answer a container; what is nobody's name here is asked of its servers, or of the host's.
    pub(crate) fn serve(&self, container: &str, sockets: NameSockets) {
        let handle = self.begin(Asker::Container(container.into()), sockets);
        if let Some(before) = self.running().insert(container.to_owned(), handle) {
            before.abort();
        }
    }

    /// Notes where containers of the engine's own network are answered, if they are.
    pub(crate) fn set_neighbour_address(&self, address: IpAddr) {
        // It is the same for the life of an engine.
        let _ = self.neighbour_address.set(address);
    }

    /// Where containers of the engine's own network are answered by an engine that has names for them.
    pub(crate) fn neighbour_address(&self) -> Option<IpAddr> {
        self.neighbour_address.get().copied()
    }

    /// Begins to answer the containers of the engine's own network.
    pub(crate) fn serve_neighbours(&self, sockets: NameSockets) {
        let handle = self.begin(Asker::Neighbours, sockets);
        if let Err(handle) = self.neighbour.set(handle) {
            handle.abort();
        }
    }

    /// Whom containers of the engine's own network ask; none where they ask the host's servers.
    pub(crate) fn neighbour(&self) -> Option<IpAddr> {
        self.neighbour_address()
            .filter(|_| self.neighbour.get().is_some())
    }

    /// Whether there are names that only the engine's resolvers answer.
    pub(crate) fn has_names(&self) -> bool {
        self.names.is_some()
    }

    /// Whether a container is answered.
    pub(crate) fn serves(&self, container: &str) -> bool {
        self.running().contains_key(container)
    }

    /// Answers a container no more. Its network is gone only when its sockets are.
    pub(crate) fn end(&self, container: &str) {
        if let Some(handle) = self.running().remove(container) {
            handle.abort();
        }
    }

    /// Answers the containers of the engine's own network no more.
    pub(crate) fn end_neighbour(&self) {
        if let Some(handle) = self.neighbour.get() {
            handle.abort();
        }
    }
}
