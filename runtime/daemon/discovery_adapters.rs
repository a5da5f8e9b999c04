//! Adapters between the in-process engine and service discovery (the registration task and the service cache).

use std::sync::Arc;

use berth_engine::{Engine, RegistrationAcker};
use berth_keys_socket::KeysServer;
use berth_services::announce::SyncObserver;
use berth_services::registrations::LocalContainers;
use berth_wire::registration::Registrations;
use tokio::sync::watch;

/// Notifies the engine and the keys sockets whether the containers were successfully registered in the store.
#[derive(Debug)]
pub(crate) struct RegistrationResultReporter(pub(crate) RegistrationAcker, pub(crate) Option<Arc<KeysServer>>);

impl SyncObserver for RegistrationResultReporter {
    fn on_synced(&self, containers: Registrations) {
        if let Some(keys) = &self.1 {
            keys.on_announced(Arc::clone(&containers));
        }
        self.0.report_applied(containers);
    }

    fn on_sync_failed(&self, containers: Registrations) {
        self.0.report_store_unavailable(containers);
    }
}

/// Exposes the engine's local containers to service discovery.
pub(crate) fn local_containers(engine: &Engine, is_store_external: bool) -> LocalContainers {
    let residents = engine.container_addresses();
    let (changed, changes) = watch::channel(());
    let mut updates = residents.clone();
    berth_futures::spawn(async move {
        while updates.changed().await {
            changed.send_replace(());
        }
    });
    LocalContainers {
        engine: Arc::new(residents),
        is_store_external,
        changes,
        registrations: engine.registrations(),
    }
}
