//! The announcer: registers the engine's running containers as keys in the store, and removes the keys when they stop.
//!
//! The primary key `PREFIX/NAME/PORT-PROTOCOL` holds one container's address; it is written with both the
//! container name and the service name as NAME. Further instances use secondary keys, `PORT-PROTOCOL.ID`, and
//! one is promoted when the primary's container stops. Other writers' keys are never overwritten: keys are
//! created only if absent, and changed or deleted by compare-and-swap. Written keys are saved to a file, so
//! that a restarted engine recognizes its own.
//!
//! ```text
//!   engine: list of containers ──► keys that are wanted ─┐
//!                                                        ├─► decide ──► writes ──► store
//!   store: events, listings ────► keys that are known ───┘                │
//!                       ▲                                                 │
//!                       └──────── responses, errors ◄─────────────────────┘
//! ```
//!
//! The announcer is level-triggered: it reconciles desired with actual state and never replays starts and
//! stops. Events missed during a store outage or an engine restart therefore do not matter.
//!
//! If the store supports transactions, each container's writes are atomic and all of the engine's keys share
//! one lease. Otherwise each key is written and renewed individually. Some layouts are also written to the v3
//! keyspace (`v3.rs`).

mod diff;
mod directories;
mod documents;
mod fencing;
mod host;
mod instances;
mod key_cache;
mod known_keys;
mod layouts;
mod metadata;
mod own_state;
mod port_settings;
mod private_attributes;
mod registered_keys;
mod renewal_schedule;
mod resync;
mod self_registration;
mod service_settings;
mod single_writes;
mod traefik;
mod transactions;
mod v3;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_futures::pace::Backoff;
use berth_sdk::{EtcdClient, SdkError};
use berth_wire::registration::{Registration, Registrations};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::follow::{RELIST_INTERVAL, ResumableWatch};
use crate::layout::RegistryLayout;
use crate::registrations::SharedServiceCache;
use diff::{DesiredKeys, plan_writes, released_primary_keys};
use documents::instance_documents;
pub use documents::{
    CHANGE_LOG_SUBDIR, ChangeLogEntry, INSTANCES_SUBDIR, InstanceDocument, PortDocument, STATE_HEALTHY, STATE_IGNORED,
};
pub use fencing::{Fencing, FencingConditions, RegisteredServices};
pub use host::{engine_url, hostname};
use instances::desired_instances;
pub use instances::{SHORT_ID_LEN, parse_endpoint_key, why_unreachable};
use key_cache::{ContainerKeys, DesiredKeyCache};
use known_keys::{KeyWrite, KnownKeys, directory_of};
pub use layouts::JSON_SUBDIR;
use layouts::{HostSettings, single_writer_keys};
pub use own_state::{StoredNodes, stored_nodes};
pub use port_settings::PortSettings;
pub(crate) use private_attributes::PRIVATE_ATTRIBUTES_DIRECTORY;
pub use private_attributes::PrivateAttributes;
use private_attributes::private_attributes_key;
pub use registered_keys::RegisteredKeys;
pub use renewal_schedule::LEASE_HEARTBEAT_INTERVAL;
use renewal_schedule::aligned_delay;
pub use self_registration::{engine_registers, exposed_name, own_documents, ports_under_all_names, self_document_key};
use self_registration::{layout_keys, self_registered_keys};
pub use service_settings::{belongs_to_service, key_segment_error};
use transactions::ChangeLogCache;
use v3::V3Writer;
use warnings::SettingsWarnings;

/// How often registration keys are refreshed within one TTL. Two refreshes may fail before a key expires.
const REFRESHES_PER_TTL: u32 = 3;

/// Initial retry delay; it doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum retry delay while the store is unreachable, further capped by the refresh interval.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Maximum timeout for a store request, so that a hung store member cannot block renewals until the service
/// keys expire.
pub const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum timeout for a store request. The timeout is normally the key refresh interval, so that a timed-out
/// refresh does not delay the next one.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long engine shutdown waits for the last update of its service keys. Keys left behind expire by TTL.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum consecutive attempts to sync the service keys. Each write conflict refreshes the key cache for the
/// next attempt; if all attempts conflict, syncing backs off.
const MAX_ATTEMPTS: usize = 8;

