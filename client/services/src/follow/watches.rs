//! Watches previously read keys for changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_futures::boxed;
use berth_sdk::EtcdClient;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Debounce, EventOrGap, RELIST_INTERVAL, ResumableWatch};

/// Maximum concurrent watches, each of which uses a connection. Above it, parent directories are watched instead.
const MAX_WATCHES: usize = 64;

/// Delay before relisting after a watch fails. Avoids a busy loop if reads succeed but watches fail.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of expired keys buffered for the caller.
const MAX_EXPIRED_KEYS: usize = 10_000;

/// A set of watches, cancelled on drop.
#[derive(Debug)]
pub struct Watches {
    /// Aborts the watch tasks on drop.
    _tasks: JoinSet<()>,
    state: Arc<WatchState>,
}

#[derive(Debug, Default)]
struct WatchState {
    changed: Notify,
    /// Keys whose TTL expired.
    expired: Mutex<Vec<String>>,
}

impl Watches {
    /// Watches each key recursively, starting after its given index.
    pub fn new(store: &EtcdClient, keys: BTreeMap<String, u64>) -> Self {
        let state = Arc::<WatchState>::default();
        let mut tasks = JoinSet::new();
        for (key, index) in coalesce_keys(keys) {
            tasks.spawn(boxed(watch_and_notify(store.clone(), key, index, Arc::clone(&state))));
        }
        Self { _tasks: tasks, state }
    }

    /// Waits for a watched key to change, then for further changes to settle according to `debounce`.
    pub async fn changed(&self, debounce: Debounce) {
        self.wait_for_change().await;
        self.wait_until_quiet(debounce).await;
    }

    /// Waits until a watched key changes.
    pub(super) async fn wait_for_change(&self) {
        self.state.changed.notified().await;
    }

    /// Waits until changes stop or the maximum debounce delay passes.
    pub(super) async fn wait_until_quiet(&self, debounce: Debounce) {
        let changed = &self.state.changed;
        let deadline = Instant::now() + debounce.max_delay;
        while let Ok(Ok(())) = timeout_at(deadline, timeout(debounce.quiet, changed.notified())).await {}
    }

    /// Takes the keys that expired since the last call.
    pub fn take_expired_keys(&self) -> Vec<String> {
        let mut expired = self.state.expired.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *expired)
    }
}

/// Watches `key` and notifies `state` of each change. Exits when the keys must be listed again: the store is
/// unreachable, or no longer has the needed events in its history.
async fn watch_and_notify(store: EtcdClient, key: String, index: u64, state: Arc<WatchState>) {
    let mut events = ResumableWatch::new(&store, &key, true, Some(index + 1));
    // A long poll needs a new connection after each timeout, which costs a gateway a handshake.
    if store.is_in_process() {
        events = events.streaming(RELIST_INTERVAL);
    }

    loop {
        match events.next().await {
            Ok(EventOrGap::Event(response)) => {
                let mut expired = state.expired.lock().unwrap_or_else(PoisonError::into_inner);
                if response.event.action == "expire" && expired.len() < MAX_EXPIRED_KEYS {
                    expired.push(response.event.node.key);
                }
            }
            Ok(EventOrGap::Gap(_) | EventOrGap::Resumed) => break,
            Err(_) => {
                sleep(RETRY_DELAY).await;
                break;
            }
        }
        state.changed.notify_one();
    }
    state.changed.notify_one();
}

/// Replaces keys with their parent directories until at most `MAX_WATCHES` remain. Hidden (`_`-prefixed) keys
/// are kept, since a watch on the parent would miss them.
fn coalesce_keys(mut keys: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    while keys.len() > MAX_WATCHES {
        let depth = |key: &String| visible_parent(key).map(|_| key.matches('/').count());
        let Some(deepest) = keys.keys().filter_map(depth).max() else {
            break;
        };
        let mut fewer: BTreeMap<String, u64> = BTreeMap::new();
        for (key, index) in keys {
            let is_deepest = depth(&key) == Some(deepest);
            let lifted = visible_parent(&key).filter(|_| is_deepest).map(str::to_owned);
            let min_index = fewer.entry(lifted.unwrap_or(key)).or_insert(index);
            *min_index = index.min(*min_index);
        }
        keys = fewer;
    }
    keys
}

/// The parent directory, if a watch on it would report this key.
fn visible_parent(key: &str) -> Option<&str> {
    let (above, name) = key.rsplit_once('/')?;
    let is_visible = !name.is_empty() && !name.starts_with('_');
    is_visible.then_some(if above.is_empty() { "/" } else { above })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use berth_sdk::parse_endpoints;

    use super::super::DirectoryWatcher;
    use super::*;

    #[tokio::test]
    async fn change_survives_cancellation_during_debounce() {
        const LONG_DEBOUNCE: Duration = Duration::from_secs(3600);
        let endpoints = parse_endpoints("http://127.0.0.1:1", None).expect("an endpoint");
        let store = EtcdClient::new(endpoints).expect("a client");
        let debounce = Debounce {
            quiet: LONG_DEBOUNCE,
            max_delay: LONG_DEBOUNCE,
        };
        // Watch no directories, so that the `Follower` sends no requests and the test needs no running store.
        let mut follower = DirectoryWatcher::new(&store, Vec::new(), debounce);
        drop(follower.next().await.expect("a list"));
        let watches = follower.watches.as_ref().expect("watches");
        watches.state.changed.notify_one();
        assert!(timeout(Duration::ZERO, follower.next()).await.is_err());
        let change = timeout(Duration::from_secs(10), follower.next()).await;
        let change = change.expect("the change").expect("a list");
        assert!(change.files.is_empty());
    }

    #[test]
    fn many_keys_are_watched_by_their_directories() {
        let keys = |directory: &str, count: u64| -> Vec<(String, u64)> {
            let keys = (0..count).map(|at| (format!("{directory}/{at}"), at + 5));
            keys.collect()
        };
        let few_keys: BTreeMap<String, u64> = keys("/a", 60).into_iter().collect();
        assert_eq!(coalesce_keys(few_keys.clone()), few_keys);
        let mut many = keys("/a/b", 60);
        many.extend(keys("/a/_c", 60));
        many.push(("/d".to_owned(), 1));
        let wanted = [("/a/_c", 5), ("/a/b", 5), ("/d", 1)];
        let wanted = wanted.map(|(key, index)| (key.to_owned(), index));
        assert_eq!(coalesce_keys(many.into_iter().collect()), BTreeMap::from(wanted));
        let top = coalesce_keys(keys("", 100).into_iter().collect());
        assert_eq!(top, BTreeMap::from([("/".to_owned(), 5)]));
        assert_eq!(coalesce_keys(keys("/_x", 100).into_iter().collect()).len(), 1);
    }
}
