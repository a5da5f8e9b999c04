//! Keeps the service cache in sync with the store by a listing and a feed.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant, SystemTime};

use berth_futures::pace::{Backoff, jittered};
use berth_futures::slack;
use berth_sdk::{EngineClient, EtcdClient, Failures, GetOptions, KeysCall, SdkError};
use berth_wire::etcd::Node;
use tokio::time::sleep;

use super::cache::{DOCUMENT_TIMEOUT, SharedServiceCache, is_deletion, split_key};
use super::instances::{ReachabilityMap, check_reachability};
use super::journal::Deletion;
use super::of_projects::ProjectRegistrations;
use super::own_state::listing_of;
use crate::announce::{MAX_REQUEST_TIMEOUT, PRIVATE_ATTRIBUTES_DIRECTORY, parse_endpoint_key};
use crate::error_codes::UNAUTHORIZED;
use crate::follow::{
    Batch, Feed, FeedRequest, IDLE_CONNECTION_TIMEOUT, Position, RELIST_INTERVAL, index_from_not_found_error,
    time_until_aligned_tick,
};

/// Initial retry delay; doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Maximum retry delay, which limits how late changes are noticed after the store recovers.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Interval between quorum checks. Reads and watches still succeed without a leader, so they cannot detect quorum loss.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between quorum checks while quorum is lost; limits how late recovery is noticed.
const STALE_QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Poll interval for this host's routes; limits how late a change in a remote container's reachability is noticed.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The store directories that the service cache watches. `_instances` needs its own watch because it is
/// hidden from listings and watches of its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchedDirectory {
    Services,
    Instances,
    PrivateAttributes,
}

/// How often a client with a grant for some projects reads their registrations, which it cannot watch.
const PROJECTS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Where a cache gets the registrations.
#[derive(Debug, Clone)]
pub enum ServiceSource {
    /// It follows the store.
    Store(EtcdClient),
    /// It polls a host for those of a grant's projects.
    Projects(EngineClient),
}

impl ServiceSource {
    /// Reads the keys and documents once.
    ///
    /// # Errors
    /// If they cannot be read.
    pub async fn load(&self, services: &SharedServiceCache) -> Result<(), SdkError> {
        match self {
            Self::Store(store) => load_instances_once(store, services).await,
            Self::Projects(engine) => {
                let own = ProjectRegistrations::fetch(engine).await?;
                WatchedDirectory::Services.replace(services, Some(&own.keys), own.index);
                WatchedDirectory::Instances.replace(services, Some(&own.instances), own.index);
                Ok(())
            }
        }
    }

    /// Keeps the cache current until it is dropped.
    pub async fn follow(self, services: SharedServiceCache) {
        if let Self::Store(store) = self {
            return sync_service_cache(store, services).await;
        }
        loop {
            if let Err(error) = self.load(&services).await {
                tracing::warn!(%error, "cannot read the registrations, so the last known ones are used");
            }
            sleep(PROJECTS_POLL_INTERVAL).await;
        }
    }
}

impl WatchedDirectory {
    fn directory(self, services: &SharedServiceCache) -> String {
        match self {
            Self::Services => services.directory().to_owned(),
            Self::Instances => services.instances_directory(),
            Self::PrivateAttributes => PRIVATE_ATTRIBUTES_DIRECTORY.to_owned(),
        }
    }

    fn replace(self, services: &SharedServiceCache, directory: Option<&Node>, index: u64) {
        match self {
            Self::Services => services.replace_at_index(directory, index),
            Self::Instances => {
                services.replace_instances(directory);
                services.lock_for_update().confirm_absent_documents(index);
            }
            Self::PrivateAttributes => services.replace_private_attributes(directory),
        }
    }

    fn apply(self, services: &SharedServiceCache, batch: Batch) -> Position {
        if let Some(files) = batch.snapshot {
            self.replace(services, Some(&listing_of(files)), batch.position.index);
        }
        match self {
            Self::Services => services.apply_events(&batch.events),
            Self::Instances => services.apply_instance_events(&batch.events),
            Self::PrivateAttributes => services.apply_private_attribute_events(&batch.events),
        }
        batch.position
    }
}

/// Syncs the cache forever. While the store is unreachable or has no leader, the cache keeps its contents and
/// is marked stale.
pub async fn sync_service_cache(store: EtcdClient, services: SharedServiceCache) {
    let store = store
        .with_limit(MAX_REQUEST_TIMEOUT)
        .keeping_connections_for(IDLE_CONNECTION_TIMEOUT);
    let private_attributes = async {
        services.private_attributes_are_needed().await;
        Box::pin(follow_directory(WatchedDirectory::PrivateAttributes, &store, &services)).await;
    };
    tokio::join!(
        follow_directory(WatchedDirectory::Services, &store, &services),
        follow_directory(WatchedDirectory::Instances, &store, &services),
        private_attributes,
        monitor_quorum(&store, &services),
        poll_routes(&services),
        follow_network(&services)
    );
}