/// What to do with the containers' service keys when the engine shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeysAtShutdown {
    /// Delete the service keys at engine shutdown, because the containers stop too.
    Delete,
    /// Keep the service keys, because the containers keep running. Their TTLs are reset so that they last
    /// until the engine restarts.
    Keep,
}

/// Callback for the result of syncing a container list to the store.
pub trait SyncObserver: std::fmt::Debug + Send + Sync {
    /// Called when the service registrations in the store match `containers` exactly.
    fn on_synced(&self, containers: Registrations);

    /// Called when `containers` cannot be registered for now because the store is unreachable.
    fn on_sync_failed(&self, containers: Registrations);
}

/// Whether service keys are written to the store in transactions or one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// The store has not been probed for transaction support yet.
    Unknown,
    Transactions,
    SingleWrites,
}

/// Keeps registrations in the store under a key prefix, with a TTL.
#[derive(Debug)]
pub struct Announcer {
    store: EtcdClient,
    prefix: String,
    ttl: u64,
    /// This host's advertised address.
    advertised: Option<String>,
    /// The host name used in keys.
    hostname: String,
    /// The external URL of the engine's API; empty if it is not exposed.
    engine: String,
    /// ID of the network namespace that contains the engine's bridges; empty if this process runs no container engine.
    network: String,
    layouts: Vec<RegistryLayout>,
    /// The state file, which remembers this engine's keys and lease across restarts.
    state_file: RegisteredKeys,
    known_keys: KnownKeys,
    key_cache: DesiredKeyCache,
    write_mode: WriteMode,
    /// When the TTLs of this engine's service keys were last renewed; `None` forces a renewal now.
    last_renewal: Option<Instant>,
    /// A watch on the services directory, to see other writers' changes.
    services_watch: Option<ResumableWatch>,
    change_log_cache: ChangeLogCache,
    /// State of the periodic resync, which re-lists store directories in batches: the last directory listed,
    /// and whether the next batch is due.
    resync_cursor: String,
    is_resync_due: bool,
    /// The directories of which the resync reads only one key at a time, and how often it has done so.
    large_directories: BTreeMap<String, usize>,
    /// Whether the state file needs saving, because the store has acknowledged writes that the file still
    /// lists as unconfirmed.
    is_unsaved: bool,
    /// Store directories that lost a key and should be deleted if they are now empty.
    emptied_directories: BTreeSet<String>,
    /// Keys that the store rejected, so that each is logged only once.
    refused: BTreeSet<String>,
    warnings: SettingsWarnings,
    /// Notified after each sync of the service keys to the store, so that stopping a container can wait for
    /// its deregistration.
    sync_observer: Option<Box<dyn SyncObserver>>,
    /// Prevents registering containers that have moved to another host; `None` outside a cluster.
    fencing: Option<Fencing>,
    /// The fences from just before the current round read its containers.
    round_fences: Arc<FencingConditions>,
    /// This host's lookups, and what tells them that the store is behind.
    cache: Option<SharedServiceCache>,
    stored: watch::Sender<own_state::Stored>,
}

/// A container's keys. Documents need a store with `leases`.
fn container_keys(
    container: &Registration,
    layouts: &[RegistryLayout],
    host_settings: HostSettings<'_>,
    leases: bool,
) -> ContainerKeys {
    let self_registered = self_registered_keys(container, host_settings);
    let mut single_writer = layout_keys(container, |view| single_writer_keys(view, layouts, host_settings));
    let private_attributes = private_attributes_key(container).filter(|_| host_settings.is_in_cluster);
    let container = std::slice::from_ref(container);

    let mut instances = if layouts.contains(&RegistryLayout::Plain) {
        desired_instances(container, host_settings.prefix, host_settings.advertised)
    } else {
        Vec::new()
    };
    instances.extend(self_registered.instances);

    if leases {
        single_writer.extend(instance_documents(container, host_settings));
        single_writer.extend(self_registered.own);
        single_writer.extend(private_attributes);
    }
    ContainerKeys {
        instances,
        own: single_writer,
    }
}

/// The store did not respond, or returned a server error.
#[derive(Debug)]
struct StoreUnavailable(SdkError);

/// The backoff between sync rounds while the store is unreachable. An outage is logged once, and so is its end.
struct Retries {
    backoff: Backoff,
    is_unreachable: bool,
}

impl Retries {
    fn new() -> Self {
        Self {
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            is_unreachable: false,
        }
    }

