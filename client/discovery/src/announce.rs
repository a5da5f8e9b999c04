//! The bundling: running containers of the engine become keys of the store, and stay there only while they run.
//!
//! `PREFIX/NAME/PORT-PROTOCOL` has the address of one container; NAME is its own name, and again that of its service. Further
//! ones of that name stand beside it as `PORT-PROTOCOL.ID`; when the first goes, one of them takes its place. No key is written
//! over that somebody else holds: it is made when there is none, and changed and removed only with the value that was written
//! here. What was written is kept in a file, so that the next engine on the same data knows its own keys.
//!
//! ```text
//!   engine: list of containers ──► keys that are wanted ─┐
//!                                                        ├─► decide ──► writes ──► store
//!   store: events, listings ────► keys that are known ───┘                │
//!                       ▲                                                 │
//!                       └──────── answers, refusals ◄─────────────────────┘
//! ```
//!
//! The list is a level and not an edge: the announcer compares what should be there with what is, and never replays starts and stops.
//! So it does not matter which news was lost while the store was away or the engine restarted.
//!
//! Where the store knows transactions, all writes about a container are one, and all keys of the engine share one lease. With other
//! stores each key is written and renewed by itself. Some layouts also go into the keyspace of v3 (`v3.rs`).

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
mod registered_keys;
mod renewal_schedule;
mod resync;
mod service_settings;
mod single_writes;
mod traefik;
mod transactions;
mod v3;
mod warnings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_sdk::{EtcdClient, SdkError};
use berth_wire::registration::{Registration, Registrations};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::follow::{RELIST_INTERVAL, ResumableWatch};
use crate::layout::RegistryLayout;
use diff::{DesiredKeys, plan_writes, released_primary_keys};
use documents::instance_documents;
pub use documents::{CHANGES, Change, HEALTHY, INSTANCES, InstanceDocument, PortDocument};
pub use fencing::{Fences, Fencing};
pub use host::{engine_url, hostname};
use instances::desired_instances;
pub use instances::{SHORT_ID, parse_endpoint_key, why_unreachable};
use key_cache::{ContainerKeys, DesiredKeyCache};
use known_keys::{KnownKeys, Write, directory_of};
use layouts::{HostSettings, own_keys};
pub use registered_keys::RegisteredKeys;
pub use renewal_schedule::LEASE_HEARTBEAT_INTERVAL;
use renewal_schedule::aligned_delay;
pub use service_settings::{belongs_to_service, key_segment_error};
use transactions::ChangeLogCache;
use v3::V3Writer;
use warnings::SettingsWarnings;

/// Refreshes in one life of a key: two may fail before it goes.
const REFRESHES_PER_TTL: u32 = 3;

/// First pause after a failure; it doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Longest pause while the store is away, also bounded by the time between two refreshes.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Longest wait for one answer: a member that hangs must not cost the lives of all keys.
pub const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The least of it. In between it is the time between two refreshes: after one without an answer the next comes in time.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest time that the last look at the keys may hold up the end of the engine; what is left goes by its TTL.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Decisions of one round. Each that meets something unknown learns it; where others are always faster, a pause comes first.
const MAX_ATTEMPTS: usize = 8;

/// What becomes of the keys when the engine ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeysAtShutdown {
    /// The containers end too.
    Delete,
    /// They run on: each key has its whole time once more, in which the next engine comes.
    Keep,
}

/// Hears what has become of the lists of containers that the announcer was given.
pub trait SyncObserver: std::fmt::Debug + Send + Sync {
    /// The store has what this list has, and no more.
    fn on_synced(&self, containers: Registrations);

    /// The store is away: nothing more can be done about this list now.
    fn on_sync_failed(&self, containers: Registrations);
}

/// How the store is written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// It has to be asked.
    Unknown,
    Transactions,
    SingleWrites,
}

