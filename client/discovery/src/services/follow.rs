//! Keeps the copy of the services like the store, by its watch.

use std::time::{Duration, Instant, SystemTime};

use berth_sdk::{EtcdClient, Failures, GetOptions, KeyAnswer, KeysCall, SdkError};
use berth_wire::etcd::Node;
use tokio::time::{sleep, timeout};

use super::cache::SharedServices;
use super::instances::{ReachabilityMap, check_reachability};
use crate::announce::MAX_REQUEST_TIMEOUT;
use crate::follow::{
    EventOrGap, IDLE_CONNECTION_TIMEOUT, RELIST_INTERVAL, ResumableWatch, not_found_index, until_multiple_of,
};

/// First pause after a failure; it doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Longest pause while the store is away: changes after its return are seen so much later at most.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// After so long without a change all is listed anew, should the store be another one by now. With ten thousand names a list takes
/// a fifth of a second of a processor.
const IDLE_RELIST_INTERVAL: Duration = Duration::from_secs(300);

/// Between two questions whether the store has a leader; without one it is read and watched as ever, and nothing changes.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The same while it had none: so much later it is known that all is well again.
const STALE_QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Between two looks at the routes of this host: so much later an address of another host's container counts, or does no more.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// What is followed: two directories, as the one is hidden from whoever looks at the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchedDirectory {
    Services,
    Instances,
}

impl WatchedDirectory {
    fn directory(self, services: &SharedServices) -> String {
        match self {
            Self::Services => services.directory().to_owned(),
            Self::Instances => services.instances_directory(),
        }
    }

    fn replace(self, services: &SharedServices, directory: Option<&Node>) {
        match self {
            Self::Services => services.replace(directory),
            Self::Instances => services.replace_instances(directory),
        }
    }

    fn apply_event(self, services: &SharedServices, response: &KeyAnswer) {
        match self {
            Self::Services => services.apply_event(response),
            Self::Instances => services.apply_instance_event(response),
        }
    }
}

/// Follows the store for ever. While it is away, or has no leader, the copy stays as it is, and says that it is old.
pub async fn follow(store: EtcdClient, services: SharedServices) {
    let store = store
        .with_limit(MAX_REQUEST_TIMEOUT)
        .keeping_connections_for(IDLE_CONNECTION_TIMEOUT);
    tokio::join!(
        follow_directory(WatchedDirectory::Services, &store, &services),
        follow_directory(WatchedDirectory::Instances, &store, &services),
        monitor_quorum(&store, &services),
        poll_routes(&services)
    );
}

/// Reads the services once, for whoever cannot wait for [`follow`] to do it. A failure is left to that.
pub async fn read_once(store: &EtcdClient, services: &SharedServices) {
    if let Err(failures) = list(WatchedDirectory::Services, store, services).await {
        let error = failures.into_error().chain();
        tracing::debug!(error, "services cannot be read yet");
    }
}

async fn follow_directory(part: WatchedDirectory, store: &EtcdClient, services: &SharedServices) {
    let mut backoff = INITIAL_BACKOFF;
    let mut is_unavailable = false;
    loop {
        // What is said of instances belongs to services that are known.
        let followed = match list(part, store, services).await {
            Ok(index) => {
                let listed = Instant::now();
                let watched = watch(part, store, services, index).await;
                // A store that is read and refuses to be watched is as good as away.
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
                "services cannot be read, those that are known stay until that works"
            );
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// Marks the copy as old for as long as no majority answers.
async fn monitor_quorum(store: &EtcdClient, services: &SharedServices) {
    let key = format!("{}/majority", services.instances_directory());
    let mut last = SystemTime::now();
    loop {
        match check_quorum(store, &key).await {
            Ok(()) => {
                last = SystemTime::now();
                if services.set_stale(None) {
                    tracing::info!("the store has a majority again, DNS answers are up to date");
                }
                sleep(until_multiple_of(QUORUM_CHECK_INTERVAL)).await;
            }
            Err(error) => {
                if services.set_stale(Some(last)) {
                    tracing::warn!(
                        error = error.chain(),
                        "the store has no majority, DNS answers are as old as its last word"
                    );
                }
                sleep(STALE_QUORUM_CHECK_INTERVAL).await;
            }
        }
    }
}

/// Keeps up to date where addresses on bridges of other hosts lead.
async fn poll_routes(services: &SharedServices) {
    let mut previous = ReachabilityMap::new();
    loop {
        sleep(ROUTE_POLL_INTERVAL).await;
        let bridge_addresses = services.bridge_addresses();
        if let Ok(routes) = tokio::task::spawn_blocking(|| check_reachability(bridge_addresses)).await
            && routes != previous
        {
            services.update_reachability(&routes);
            previous = routes;
        }
    }
}

/// Asks what only a majority of the store can answer: for a key that need not be there.
pub async fn check_quorum(store: &EtcdClient, key: &str) -> Result<(), SdkError> {
    let options = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    match store.get(key, options).await {
        // That there is no such key is an answer, too.
        Err(error) if !error.is_store_refusal() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Takes over all that is there, and returns the index of the store at which it was so.
async fn list(
    part: WatchedDirectory,
    store: &EtcdClient,
    services: &SharedServices,
) -> Result<u64, Failures> {
    let call = KeysCall::get(&part.directory(services), true, true, false);
    match store.send(&call).await {
        Ok(response) => {
            part.replace(services, Some(&response.event.node));
            Ok(response.index)
        }
        Err(failures) => {
            let index = not_found_index(&failures).ok_or(failures)?;
            part.replace(services, None);
            Ok(index)
        }
    }
}

/// Takes over each change after `index`, until all has to be listed anew.
async fn watch(
    part: WatchedDirectory,
    store: &EtcdClient,
    services: &SharedServices,
    index: u64,
) -> Result<(), Failures> {
    let mut events = ResumableWatch::new(store, &part.directory(services), true, Some(index + 1))
        .streaming(RELIST_INTERVAL);
    while let Ok(event) = timeout(IDLE_RELIST_INTERVAL, events.next()).await {
        match event? {
            EventOrGap::Event(response) => part.apply_event(services, &response),
            EventOrGap::Gap(_) | EventOrGap::Resumed => break,
        }
    }
    Ok(())
}
