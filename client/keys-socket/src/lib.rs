//! The server behind each container's keys socket. It serves lookups, watches and registrations below the services
//! prefix itself, and passes everything else to the store, which enforces the container's scope.
//!
//! ```text
//!   listener ─┬► routes ─┬► lookup ► view ► service cache
//!             │          ├► register ► ledger ► store, as the host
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
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use berth_access::{CallingContainer, KeysSocketServer, StoreConnector};
use berth_discovery::follow::IDLE_CONNECTION_TIMEOUT;
use berth_discovery::services::SharedServiceCache;
use berth_sdk::EtcdClient;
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
    /// `connector` the store is external, and containers get only lookups and registration. `state_dir` records
    /// the self-registrations.
    #[must_use]
    pub fn new(
        store: EtcdClient,
        connector: Option<Arc<dyn StoreConnector>>,
        services: SharedServiceCache,
        state_dir: PathBuf,
    ) -> Self {
        let store = store.keeping_connections_for(IDLE_CONNECTION_TIMEOUT);
        let host = Host {
            ledger: Ledger::open(state_dir, store.clone()),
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

    /// Starts to respond. Call it once the engine has reopened the sockets of its running containers.
    pub fn start(&self, routes: impl ContainerRoutes + 'static) {
        self.host.routes.get_or_init(|| Box::new(routes));
        let host = Arc::clone(&self.host);
        lock(&self.tasks).spawn(async move {
            tokio::join!(
                host.setting.follow(&host.store, host.connector.is_none()),
                host.ledger.sweep_forever()
            );
        });
    }

    /// Call it before the engine shuts down, which closes the sockets even of containers that keep running.
    pub async fn stop(&self, stops_containers: bool) {
        let mut tasks = std::mem::take(&mut *lock(&self.tasks));
        tasks.shutdown().await;
        self.host.ledger.close(stops_containers).await;
    }
}

impl KeysSocketServer for KeysServer {
    fn serve(
        &self,
        container: watch::Receiver<Arc<CallingContainer>>,
        listener: TcpListener,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let run = self.host.ledger.begin_run(container.clone());
        let caller = Arc::new(Caller::new(Arc::clone(&self.host), container, run.registrant()));
        Box::pin(async move {
            let _run = run;
            tokio::join!(listener::serve(&caller, listener), lookup::record_events(&caller));
        })
    }
}

/// Ignores poisoning: a panic ends the process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