/// What is registered: where, and for how long without a refresh.
#[derive(Debug)]
pub struct Announcer {
    store: EtcdClient,
    prefix: String,
    ttl: u64,
    /// Where others reach this host.
    advertised: Option<String>,
    /// The name of this host, as keys have it.
    hostname: String,
    /// Where the engine's own API answers others; empty if it does not.
    engine: String,
    /// The name of the network with the engine's bridges; empty without an engine.
    network: String,
    layouts: Vec<RegistryLayout>,
    registered: RegisteredKeys,
    known: KnownKeys,
    key_cache: DesiredKeyCache,
    write_mode: WriteMode,
    /// When all keys got their whole time last; none if they are to have it now.
    renewed: Option<Instant>,
    /// What others do to the keys below the directory of services.
    events: Option<ResumableWatch>,
    lists: ChangeLogCache,
    /// The last directory that was looked at in turn, and whether it is time for the next ones.
    resync_cursor: String,
    is_resync_due: bool,
    /// The file has writes as doubtful that were answered since.
    is_unsaved: bool,
    /// Directories that may be empty by now.
    emptied: BTreeSet<String>,
    /// Keys that the store has refused, so that each is told once.
    refused: BTreeSet<String>,
    warnings: SettingsWarnings,
    /// Whoever stops a container waits for this.
    confirmation: Option<Box<dyn SyncObserver>>,
    /// None without a cluster.
    fencing: Option<Fencing>,
}

/// The store did not answer, or not as a store that works.
#[derive(Debug)]
struct StoreUnavailable(SdkError);

/// The directory of all services as `--prefix` gives it, without a slash at the end.
pub fn services_directory(prefix: &str) -> String {
    // As the store writes its keys: with one slash where somebody has typed two.
    let names = prefix.split('/').filter(|name| !name.is_empty());
    names.map(|name| format!("/{name}")).collect()
}

impl Announcer {
    /// An announcer below `prefix` whose keys live for `ttl` seconds without it.
    pub fn new(
        store: EtcdClient,
        prefix: &str,
        ttl: u64,
        advertised: Option<String>,
        mut registered: RegisteredKeys,
    ) -> Self {
        let known = KnownKeys {
            ours: registered.take(),
            ..KnownKeys::default()
        };
        let limit = Duration::from_secs(ttl) / REFRESHES_PER_TTL;
        Self {
            store: store.with_limit(limit.clamp(MIN_REQUEST_TIMEOUT, MAX_REQUEST_TIMEOUT)),
            prefix: services_directory(prefix),
            ttl,
            advertised,
            hostname: hostname(),
            engine: String::new(),
            network: String::new(),
            layouts: vec![RegistryLayout::Plain],
            registered,
            known,
            key_cache: DesiredKeyCache::default(),
            write_mode: WriteMode::Unknown,
            renewed: None,
            events: None,
            lists: ChangeLogCache::new(),
            resync_cursor: String::new(),
            is_resync_due: false,
            is_unsaved: false,
            emptied: BTreeSet::new(),
            refused: BTreeSet::new(),
            warnings: SettingsWarnings::default(),
            confirmation: None,
            fencing: None,
        }
    }

    /// The same for containers of an engine, whose bridges are in this network. Where its own API answers others is told, too.
    pub fn with_engine(mut self, network: &str, url: String) -> Self {
        network.clone_into(&mut self.network);
        self.engine = url;
        self
    }

    /// The same with keys in these layouts, and in no others.
    pub fn with_layouts(mut self, layouts: Vec<RegistryLayout>) -> Self {
        self.layouts = layouts;
        self
    }

    /// The same, and it says what it has carried out.
    pub fn with_observer(mut self, confirmation: impl SyncObserver + 'static) -> Self {
        self.confirmation = Some(Box::new(confirmation));
        self
    }

    /// The same for a host of a cluster. The client of the store has to have the hosts' key.
    pub fn with_fencing(mut self, fencing: Option<Fencing>) -> Self {
        self.fencing = fencing;
        self
    }

