//! The server behind each container's keys socket. It serves lookups, watches and registrations below the services
//! prefix itself, and passes everything else to the store, which enforces the container's scope.
//!
//! ```text
//!   listener ─┬► routes ─┬► lookup ► view ► service cache
//!             │          ├► register ► ledger ► engine ► announcer
//!             │          └► forward ──────────► store, as the container
//!             └► grpc ────────────────────────► store, as the container
//! ```
#![forbid(unsafe_code)]

mod caller;
mod forward;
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
mod view;

use std::net::TcpListener;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use berth_access::{CallingContainer, KeysSocketServer, SelfRegistrations, StoreConnector};
use berth_discovery::follow::IDLE_CONNECTION_TIMEOUT;
use berth_discovery::services::SharedServiceCache;
use berth_sdk::EtcdClient;
use berth_tasks::boxed;
use berth_wire::registration::Registrations;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use caller::ContainerRoutes;
use caller::{Caller, Host};
use ledger::Ledger;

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
            routes: OnceLock::new(),
            setting: setting::Setting::default(),
            connections: listener::shared_connection_slots(),
        };
        Self {
            host: Arc::new(host),
            tasks: Mutex::default(),
        }
    }

    /// Starts to respond, once `ready` resolves. Apps that start with their host often look up only once.
    pub fn start(
        &self,
        routes: impl ContainerRoutes + 'static,
        ready: Option<impl Future<Output = ()> + Send + 'static>,
    ) {
        self.host.routes.get_or_init(|| Box::new(routes));
        let host = Arc::clone(&self.host);
        lock(&self.tasks).spawn(boxed(async move {
            if let Some(ready) = ready {
                ready.await;
            }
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
        let ledger = Ledger::open(registrations, &container.borrow());
        let caller = Arc::new(Caller::new(Arc::clone(&self.host), container, ledger));
        Box::pin(async move {
            tokio::join!(
                listener::serve(&caller, listener),
                lookup::record_events(&caller),
                caller.ledger.sweep_forever(caller.container.clone())
            );
        })
    }
}

/// Ignores poisoning: a panic ends the process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