    fn record_success(&mut self) {
        if self.is_unreachable {
            tracing::info!("the store is back, all keys are up to date");
        }
        *self = Self::new();
    }

    /// Returns the delay before the next round.
    fn record_failure(&mut self, error: &SdkError, refresh_interval: Duration) -> Duration {
        if !self.is_unreachable {
            self.is_unreachable = true;
            tracing::warn!(
                error = error.chain(),
                "the store is unreachable, retrying until it is back"
            );
        }

        self.backoff.set_max_delay(MAX_BACKOFF.min(refresh_interval));
        self.backoff.next_delay()
    }
}

/// Runs a sync round. Once `stop` fires it gets only [`SHUTDOWN_TIMEOUT`], because without a majority each of
/// its requests waits for a timeout of its own.
async fn finish_or_stop<R: Future, S: Future>(round: R, stop: S) -> ControlFlow<S::Output, R::Output> {
    let mut round = std::pin::pin!(round);
    tokio::select! {
        biased;
        result = &mut round => ControlFlow::Continue(result),
        action = stop => {
            drop(timeout(SHUTDOWN_TIMEOUT, round).await);
            ControlFlow::Break(action)
        }
    }
}

/// Normalizes `--prefix` to the services directory, without a trailing slash.
pub fn services_directory(prefix: &str) -> String {
    // Collapse repeated slashes, as the store does.
    let names = prefix.split('/').filter(|name| !name.is_empty());
    names.map(|name| format!("/{name}")).collect()
}

impl Announcer {
    /// Creates an announcer that writes keys under `prefix` with a TTL of `ttl` seconds.
    pub fn new(
        store: EtcdClient,
        prefix: &str,
        ttl: u64,
        advertised: Option<String>,
        mut registered: RegisteredKeys,
    ) -> Self {
        let known_keys = KnownKeys {
            ours: registered.take_loaded_keys(),
            ..KnownKeys::default()
        };
        let refresh_interval = Duration::from_secs(ttl) / REFRESHES_PER_TTL;
        let request_timeout = refresh_interval.clamp(MIN_REQUEST_TIMEOUT, MAX_REQUEST_TIMEOUT);

        Self {
            store: store.with_limit(request_timeout),
            prefix: services_directory(prefix),
            ttl,
            advertised,
            hostname: hostname(),
            engine: String::new(),
            network: String::new(),
            layouts: vec![RegistryLayout::Plain],
            state_file: registered,
            known_keys,
            key_cache: DesiredKeyCache::default(),
            write_mode: WriteMode::Unknown,
            last_renewal: None,
            services_watch: None,
            change_log_cache: ChangeLogCache::new(),
            resync_cursor: String::new(),
            is_resync_due: false,
            large_directories: BTreeMap::new(),
            is_unsaved: false,
            emptied_directories: BTreeSet::new(),
            refused: BTreeSet::new(),
            warnings: SettingsWarnings::default(),
            sync_observer: None,
            fencing: None,
            round_fences: Arc::default(),
            cache: None,
            stored: watch::Sender::default(),
        }
    }

    /// Sets the ID of the network namespace that holds the engine's bridges, and the external URL of the
    /// engine's API. Both are published in service instance metadata.
    pub fn with_engine(mut self, network: &str, url: String) -> Self {
        network.clone_into(&mut self.network);
        self.engine = url;
        self
    }

    /// Sets the key layouts to write.
    pub fn with_layouts(mut self, layouts: Vec<RegistryLayout>) -> Self {
        self.layouts = layouts;
        self
    }

    /// Sets the observer that is notified after each sync of the service keys to the store.
    pub fn with_observer(mut self, confirmation: impl SyncObserver + 'static) -> Self {
        self.sync_observer = Some(Box::new(confirmation));
        self
    }

    /// Enables fencing, which stops this cluster host from registering containers that have moved to another
    /// host. The store client must authenticate with the cluster's host key.
    pub fn with_fencing(mut self, fencing: Option<Fencing>) -> Self {
        self.fencing = fencing;
        self
    }

    /// Lets this host's lookups follow its containers while the store does not.
    pub fn with_cache(mut self, cache: Option<SharedServiceCache>) -> Self {
        self.cache = cache;
        self
    }

