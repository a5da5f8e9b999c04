//! Waits for changes of keys that were read.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_sdk::EtcdClient;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{EventOrGap, Events, Wait};

/// Most watches at a time, each of which is a connection. Beyond it directories are watched in place of what is in them.
const MOST_WATCHES: usize = 64;

/// Pause before all is read anew when a watch has failed: a store that can be read and not be watched is not asked all the time.
const AFTER_FAILURE: Duration = Duration::from_millis(500);

/// Most keys whose end is remembered until somebody asks.
const MOST_EXPIRED: usize = 10_000;

/// Watches of what was read. They end with it.
#[derive(Debug)]
pub struct Watches {
    /// Ends the tasks when it goes.
    _tasks: JoinSet<()>,
    seen: Arc<WatchNews>,
}

#[derive(Debug, Default)]
struct WatchNews {
    changed: Notify,
    /// Keys that went because their time was over.
    expired: Mutex<Vec<String>>,
}

impl Watches {
    /// Watches keys and everything below them, each from the first change after an index.
    pub fn new(store: &EtcdClient, keys: BTreeMap<String, u64>) -> Self {
        let seen = Arc::<WatchNews>::default();
        let mut tasks = JoinSet::new();
        for (key, index) in few(keys) {
            tasks.spawn(follow(store.clone(), key, index, Arc::clone(&seen)));
        }
        Self { _tasks: tasks, seen }
    }

    /// Returns when something has changed and it is quiet again.
    pub async fn changed(&self, wait: Wait) {
        self.changes().await;
        self.is_quiet(wait).await;
    }

    /// Returns when something has changed.
    pub(super) async fn changes(&self) {
        self.seen.changed.notified().await;
    }

    /// Returns when nothing more changes, or after the longest wait for that.
    pub(super) async fn is_quiet(&self, wait: Wait) {
        let changed = &self.seen.changed;
        let end = Instant::now() + wait.longest;
        while let Ok(Ok(())) = timeout_at(end, timeout(wait.quiet, changed.notified())).await {}
    }

    /// The keys that went because their time was over.
    pub fn expired(&self) -> Vec<String> {
        let mut expired = self.seen.expired.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *expired)
    }
}

/// Tells of each change. It ends when all has to be read anew: the store is away, or its history does not reach back.
async fn follow(store: EtcdClient, key: String, index: u64, seen: Arc<WatchNews>) {
    let mut events = Events::new(&store, &key, true, Some(index + 1));
    loop {
        match events.next().await {
            Ok(EventOrGap::Event(answer)) => {
                let mut expired = seen.expired.lock().unwrap_or_else(PoisonError::into_inner);
                if answer.event.action == "expire" && expired.len() < MOST_EXPIRED {
                    expired.push(answer.event.node.key);
                }
            }
            Ok(EventOrGap::Gap(_) | EventOrGap::Resumed) => break,
            Err(_) => {
                sleep(AFTER_FAILURE).await;
                break;
            }
        }
        seen.changed.notify_one();
    }
    seen.changed.notify_one();
}

/// The same keys, or directories that have them. What is hidden would not be seen from above.
fn few(mut keys: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    while keys.len() > MOST_WATCHES {
        let depth = |key: &String| above(key).map(|_| key.matches('/').count());
        let Some(deepest) = keys.keys().filter_map(depth).max() else {
            break;
        };
        let mut fewer: BTreeMap<String, u64> = BTreeMap::new();
        for (key, index) in keys {
            let is_deepest = depth(&key) == Some(deepest);
            let lifted = above(&key).filter(|_| is_deepest).map(str::to_owned);
            let known = fewer.entry(lifted.unwrap_or(key)).or_insert(index);
            *known = index.min(*known);
        }
        keys = fewer;
    }
    keys
}

/// The directory from which a key is seen.
fn above(key: &str) -> Option<&str> {
    let (above, name) = key.rsplit_once('/')?;
    let is_seen = !name.is_empty() && !name.starts_with('_');
    is_seen.then_some(if above.is_empty() { "/" } else { above })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use berth_sdk::parse_endpoints;

    use super::super::Follower;
    use super::*;

    #[tokio::test]
    async fn a_change_is_told_also_after_somebody_stopped_waiting_for_the_quiet() {
        const LONG: Duration = Duration::from_secs(3600);
        let endpoints = parse_endpoints("http://127.0.0.1:1", None).expect("an endpoint");
        let store = EtcdClient::new(endpoints).expect("a client");
        let wait = Wait {
            quiet: LONG,
            longest: LONG,
        };
        // Without a directory nobody is asked.
        let mut follower = Follower::new(&store, Vec::new(), wait);
        drop(follower.next().await.expect("a list"));
        let watches = follower.watches.as_ref().expect("watches");
        watches.seen.changed.notify_one();
        assert!(timeout(Duration::ZERO, follower.next()).await.is_err());
        let told = timeout(Duration::from_secs(10), follower.next()).await;
        let told = told.expect("the change").expect("a list");
        assert!(told.files.is_empty());
    }

    #[test]
    fn many_keys_are_watched_by_their_directories() {
        let keys = |directory: &str, count: u64| -> Vec<(String, u64)> {
            let keys = (0..count).map(|at| (format!("{directory}/{at}"), at + 5));
            keys.collect()
        };
        let few_keys: BTreeMap<String, u64> = keys("/a", 60).into_iter().collect();
        assert_eq!(few(few_keys.clone()), few_keys);
        let mut many = keys("/a/b", 60);
        many.extend(keys("/a/_c", 60));
        many.push(("/d".to_owned(), 1));
        let wanted = [("/a/_c", 5), ("/a/b", 5), ("/d", 1)];
        let wanted = wanted.map(|(key, index)| (key.to_owned(), index));
        assert_eq!(few(many.into_iter().collect()), BTreeMap::from(wanted));
        let top = few(keys("", 100).into_iter().collect());
        assert_eq!(top, BTreeMap::from([("/".to_owned(), 5)]));
        assert_eq!(few(keys("/_x", 100).into_iter().collect()).len(), 1);
    }
}