/// Loads the services into the cache once, without retries, for callers that cannot wait for the background
/// task [`sync_service_cache`].
pub async fn load_services_once(store: &EtcdClient, services: &SharedServiceCache) {
    if let Err(failures) = list(WatchedDirectory::Services, store, services).await {
        let error = failures.into_error().chain();
        tracing::debug!(error, "services cannot be read yet");
    }
}

/// Loads the services and their instance documents once.
///
/// # Errors
/// If the store does not respond, or denies the reads.
pub async fn load_instances_once(store: &EtcdClient, services: &SharedServiceCache) -> Result<(), SdkError> {
    for part in [WatchedDirectory::Services, WatchedDirectory::Instances] {
        list(part, store, services).await.map_err(Failures::into_error)?;
    }
    Ok(())
}

/// Extends the journal back to the index `from`, as far as the store's history allows, so that watchers resume across
/// a restart of this process. Takes up to a second; on etcd, which reports no progress, the caller must time it out.
pub async fn load_earlier_deletions(store: &EtcdClient, services: &SharedServiceCache, from: u64) -> Option<()> {
    let until = services.with_cached_services(|cached| Some(cached?.journal.complete_after()))?;
    if from > until {
        return Some(());
    }
    let watch = KeysCall::watch(services.directory(), true, Some(from)).query("progress", 1);
    let mut events = store.stream(watch).await.ok()?;
    let mut deletions = Vec::new();
    loop {
        let response = events.next().await.ok()??;
        let node = &response.event.node;
        let is_relevant =
            split_key(services.directory(), &node.key).map_or(node.dir, |(_, name)| parse_endpoint_key(name).is_some());
        if response.index <= until && is_deletion(&response) && is_relevant {
            deletions.push(Deletion::new(&response.event));
        }
        if response.index >= until {
            services.lock_for_update().journal.prepend(from..=until, deletions);
            return Some(());
        }
    }
}

async fn follow_directory(part: WatchedDirectory, store: &EtcdClient, services: &SharedServiceCache) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let mut is_unavailable = false;
    let mut position = None;
    loop {
        match open_feed(part, store, services, &mut position).await {
            Ok(feed) => {
                let opened = Instant::now();
                let is_reopened = apply_feed(part, services, feed, &mut position).await.is_some();
                // Keep backing off if the feed opens but fails right away.
                if is_reopened || opened.elapsed() > MAX_BACKOFF {
                    backoff.reset();
                    is_unavailable = false;
                    continue;
                }
            }
            Err(failures) => {
                if !std::mem::replace(&mut is_unavailable, true) && part == WatchedDirectory::Services {
                    tracing::warn!(
                        error = failures.into_error().chain(),
                        "cannot read services, using cached entries meanwhile"
                    );
                }
            }
        }
        backoff.wait().await;
    }
}

/// Marks the cache as stale while the store has no quorum or denies the reads.
async fn monitor_quorum(store: &EtcdClient, services: &SharedServiceCache) {
    // A key beside the directory is cheap to read, and a pattern that allows it allows the directory too.
    let mut key = format!("{}_majority", services.directory());
    let mut last = SystemTime::now();
    loop {
        match check_readable(store, &key).await {
            Err(error) if error.is_store_refusal() && key != services.directory() => {
                key = services.directory().to_owned()
            }
            Ok(()) => {
                last = SystemTime::now();
                if services.set_stale(None) {
                    tracing::info!("the store has a majority again, DNS answers are up to date");
                }
                sleep(time_until_aligned_tick(QUORUM_CHECK_INTERVAL)).await;

                while let Some(age) = age_of_recent_write(services) {
                    last = last.max(SystemTime::now() - age);
                    sleep(QUORUM_CHECK_INTERVAL - age).await;
                }
            }
            Err(error) => {
                if services.set_stale(Some(last)) {
                    tracing::warn!(
                        error = error.chain(),
                        "the store has no majority or denies access, DNS answers may be stale"
                    );
                }
                sleep(jittered(STALE_QUORUM_CHECK_INTERVAL) + slack::current()).await;
            }
        }
    }
}

/// How long ago this process has written to the store, if that stands in for a check of the quorum.
fn age_of_recent_write(services: &SharedServiceCache) -> Option<Duration> {
    let age = services.quorum_confirmed.borrow().as_ref()?.elapsed();
    (age < QUORUM_CHECK_INTERVAL).then_some(age)
}