    /// Keeps the keys as the engine says until `stop`, and then does with them what that says; without a word it takes them.
    pub async fn run(
        mut self,
        mut running: watch::Receiver<Registrations>,
        mut stop: oneshot::Receiver<KeysAtShutdown>,
    ) {
        let mut backoff = INITIAL_BACKOFF;
        let mut is_unreachable = false;
        let mut fencing = self.fencing.clone();
        let admitted = |fencing: &mut Option<Fencing>, all: &Registrations| {
            fencing
                .as_mut()
                .map_or_else(|| Arc::clone(all), |fencing| fencing.admitted(all))
        };
        let v3 = V3Writer::start(&self);
        let shutdown_action = loop {
            let containers = Arc::clone(&running.borrow_and_update());
            self.warnings.check_new_containers(&containers, &self.layouts);
            let own = admitted(&mut fencing, &containers);
            let round = self.reconcile(&own).await;
            self.confirm(containers, round.is_ok());
            if round.is_ok() {
                v3.update(&self, own);
            }
            let delay = match round {
                Ok(settled) => {
                    if std::mem::take(&mut is_unreachable) {
                        tracing::info!("the store is back, all keys are up to date");
                    }
                    backoff = INITIAL_BACKOFF;
                    if settled {
                        self.until_renewal()
                    } else {
                        INITIAL_BACKOFF
                    }
                }
                Err(StoreUnavailable(error)) => {
                    if !std::mem::replace(&mut is_unreachable, true) {
                        tracing::warn!(
                            error = error.chain(),
                            "the store is away, trying again until it is back"
                        );
                    }
                    let delay = backoff;
                    backoff = (backoff * 2).min(MAX_BACKOFF).min(self.refresh_interval());
                    delay
                }
            };
            tokio::select! {
                shutdown_action = &mut stop => break shutdown_action,
                changed = running.changed() => {
                    if changed.is_err() {
                        // The engine is gone; its end will be followed by the stop.
                        break (&mut stop).await;
                    }
                }
                () = self.wait_for_external_change() => {}
                () = fencing::changed(fencing.as_mut()) => {}
                () = sleep(delay) => {}
            }
        };
        let last = match shutdown_action {
            Ok(KeysAtShutdown::Keep) => {
                self.renewed = None;
                admitted(&mut fencing, &running.borrow())
            }
            Ok(KeysAtShutdown::Delete) | Err(_) => Arc::default(),
        };
        self.withdraw(last, v3).await;
    }

    /// Leaves the keys of these containers in both keyspaces, and no others.
    async fn withdraw(&mut self, last: Registrations, v3: V3Writer) {
        v3.update(self, Arc::clone(&last));
        let (result, _) = tokio::join!(
            timeout(SHUTDOWN_TIMEOUT, self.final_reconcile(&last)),
            timeout(SHUTDOWN_TIMEOUT, v3.shutdown())
        );
        if !matches!(result, Ok(Ok(()))) {
            tracing::warn!("the store does not answer, the keys are left to their TTL");
        }
    }

    fn confirm(&self, containers: Registrations, is_synced: bool) {
        if let Some(fencing) = &self.fencing {
            let registered = self.known.ours.values().map(|key| key.container.clone());
            fencing.registered.send_replace(Some(registered.collect()));
        }
        match &self.confirmation {
            Some(confirmation) if is_synced => confirmation.on_synced(containers),
            Some(confirmation) => confirmation.on_sync_failed(containers),
            None => {}
        }
    }

    /// The last round.
    async fn final_reconcile(&mut self, containers: &[Arc<Registration>]) -> Result<(), StoreUnavailable> {
        self.reconcile(containers).await?;
        self.save_confirmed_writes();
        if self.known.ours.is_empty() && self.write_mode == WriteMode::Transactions {
            self.revoke_lease().await?;
        }
        self.remove_empty_directories().await;
        Ok(())
    }

    fn refresh_interval(&self) -> Duration {
        Duration::from_secs(self.ttl) / REFRESHES_PER_TTL
    }

    fn until_renewal(&self) -> Duration {
        let since = self.renewed.map(|renewed| renewed.elapsed());
        since.map_or(Duration::ZERO, |since| {
            aligned_delay(
                self.refresh_interval().saturating_sub(since),
                self.refresh_interval(),
            )
        })
    }

    /// What is to be there. Keys of containers that have not changed are those of the last time.
    fn desired_keys(&mut self, running: &[Arc<Registration>]) -> DesiredKeys {
        let host_settings = HostSettings {
            prefix: &self.prefix,
            advertised: self.advertised.as_deref(),
            hostname: &self.hostname,
            engine: &self.engine,
            network: &self.network,
        };
        let leases = self.known.leases;
        let build_keys = |container: &Registration| {
            let container = std::slice::from_ref(container);
            let plain = self.layouts.contains(&RegistryLayout::Plain);
            let plain =
                plain.then(|| desired_instances(container, host_settings.prefix, host_settings.advertised));
            let mut own = own_keys(container, &self.layouts, host_settings);
            if leases {
                own.extend(instance_documents(container, host_settings));
            }
            let instances = plain.unwrap_or_default();
            ContainerKeys { instances, own }
        };
        self.key_cache.update(running, leases, build_keys);
        self.key_cache.desired()
    }

