//! Keeps the service cache in sync with the store by listing and watching.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use berth_sdk::{EtcdClient, Failures, GetOptions, KeyAnswer, KeysCall, SdkError};
use berth_wire::etcd::Node;
use tokio::time::{sleep, timeout};

use super::cache::{DOCUMENT_TIMEOUT, SharedServiceCache, is_deletion, split_key};
use super::instances::{ReachabilityMap, check_reachability};
use super::journal::Deletion;
use crate::announce::{MAX_REQUEST_TIMEOUT, parse_endpoint_key};
use crate::error_codes::UNAUTHORIZED;
use crate::follow::{
    EventOrGap, IDLE_CONNECTION_TIMEOUT, RELIST_INTERVAL, ResumableWatch, index_from_not_found_error,
    time_until_aligned_tick,
};

/// Initial retry delay; doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Maximum retry delay, which limits how late changes are noticed after the store recovers.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Relist after this long without events, in case the store was replaced. Listing 10,000 names takes 0.2 s of CPU time.
const IDLE_RELIST_INTERVAL: Duration = Duration::from_secs(300);

/// Interval between quorum checks. Reads and watches still succeed without a leader, so they cannot detect quorum loss.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between quorum checks while quorum is lost; limits how late recovery is noticed.
const STALE_QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Poll interval for this host's routes; limits how late a change in a remote container's reachability is noticed.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The two store directories that the service cache watches. `_instances` needs its own watch because it is
/// hidden from listings and watches of its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchedDirectory {
    Services,
    Instances,
}

impl WatchedDirectory {
    fn directory(self, services: &SharedServiceCache) -> String {
        match self {
            Self::Services => services.directory().to_owned(),
            Self::Instances => services.instances_directory(),
        }
    }

    fn replace(self, services: &SharedServiceCache, directory: Option<&Node>, index: u64) {
        match self {
            Self::Services => services.replace_at_index(directory, index),
            Self::Instances => {
                services.replace_instances(directory);
                services.lock_for_update().confirm_absent_documents(index);
            }
        }
    }

    fn apply_event(self, services: &SharedServiceCache, response: &KeyAnswer) {
        match self {
            Self::Services => services.apply_event(response),
            Self::Instances => services.apply_instance_event(response),
        }
    }
}

/// Syncs the cache forever. While the store is unreachable or has no leader, the cache keeps its contents and
/// is marked stale.
pub async fn sync_service_cache(store: EtcdClient, services: SharedServiceCache) {
    let store = store
        .with_limit(MAX_REQUEST_TIMEOUT)
        .keeping_connections_for(IDLE_CONNECTION_TIMEOUT);
    tokio::join!(
        follow_directory(WatchedDirectory::Services, &store, &services),
        follow_directory(WatchedDirectory::Instances, &store, &services),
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
    let mut backoff = INITIAL_BACKOFF;
    let mut is_unavailable = false;
    let overdue = Arc::clone(&services.lock_for_update().document_overdue);
    loop {
        // List the directory, then watch it from the listing's store index.
        let followed = match list(part, store, services).await {
            Ok(index) => {
                let listed = Instant::now();
                let relist = async {
                    sleep(DOCUMENT_TIMEOUT).await;
                    overdue.notified().await;
                };
                let watched = tokio::select! {
                    watched = watch(part, store, services, index) => watched,
                    () = relist, if part == WatchedDirectory::Instances => Ok(()),
                };
                // Keep backing off if listing succeeds but the watch fails right away.
                if watched.is_ok() || listed.elapsed() > MAX_BACKOFF {
                    (backoff, is_unavailable) = (INITIAL_BACKOFF, false);
                }
                watched
            }
            Err(error) => Err(error),
        };
        let Err(failures) = followed else { continue };
        if !std::mem::replace(&mut is_unavailable, true) && part == WatchedDirectory::Services {
            tracing::warn!(
                error = failures.into_error().chain(),
                "cannot read services, using cached entries meanwhile"
            );
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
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
            }
            Err(error) => {
                if services.set_stale(Some(last)) {
                    tracing::warn!(
                        error = error.chain(),
                        "the store has no majority or denies access, DNS answers may be stale"
                    );
                }
                sleep(STALE_QUORUM_CHECK_INTERVAL).await;
            }
        }
    }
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
    tokio::task::spawn_blocking(|| check_reachability(addresses)).await.ok()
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

/// Watches a store directory from after `index` and applies each event to the service cache. Returns when the
/// directory must be listed again.
async fn watch(
    part: WatchedDirectory,
    store: &EtcdClient,
    services: &SharedServiceCache,
    index: u64,
) -> Result<(), Failures> {
    let mut events =
        ResumableWatch::new(store, &part.directory(services), true, Some(index + 1)).streaming(RELIST_INTERVAL);
    while let Ok(event) = timeout(IDLE_RELIST_INTERVAL, events.next()).await {
        match event? {
            EventOrGap::Event(response) => part.apply_event(services, &response),
            EventOrGap::Gap(_) | EventOrGap::Resumed => break,
        }
    }
    Ok(())
}