    /// Returns the task, which ends when it is dropped.
    fn follow_own_state(&self, running: watch::Receiver<Registrations>) -> JoinSet<Option<()>> {
        let mut task = JoinSet::new();
        let Some(cache) = self.cache.clone() else { return task };
        self.stored.send_modify(|stored| stored.ids = self.registered_ids());

        let layouts = self.layouts.clone();
        let advertised = self.advertised.clone();
        let prefix = self.prefix.clone();
        let hostname = self.hostname.clone();
        let network = self.network.clone();
        let is_in_cluster = self.fencing.is_some();
        let build_keys = move |container: &Registration| {
            let host_settings = HostSettings {
                prefix: &prefix,
                advertised: advertised.as_deref(),
                hostname: &hostname,
                engine: "",
                network: &network,
                is_in_cluster,
            };
            let leases = true;
            container_keys(container, &layouts, host_settings, leases)
        };

        let following = own_state::follow(cache, running, self.stored.subscribe(), build_keys);
        task.spawn(berth_futures::boxed(following));
        task
    }

    /// The containers that may have keys in the store.
    fn registered_ids(&self) -> BTreeSet<String> {
        self.known_keys.ours.values().map(|key| key.container.clone()).collect()
    }

    /// Keeps the service keys in the store in sync with the `running` containers until `stop` fires. Its
    /// value says whether to delete or keep the keys; dropping its sender deletes them.
    pub async fn run(
        mut self,
        mut running: watch::Receiver<Registrations>,
        mut stop: oneshot::Receiver<KeysAtShutdown>,
    ) {
        let mut retries = Retries::new();
        let mut fencing = self.fencing.clone();
        let v3_writer = V3Writer::start(&self);
        // Until this is dropped, a task serves this host's lookups from the engine's state while the store is behind.
        let _own_state_task = self.follow_own_state(running.clone());

        let shutdown_action = loop {
            self.round_fences = fencing.as_ref().map(Fencing::current).unwrap_or_default();
            let containers = Arc::clone(&running.borrow_and_update());
            self.warnings.check_new_containers(&containers, &self.layouts);
            // Fencing leaves out the containers that have moved to another host.
            let admitted = fencing::admitted(fencing.as_mut(), &containers);

            let round = match finish_or_stop(self.reconcile(&admitted), &mut stop).await {
                ControlFlow::Continue(round) => round,
                ControlFlow::Break(action) => break action,
            };
            self.report_sync_result(containers, round.is_ok());

            let delay = match round {
                Ok(is_in_sync) => {
                    v3_writer.update(&self, admitted);
                    retries.record_success();
                    if is_in_sync {
                        self.time_until_renewal()
                    } else {
                        INITIAL_BACKOFF
                    }
                }
                Err(StoreUnavailable(error)) => retries.record_failure(&error, self.refresh_interval()),
            };

            tokio::select! {
                shutdown_action = &mut stop => break shutdown_action,
                changed = running.changed() => {
                    if changed.is_err() {
                        // The engine has exited and closed the channel. Wait for the shutdown signal, which
                        // says whether to keep the keys.
                        break (&mut stop).await;
                    }
                }
                () = self.wait_for_external_change() => {}
                () = fencing::wait_for_fence_change(fencing.as_mut()) => {}
                () = sleep(delay) => {}
            }
        };

        let to_keep = match shutdown_action {
            Ok(KeysAtShutdown::Keep) => {
                // This forces a last renewal, so that the kept keys have their full TTL.
                self.last_renewal = None;
                fencing::admitted(fencing.as_mut(), &running.borrow())
            }
            Ok(KeysAtShutdown::Delete) | Err(_) => Arc::default(),
        };
        self.sync_at_shutdown(to_keep, v3_writer).await;
    }

    /// At shutdown, removes this engine's v2 and v3 service keys, except those of the containers in `to_keep`.
    async fn sync_at_shutdown(&mut self, to_keep: Registrations, v3: V3Writer) {
        v3.update(self, Arc::clone(&to_keep));
        let (result, _) = tokio::join!(
            timeout(SHUTDOWN_TIMEOUT, self.final_reconcile(&to_keep)),
            timeout(SHUTDOWN_TIMEOUT, v3.shutdown())
        );
        if !matches!(result, Ok(Ok(()))) {
            tracing::warn!("the store does not respond, the keys are left to expire");
        }
    }

