//! The engine's public API. Each call's side effects, including its events, are decided here.

mod commit;
mod containers;
mod copies;
pub(crate) mod deployers;
mod distribution;
mod dry_run;
mod execs;
mod files;
mod images;
mod layer_jobs;
mod log_search;
mod log_space;
mod networks;
mod ownership;
mod project_names;
mod pull;
mod push;
mod volumes;
mod wait;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use berth_plan::HostFeatures;
use berth_registry::Registries;
use berth_relay::RelaySlots;
use berth_wire::cluster::{CrashLoop, MemoryKill};
use berth_wire::maps::CollectMap as _;
use berth_wire::message::Message;
use berth_wire::usage::{Series, Totals};
use tokio::sync::{RwLock, mpsc, watch};

use crate::host::actions::Actions;
use crate::host::logs::KeptLogs;
use crate::model::clock;
use crate::model::error::Failure;
use crate::service::events::Events;
use crate::service::handle::Handle;

pub use commit::ContainerCommitOptions;
pub use containers::{Containers, ProcessTable};
use copies::UnneededCopies;
pub use execs::{ClaimedExec, Execs};
pub use files::{Files, RootfsExport};
pub use images::{ImageImportOptions, Images};
use layer_jobs::LayerJobs;
pub use layer_jobs::LayerStage;
pub use networks::Networks;
pub use pull::{PullEvent, PullRequest};
pub use push::{PushEvent, PushRequest};
pub use volumes::Volumes;
pub use wait::{ContainerWaitCondition, ExitWaiter};

/// Sends a progress event. Fails, cancelling the operation, if the receiver is gone.
pub(crate) async fn send_progress<T>(events: &mpsc::Sender<T>, event: T) -> Result<(), Failure> {
    events.send(event).await.map_err(|_| Failure::Stopping)
}

/// A cloneable handle for all engine operations.
#[derive(Debug, Clone)]
pub struct EngineHandle {
    pub(crate) handle: Handle,
    pub(crate) actions: Actions,
    events: Arc<Events>,
    /// Keeps container creation (read lock) from racing with image or volume removal (write lock).
    removal_lock: Arc<RwLock<()>>,
    data_dir: Arc<Path>,
    id: Arc<str>,
    registries: Registries,
    deployers: Arc<deployers::Deployers>,
    /// Layer downloads in progress.
    layers: Arc<LayerJobs>,
    unneeded_copies: Arc<UnneededCopies>,
}

impl EngineHandle {
    pub(crate) fn new(
        handle: Handle,
        actions: Actions,
        events: Arc<Events>,
        (data_dir, id): (Arc<Path>, Arc<str>),
        registries: Registries,
    ) -> Self {
        Self {
            handle,
            actions,
            events,
            removal_lock: Arc::default(),
            data_dir,
            id,
            registries,
            deployers: Arc::default(),
            layers: Arc::default(),
            unneeded_copies: Arc::default(),
        }
    }

    /// The ID of a container that still runs without a record. What it uses is unknown.
    pub(crate) async fn running_orphan(&self) -> Option<String> {
        let actions = self.actions.clone();
        let find = move || actions.running_orphans().next().map(|orphan| orphan.id.clone());
        self.actions.run_blocking(find).await.unwrap_or_default()
    }

    /// The registry client.
    #[must_use]
    pub fn registries(&self) -> &Registries {
        &self.registries
    }

    /// The host's capabilities and resources.
    #[must_use]
    pub fn host_info(&self) -> &HostFeatures {
        self.handle.host_info()
    }

    /// The directory for images, containers and records.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The log driver of containers that name none.
    #[must_use]
    pub fn log_driver(&self) -> &str {
        self.actions.shared.logs.driver()
    }

    /// Says how to switch rotation on, if new containers keep all their output only because of an upgrade.
    #[must_use]
    pub fn log_warning(&self) -> Option<Message> {
        self.actions.shared.log_warning()
    }

    /// The engine's unique ID.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Past and live events.
    #[must_use]
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// The containers in which the kernel has killed a process for memory within the last hour, the latest last.
    #[must_use]
    pub fn memory_kills(&self) -> watch::Receiver<Vec<MemoryKill>> {
        self.actions.shared.memory_kills.subscribe()
    }

    /// The containers that their restart policy starts again and again; none once the engine has stopped.
    pub async fn crash_loops(&self) -> Vec<CrashLoop> {
        let containers = self.containers().list().await.unwrap_or_default();
        let now = clock::now();
        containers.iter().filter_map(|one| one.crash_loop(now)).collect()
    }

    /// What the containers have used since the last call, which was `millis` ago. The first call only begins to count.
    ///
    /// # Errors
    /// If the engine has stopped.
    pub async fn sample_usage(&self, millis: u64) -> Result<BTreeMap<Series, Totals>, Failure> {
        let (containers, actions) = (self.containers().list().await?, self.actions.clone());
        let sample = move || {
            let meter = &actions.shared.meter;
            meter.sample(&containers, millis, &|container| actions.load(container))
        };
        self.actions.run_blocking(sample).await
    }

    /// The logs of the tasks whose containers were removed.
    #[must_use]
    pub fn kept_logs(&self) -> &KeptLogs {
        &self.actions.shared.kept_logs
    }

    /// The limits on concurrent connections through the engine's userland proxies.
    #[must_use]
    pub fn proxy_connection_limits(&self) -> &RelaySlots {
        self.actions.shared.port_proxies.connection_limits()
    }

    /// The API for container operations.
    #[must_use]
    pub fn containers(&self) -> Containers<'_> {
        Containers(self)
    }

    /// The API for exec operations.
    #[must_use]
    pub fn execs(&self) -> Execs<'_> {
        Execs(self)
    }

    /// The API for image operations.
    #[must_use]
    pub fn images(&self) -> Images<'_> {
        Images(self)
    }

    /// The API for network operations.
    #[must_use]
    pub fn networks(&self) -> Networks<'_> {
        Networks(self)
    }

    /// The API for volume operations.
    #[must_use]
    pub fn volumes(&self) -> Volumes<'_> {
        Volumes(self)
    }

    /// Publishes an event about a service of the cluster.
    pub fn emit_service_event(&self, action: &str, id: &str, attributes: &[(&str, &str)]) {
        self.emit("service", action, id, attributes);
    }

    fn emit(&self, kind: &str, action: &str, id: &str, attributes: &[(&str, &str)]) {
        let attributes = attributes
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        self.events.publish(kind, action, id, attributes.collect_map());
    }

    /// Emits a `prune` event.
    fn emit_pruned(&self, kind: &str, reclaimed: u64) {
        self.emit(kind, "prune", "", &[("reclaimed", &reclaimed.to_string())]);
    }
}