    /// One round: what should not be there goes, what should be is written, and all is renewed when it is time. False when others
    /// were faster each time.
    async fn reconcile(&mut self, containers: &[Arc<Registration>]) -> Result<bool, StoreUnavailable> {
        if containers.is_empty() && self.known.ours.is_empty() && self.write_mode == WriteMode::Unknown {
            // An engine without containers has nothing to say to the store.
            self.renewed = Some(Instant::now());
            return Ok(true);
        }
        for _ in 0..MAX_ATTEMPTS {
            if self.write_mode == WriteMode::Unknown {
                self.detect_write_mode().await?;
            }
            let desired = self.desired_keys(containers);
            let is_settled = self
                .apply_diff(&desired)
                .await
                .inspect_err(|_| self.key_cache.mark_all_dirty())?;
            if self.until_renewal().is_zero() {
                self.renew().await?;
            } else if is_settled {
                if desired.scope.is_none() {
                    self.known.prune(&desired.keys());
                }
                self.key_cache.mark_clean();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Has what is known follow what is wanted by one decision. True when there was nothing to decide.
    async fn apply_diff(&mut self, desired: &DesiredKeys) -> Result<bool, StoreUnavailable> {
        // Only a failure leaves a key in doubt, and the decision after it is about all keys.
        let mut unsure = match desired.scope {
            None => self.known.unconfirmed_directories(),
            Some(_) => BTreeSet::new(),
        };
        // Whoever stands beside a key takes its place.
        unsure.extend(
            released_primary_keys(desired, &self.known)
                .into_iter()
                .map(|key| directory_of(key).to_owned()),
        );
        for directory in unsure {
            self.resync_directory(&directory).await?;
        }
        let batches = plan_writes(desired, &self.known);
        if batches.is_empty() {
            return Ok(true);
        }
        match self.write_mode {
            WriteMode::Unknown => {}
            WriteMode::Transactions => self.transact(batches).await?,
            WriteMode::SingleWrites => self.write_singly(batches).await?,
        }
        Ok(false)
    }

    /// Finds out what the store knows, and what is in it.
    async fn detect_write_mode(&mut self) -> Result<(), StoreUnavailable> {
        self.known.refused.clear();
        self.known.leases = self.acquire_lease().await?;
        self.lists.clear();
        let index = self.resync_directory(&self.prefix.clone()).await?;
        // A directory that may not be read has no index.
        let next = (index > 0).then_some(index + 1);
        self.events =
            Some(ResumableWatch::new(&self.store, &self.prefix, true, next).streaming(RELIST_INTERVAL));
        if self.known.leases {
            self.write_mode = WriteMode::Transactions;
            self.renewed = Some(Instant::now());
        } else {
            self.write_mode = WriteMode::SingleWrites;
            self.renewed = None;
        }
        Ok(())
    }

    /// Gives all keys their whole time once more.
    async fn renew(&mut self) -> Result<(), StoreUnavailable> {
        self.key_cache.mark_all_dirty();
        self.known.refused.clear();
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
                self.renew_singly().await?;
            }
        }
        self.renewed = Some(Instant::now());
        Ok(())
    }

    fn save_confirmed_writes(&mut self) {
        if std::mem::take(&mut self.is_unsaved) {
            self.registered.save(&self.known);
        }
    }

    /// Says what was written.
    fn record_write(&mut self, write: &Write) {
        let Write {
            key, to, container, ..
        } = write;
        // Documents say the same at more length, and a renewal nothing new.
        let should_log = write.from != write.to && !key.contains("/_");
        match (to, container) {
            (Some(_), _) if !should_log => {}
            (Some(value), Some(_)) => tracing::info!(key, value, ttl = self.ttl, "registered"),
            (Some(value), None) => tracing::info!(key, value, "left to the next one"),
            (None, _) => {
                if should_log {
                    tracing::info!(key, "no longer registered");
                }
                self.emptied.insert(directory_of(key).to_owned());
            }
        }
        self.refused.remove(key);
        self.is_unsaved = true;
    }

    /// A refusal of the key itself is told and left; everything else means that the store is away, and whether the key was
    /// written is unknown: the next round finds out.
    fn handle_write_error(&mut self, key: &str, error: SdkError) -> Result<(), StoreUnavailable> {
        self.key_cache.mark_all_dirty();
        if !error.is_store_refusal() {
            return Err(StoreUnavailable(error));
        }
        self.known.refused.insert(key.to_owned());
        if self.refused.insert(key.to_owned()) {
            tracing::warn!(key, %error, "the store refuses the key");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