/// Periodically rechecks the reachability of other hosts' bridge addresses.
async fn poll_routes(services: &SharedServiceCache) {
    let mut previous = ReachabilityMap::new();
    loop {
        sleep(ROUTE_POLL_INTERVAL).await;
        if let Some(routes) = look_up_routes(services).await
            && routes != previous
        {
            services.update_reachability(&routes);
            previous = routes;
        }
    }
}

/// Passes on changes of the cluster network, and rechecks the routes at once when it is switched on or off.
async fn follow_network(services: &SharedServiceCache) {
    let mut network = crate::network::changes();
    let mut was_on = network.borrow().is_some();
    while network.changed().await.is_ok() {
        let is_on = network.borrow_and_update().is_some();
        if std::mem::replace(&mut was_on, is_on) != is_on
            && let Some(routes) = look_up_routes(services).await
        {
            services.update_reachability(&routes);
        }
        services.notify();
    }
}

async fn look_up_routes(services: &SharedServiceCache) -> Option<ReachabilityMap> {
    let addresses = services.bridge_addresses();
    berth_futures::spawn_blocking(|| check_reachability(addresses))
        .await
        .ok()
}

/// Like [`check_quorum`], but also fails if the key is denied.
async fn check_readable(store: &EtcdClient, key: &str) -> Result<(), SdkError> {
    let options = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    match store.get(key, options).await {
        // "Key not found" also proves that the store has quorum.
        Err(error) if !error.is_store_refusal() || error.store_code() == Some(UNAUTHORIZED) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Checks that the store has quorum with a quorum read of a key, which need not exist.
pub async fn check_quorum(store: &EtcdClient, key: &str) -> Result<(), SdkError> {
    match check_readable(store, key).await {
        Err(error) if error.is_store_refusal() => Ok(()),
        result => result,
    }
}

/// Loads a watched store directory into the service cache and returns the store index of the listing.
async fn list(part: WatchedDirectory, store: &EtcdClient, services: &SharedServiceCache) -> Result<u64, Failures> {
    let directory = part.directory(services);
    let known = services.with_cached_services(|cached| cached.map_or(0, |cached| cached.journal.index()));
    let (mut node, mut index) = read_directory(store, &directory, false).await?;
    if index < known {
        // Either the store was replaced, or this member is behind and must not take the cache back.
        (node, index) = read_directory(store, &directory, true).await?;
    }
    part.replace(services, node.as_ref(), index);
    Ok(index)
}

async fn read_directory(store: &EtcdClient, directory: &str, quorum: bool) -> Result<(Option<Node>, u64), Failures> {
    match store.send(&KeysCall::get(directory, true, true, quorum)).await {
        Ok(response) => Ok((Some(response.event.node), response.index)),
        Err(failures) => Ok((None, index_from_not_found_error(&failures).ok_or(failures)?)),
    }
}

/// Resumes from `position` if the store can, and otherwise starts with a listing, which needs no quorum.
async fn open_feed(
    part: WatchedDirectory,
    store: &EtcdClient,
    services: &SharedServiceCache,
    position: &mut Option<Position>,
) -> Result<Feed, Failures> {
    let request = FeedRequest {
        key: &part.directory(services),
        idle_timeout: RELIST_INTERVAL,
        quorum: false,
    };
    if position.as_ref().is_some_and(Position::is_verifiable)
        && let Some(feed) = request.open(store, *position).await?
    {
        return Ok(feed);
    }
    *position = None;
    let index = list(part, store, services).await?;
    let feed = request.open(store, Some(Position { index, hash: None })).await?;
    Ok(feed.unwrap_or_else(|| request.watch(store, index)))
}

/// Applies a feed to the cache. Returns `None` when it ends, and `Some` when a lookup waits for an overdue document:
/// the first batch of a new feed shows whether that exists.
async fn apply_feed(
    part: WatchedDirectory,
    services: &SharedServiceCache,
    mut feed: Feed,
    position: &mut Option<Position>,
) -> Option<()> {
    let received = AtomicU64::default();
    *position = None;
    let first = *position.insert(part.apply(services, feed.next(&received).await?));
    let overdue = async {
        services.lock_for_update().confirm_absent_documents(first.index);
        let overdue = Arc::clone(&services.lock_for_update().document_overdue);
        sleep(DOCUMENT_TIMEOUT).await;
        overdue.notified().await;
    };
    let following = async {
        while let Some(batch) = feed.next(&received).await {
            *position = Some(part.apply(services, batch));
        }
    };
    tokio::select! {
        biased;
        () = overdue, if part == WatchedDirectory::Instances => Some(()),
        () = following => None,
    }
}
