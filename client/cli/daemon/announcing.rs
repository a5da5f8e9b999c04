//! The announcer of an engine: started with it, and anew when the host is reached elsewhere.

use std::path::PathBuf;
use std::sync::Arc;

use berth_cluster::Advertised;
use berth_docker_api::Daemon;
use berth_engine::Engine;
use berth_sdk::EtcdClient;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

use crate::args::EngineFlags;
use crate::daemon::neighbours::Confirmed;
use berth_discovery::announce::{Announcer, KeysAtShutdown, RegisteredKeys, engine_url};
use berth_discovery::follow::KEPT_CONNECTION;
use berth_discovery::reach::own_network;
use berth_wire::registration::Registrations;

/// The list of registered keys, in the engine's data directory.
const REGISTERED_KEYS: &str = "registered.json";

/// An announcer that runs.
type Running = (oneshot::Sender<KeysAtShutdown>, JoinHandle<()>);

/// Starts announcers, one at a time.
#[derive(Debug)]
pub(crate) struct Announcing {
    store: EtcdClient,
    flags: EngineFlags,
    file: PathBuf,
    tcp: Vec<std::net::SocketAddr>,
    registrations: tokio::sync::watch::Receiver<Registrations>,
    confirmations: berth_engine::Confirmations,
    running: Mutex<Option<Running>>,
}

impl Announcing {
    /// Announces the containers of this engine in a store. `cluster` is none for a host that belongs to none.
    pub(crate) async fn start(
        daemon: &Daemon,
        data_dir: &std::path::Path,
        flags: &EngineFlags,
        store: EtcdClient,
        cluster: Option<Advertised>,
    ) -> anyhow::Result<Arc<Self>> {
        let engine: &Engine = daemon.engine();
        let announcing = Arc::new(Self {
            store,
            flags: flags.clone(),
            file: data_dir.join(REGISTERED_KEYS),
            tcp: daemon.tcp_addrs().to_vec(),
            registrations: engine.registrations(),
            confirmations: engine.confirmations(),
            running: Mutex::default(),
        });
        announcing.advertise(cluster).await?;
        Ok(announcing)
    }

    /// Registers containers as this cluster wants it from now on. A flag that names an address counts before the cluster's.
    pub(crate) async fn advertise(&self, cluster: Option<Advertised>) -> anyhow::Result<()> {
        let mut running = self.running.lock().await;
        if let Some((stop, announcer)) = running.take() {
            // One that has ended already needs no stop.
            let _ = stop.send(KeysAtShutdown::LeaveKeys);
            drop(announcer.await);
        }
        let registered = RegisteredKeys::open(&self.file)?;
        let flags = &self.flags;
        let advertised = flags.advertise_host.clone().filter(|host| !host.is_empty());
        let (store, address, fencing) = match cluster {
            Some(cluster) => (cluster.store, Some(cluster.address), Some(cluster.fencing)),
            None => (self.store.clone(), None, None),
        };
        let advertised = advertised.or(address);
        let engine = engine_url(&self.tcp, advertised.as_deref());
        let store = store.keeping_connections_for(KEPT_CONNECTION);
        let announcer = Announcer::new(store, &flags.prefix, flags.ttl, advertised, registered)
            .fenced(fencing)
            .with_layouts(flags.registry_layout.clone())
            .with_engine(own_network(), engine.unwrap_or_default())
            .confirming(Confirmed(self.confirmations.begin()));
        let (stop, stopped) = oneshot::channel();
        let registrations = self.registrations.clone();
        *running = Some((stop, tokio::spawn(announcer.run(registrations, stopped))));
        Ok(())
    }

    /// Ends the announcer that runs.
    pub(crate) async fn end(&self, parting: KeysAtShutdown) {
        if let Some((stop, announcer)) = self.running.lock().await.take() {
            // One that has ended already needs no stop.
            let _ = stop.send(parting);
            drop(announcer.await);
        }
    }
}