    /// Passes the result of a sync round on to the fencing, this host's lookups and the observer.
    fn report_sync_result(&self, containers: Registrations, is_synced: bool) {
        if let Some(fencing) = &self.fencing {
            let registered = self.registered_services();
            fencing
                .registered
                .send_if_modified(|known| known.replace(registered) != *known);

            if is_synced {
                let self_registered = containers.iter().filter(|container| container.has_registered_itself());
                let ids = self_registered
                    .map(|container| container.container_id.chars().take(SHORT_ID_LEN).collect::<String>())
                    .collect();
                fencing
                    .self_registered
                    .send_if_modified(|known| std::mem::replace(known, ids) != *known);
            }
        }

        if is_synced {
            self.stored
                .send_modify(|stored| stored.containers = Some(Arc::clone(&containers)));
        }

        match &self.sync_observer {
            Some(confirmation) if is_synced => confirmation.on_synced(containers),
            Some(confirmation) => confirmation.on_sync_failed(containers),
            None => {}
        }
    }

    /// Each container that may have keys in the store, with the services under which it has an instance document.
    fn registered_services(&self) -> RegisteredServices {
        let documents = format!("{}/{INSTANCES_SUBDIR}/", self.prefix);
        let mut registered = RegisteredServices::new();
        for (key, written) in &self.known_keys.ours {
            let service = directory_of(key).strip_prefix(&documents).map(str::to_owned);
            registered.entry(written.container.clone()).or_default().extend(service);
        }
        registered
    }

    /// Syncs the service keys one last time at shutdown, revokes the lease if no keys remain, and removes
    /// empty directories.
    async fn final_reconcile(&mut self, containers: &[Arc<Registration>]) -> Result<(), StoreUnavailable> {
        self.reconcile(containers).await?;
        self.save_confirmed_writes();
        if self.known_keys.ours.is_empty() && self.write_mode == WriteMode::Transactions {
            self.revoke_lease(self.state_file.lease.value.clone()).await?;
        }
        self.remove_empty_directories().await;
        Ok(())
    }

    fn refresh_interval(&self) -> Duration {
        Duration::from_secs(self.ttl) / REFRESHES_PER_TTL
    }

    fn time_until_renewal(&self) -> Duration {
        let Some(renewed) = self.last_renewal else {
            return Duration::ZERO;
        };
        let interval = self.refresh_interval();
        aligned_delay(interval.saturating_sub(renewed.elapsed()), interval)
    }

    /// Computes the desired keys, reusing cached ones for unchanged containers.
    fn desired_keys(&mut self, running: &[Arc<Registration>]) -> DesiredKeys {
        let host_settings = HostSettings {
            prefix: &self.prefix,
            advertised: self.advertised.as_deref(),
            hostname: &self.hostname,
            engine: &self.engine,
            network: &self.network,
            is_in_cluster: self.fencing.is_some(),
        };
        let leases = self.known_keys.leases;
        let build_keys = |container: &Registration| container_keys(container, &self.layouts, host_settings, leases);
        self.key_cache.update(running, leases, build_keys);
        self.key_cache.keys_to_sync()
    }

