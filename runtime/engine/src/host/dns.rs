//! The resolvers of containers. Those of user networks ask at 127.0.0.11, on sockets in their own network that the engine
//! holds; those of the engine's own network ask a neighbour on its bridge, so that their start costs nothing.

mod addresses;
mod resolve;
mod round_robin;
mod serve;
mod table;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use berth_dns::{HostServers, ServiceNames};
use berth_exec::DnsSockets;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::AbortHandle;

pub use addresses::ContainerAddresses;
use round_robin::RoundRobin;
use serve::{DnsClient, Resolver};
pub(crate) use table::{ContainerEndpoints, DnsView, Entry, NameTable};

/// All resolvers of an engine: one for each running container that is in a user network, and one for all others.
#[derive(Debug)]
pub(crate) struct Resolvers {
    runtime: Runtime,
    table: watch::Sender<NameTable>,
    running: Mutex<BTreeMap<String, AbortHandle>>,
    names: Option<Arc<dyn ServiceNames>>,
    servers: Arc<HostServers>,
    round_robin: Arc<RoundRobin>,
    bridge_resolver_address: OnceLock<IpAddr>,
    bridge_resolver: OnceLock<AbortHandle>,
}

impl Resolvers {
    pub(crate) fn new(runtime: Runtime, names: Option<Arc<dyn ServiceNames>>) -> Self {
        Self {
            runtime,
            table: watch::Sender::default(),
            running: Mutex::default(),
            names,
            servers: Arc::new(HostServers::system()),
            round_robin: Arc::default(),
            bridge_resolver_address: OnceLock::new(),
            bridge_resolver: OnceLock::new(),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, AbortHandle>> {
        // The map is changed by whole entries only.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All resolvers answer by the changed table from here on.
    pub(crate) fn update(&self, change: impl FnOnce(&mut NameTable)) {
        self.table.send_modify(change);
    }

    /// Who has which address, by the same table.
    pub(crate) fn container_addresses(&self) -> ContainerAddresses {
        ContainerAddresses(self.table.subscribe())
    }

    fn spawn_resolver(&self, client: DnsClient, sockets: DnsSockets) -> AbortHandle {
        let resolver = Resolver {
            client,
            table: self.table.subscribe(),
            names: self.names.clone(),
            servers: Arc::clone(&self.servers),
            round_robin: Arc::clone(&self.round_robin),
        };
        self.runtime.spawn(serve::serve(resolver, sockets)).abort_handle()
    }

    /// Begins to answer a container; what is nobody's name here is asked of its servers, or of the host's.
    pub(crate) fn serve(&self, container: &str, sockets: DnsSockets) {
        let handle = self.spawn_resolver(DnsClient::Container(container.into()), sockets);
        if let Some(previous) = self.running().insert(container.to_owned(), handle) {
            previous.abort();
        }
    }

    /// Notes where containers of the engine's own network are answered, if they are.
    pub(crate) fn set_bridge_resolver_address(&self, address: IpAddr) {
        // It is the same for the life of an engine.
        let _ = self.bridge_resolver_address.set(address);
    }

    /// Where containers of the engine's own network are answered by an engine that has names for them.
    pub(crate) fn bridge_resolver_address(&self) -> Option<IpAddr> {
        self.bridge_resolver_address.get().copied()
    }

    /// Begins to answer the containers of the engine's own network.
    pub(crate) fn serve_default_bridge(&self, sockets: DnsSockets) {
        let handle = self.spawn_resolver(DnsClient::Neighbours, sockets);
        if let Err(handle) = self.bridge_resolver.set(handle) {
            handle.abort();
        }
    }

    /// Whom containers of the engine's own network ask; none where they ask the host's servers.
    pub(crate) fn bridge_resolver(&self) -> Option<IpAddr> {
        self.bridge_resolver_address()
            .filter(|_| self.bridge_resolver.get().is_some())
    }

    /// Whether there are names that only the engine's resolvers answer.
    pub(crate) fn has_service_names(&self) -> bool {
        self.names.is_some()
    }

    /// Whether a container is answered.
    pub(crate) fn serves(&self, container: &str) -> bool {
        self.running().contains_key(container)
    }

    /// Answers a container no more. Its network is gone only when its sockets are.
    pub(crate) fn stop(&self, container: &str) {
        if let Some(handle) = self.running().remove(container) {
            handle.abort();
        }
    }

    /// Answers the containers of the engine's own network no more.
    pub(crate) fn stop_bridge_resolver(&self) {
        if let Some(handle) = self.bridge_resolver.get() {
            handle.abort();
        }
    }
}
