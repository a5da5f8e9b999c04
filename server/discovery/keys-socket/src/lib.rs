//! The server behind each container's keys socket. It serves lookups, watches and registrations below the services
//! prefix itself, as well as Consul's API, and passes everything else to the store, which enforces the container's
//! scope.
//!
//! ```text
//!   listener ─┬► routes ─┬► lookup ► view ► catalog
//!             │          ├► consul ► catalog, engine, store
//!             │          ├► register ► ledger ► engine ► announcer
//!             │          └► forward ──────────► store, as the container
//!             └► grpc ────────────────────────► store, as the container
//! ```
#![forbid(unsafe_code)]

mod caller;
mod consul;
mod forward;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod grpc;
mod ledger;
mod listener;
mod lookup;
mod rate;
mod register;
mod request;
mod response;
mod routes;
mod setting;
#[cfg(any(test, fuzzing))]
mod test_engine;
mod view;

use std::net::TcpListener;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_access::{CallingContainer, KeysSocketServer, SelfRegistrations, StoreConnector};
use berth_futures::boxed;
use berth_sdk::EtcdClient;
use berth_services::follow::IDLE_CONNECTION_TIMEOUT;
use berth_services::registrations::SharedServiceCache;
use berth_wire::registration::Registrations;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use crate::consul::ConsulPort;
use caller::{Caller, Host};
#[cfg(any(test, fuzzing))]
pub use fuzz::check as fuzz_keys_socket;

/// Serves the keys sockets of one engine.
#[derive(Debug)]
pub struct KeysServer {
    host: Arc<Host>,
    tasks: Mutex<JoinSet<()>>,
}

impl KeysServer {
    /// Creates the server. `store` has the host's permissions, and the caller keeps `services` in sync. Without a
    /// `connector` the store is external, and containers get only lookups and registration.
    #[must_use]
    pub fn new(store: EtcdClient, connector: Option<Arc<dyn StoreConnector>>, services: SharedServiceCache) -> Self {
        let store = store.keeping_connections_for(IDLE_CONNECTION_TIMEOUT);
        let host = Host {
            announced: watch::Sender::default(),
            store,
            connector,
            services,
            is_accepting: watch::Sender::new(true),
            setting: setting::Setting::default(),
            connections: listener::shared_connection_slots(),
        };
        Self {
            host: Arc::new(host),
            tasks: Mutex::default(),
        }
    }

    /// Starts to respond, once the cache is ready. Programs on the host read Consul's API at `consul`.
    pub fn start(&self, consul: Option<ConsulPort>) {
        let (host, mut tasks) = (Arc::clone(&self.host), lock(&self.tasks));
        if let Some(port) = consul {
            tasks.spawn(boxed(consul::serve_host(Arc::clone(&host), port)));
        }
        tasks.spawn(boxed(async move {
            host.services.wait_until_ready().await;
            host.setting.follow(&host.store, host.connector.is_none()).await;
        }));
    }

    /// Call it whenever the announcer has written these containers' keys. Self-registrations wait for that.
    pub fn on_announced(&self, containers: Registrations) {
        self.host.announced.send_replace(containers);
    }

    /// Stops following the store.
    pub async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
    }
}

impl KeysSocketServer for KeysServer {
    fn serve(
        &self,
        container: watch::Receiver<Arc<CallingContainer>>,
        listener: TcpListener,
        registrations: SelfRegistrations,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let caller = Arc::new(Caller::new(Arc::clone(&self.host), container, registrations));
        Box::pin(async move {
            tokio::join!(
                listener::serve(&caller, listener),
                lookup::record_events(&caller),
                consul::run_checks(&caller),
                caller.ledger.sweep_forever(caller.container.clone())
            );
        })
    }

    fn stop_accepting(&self) {
        self.host.is_accepting.send_replace(false);
    }
}

/// Ignores poisoning: a panic ends the process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;