    /// Deletes stale service keys, writes missing ones, and renews their TTLs when due. Returns false if
    /// every attempt lost a race with another writer.
    async fn reconcile(&mut self, containers: &[Arc<Registration>]) -> Result<bool, StoreUnavailable> {
        if containers.is_empty() && self.known_keys.ours.is_empty() && self.write_mode == WriteMode::Unknown {
            // An engine without containers does not need to contact the store.
            self.last_renewal = Some(Instant::now());
            return Ok(true);
        }

        for _ in 0..MAX_ATTEMPTS {
            if self.write_mode == WriteMode::Unknown {
                self.detect_write_mode().await?;
            }

            let desired = self.desired_keys(containers);
            let is_in_sync = self
                .apply_diff(&desired)
                .await
                .inspect_err(|_| self.key_cache.mark_all_dirty())?;

            if self.time_until_renewal().is_zero() {
                self.renew().await?;
            } else if is_in_sync {
                if desired.scope.is_none() {
                    self.known_keys.prune(&desired.keys());
                }
                self.key_cache.mark_clean();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares the desired keys with the cached store contents and writes the differences, in one pass.
    /// Returns true if there was nothing to write.
    async fn apply_diff(&mut self, desired: &DesiredKeys) -> Result<bool, StoreUnavailable> {
        // Re-read keys with unacknowledged writes only during a full sync. That suffices, because such writes
        // result from failures, and every failure triggers a full sync.
        let mut to_relist = match desired.scope {
            None => self.known_keys.unconfirmed_directories(),
            Some(_) => BTreeSet::new(),
        };
        // Before giving up a service's primary key, list its directory to find another instance that can take it over.
        to_relist.extend(
            released_primary_keys(desired, &self.known_keys)
                .into_iter()
                .map(|key| directory_of(key).to_owned()),
        );
        for directory in to_relist {
            self.resync_directory(&directory).await?;
        }

        let batches = plan_writes(desired, &self.known_keys);
        if batches.is_empty() {
            return Ok(true);
        }
        match self.write_mode {
            WriteMode::Unknown => {}
            WriteMode::Transactions => self.write_in_transactions(batches).await?,
            WriteMode::SingleWrites => self.write_without_transactions(batches).await?,
        }
        Ok(false)
    }

    /// Checks whether the store supports transactions, then lists the existing service keys and starts watching them.
    async fn detect_write_mode(&mut self) -> Result<(), StoreUnavailable> {
        self.known_keys.refused.clear();
        self.known_keys.leases = self.acquire_lease().await?;
        self.change_log_cache.clear();

        let index = self.resync_directory(&self.prefix.clone()).await?;
        // Watch from just after the listing's store index. An index of 0 means that reading the directory was
        // denied, so no start index is known.
        let next = (index > 0).then_some(index + 1);
        self.services_watch =
            Some(ResumableWatch::new(&self.store, &self.prefix, true, next).streaming(RELIST_INTERVAL));

        if self.known_keys.leases {
            self.write_mode = WriteMode::Transactions;
            self.last_renewal = Some(Instant::now());
        } else {
            self.write_mode = WriteMode::SingleWrites;
            self.last_renewal = None;
        }
        Ok(())
    }

    /// Resets the TTL of all service keys that this engine has written.
    async fn renew(&mut self) -> Result<(), StoreUnavailable> {
        self.key_cache.mark_all_dirty();
        self.known_keys.refused.clear();
        match self.write_mode {
            WriteMode::Unknown => {}
            WriteMode::Transactions => {
                if !self.renew_lease().await? {
                    self.write_mode = WriteMode::Unknown;
                }
                self.is_resync_due = true;
            }
            WriteMode::SingleWrites => {
                if self.supports_transactions().await {
                    self.write_mode = WriteMode::Unknown;
                    return Ok(());
                }
                self.renew_keys_individually().await?;
            }
        }
        self.last_renewal = Some(Instant::now());
        Ok(())
    }

    fn save_confirmed_writes(&mut self) {
        if std::mem::take(&mut self.is_unsaved) || self.state_file.has_failed {
            self.state_file.save(&self.known_keys);
        }
    }

    /// Logs a successful write of a service key. After a delete, marks its directory for removal if empty.
    fn record_write(&mut self, write: &KeyWrite) {
        let KeyWrite { key, to, container, .. } = write;
        // Do not log TTL renewals or writes to hidden (`_`) metadata keys, which would only repeat the
        // registration's log line.
        let should_log = write.from != write.to && !key.contains("/_");
        match (to, container) {
            (Some(_), _) if !should_log => {}
            (Some(value), Some(_)) => tracing::info!(key, value, ttl = self.ttl, "registered"),
            (Some(value), None) => tracing::info!(key, value, "handed over to the next instance"),
            (None, _) => {
                if should_log {
                    tracing::info!(key, "no longer registered");
                }
                self.emptied_directories.insert(directory_of(key).to_owned());
            }
        }
        self.refused.remove(key);
        self.is_unsaved = true;
    }

    /// Logs and skips a key that the store rejected. Any other error is an outage with an unknown write
    /// outcome, which the next reconciliation resolves.
    fn handle_write_error(&mut self, key: &str, error: SdkError) -> Result<(), StoreUnavailable> {
        self.key_cache.mark_all_dirty();
        if !error.is_store_refusal() {
            return Err(StoreUnavailable(error));
        }
        self.known_keys.refused.insert(key.to_owned());
        if self.refused.insert(key.to_owned()) {
            tracing::warn!(key, %error, "the store rejected the key");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
