//! List and watch: returns the contents of store directories now and after every change.
//!
//! ```text
//!   list ──► watch from the index of the list ──► a change ──► quiet? ──► list again
//!     ▲                                                                      │
//!     └── store unreachable, event history cleared, or store was reset ◄─────┘
//! ```
//!
//! A follower relists the whole directory after a change instead of applying events to a cache, so it cannot
//! drift and a burst of changes costs one listing. [`crate::registrations`] does apply events, because DNS needs
//! its cache at all times; it reads a [`Feed`].

mod events;
mod feed;
mod watches;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_futures::pace::Backoff;
use berth_sdk::{EtcdClient, Failures, KeysCall, SdkError};
use berth_wire::etcd::Node;
use berth_wire::message;
use berth_wire::message::Message;
use tokio::time::sleep;

pub use events::{EventOrGap, ResumableWatch, index_from_not_found_error, store_error_code};
pub use feed::{Batch, Feed, FeedEnd, FeedRequest, Position};
pub use watches::Watches;

/// Relist after this long without a change, because a member that dies silently does not close its watches.
pub const RELIST_INTERVAL: Duration = Duration::from_secs(30);

/// How long a daemon keeps an idle store connection for reuse: longer than the TTL renewal interval, and well
/// below the server's one-minute idle timeout.
pub const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// While the store is unreachable. The longest delay limits how late changes are noticed after it recovers.
const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Values by key, sorted by key.
pub type KeyValueMap = BTreeMap<String, String>;

/// Debounce settings for coalescing a burst of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Debounce {
    /// How long no further change must arrive before the changes are reported.
    pub quiet: Duration,
    /// Maximum debounce delay, which applies if changes keep arriving.
    pub max_delay: Duration,
}

/// Time until the wall clock reaches a multiple of `period`. Aligning all hosts this way lets the store batch
/// their requests.
#[must_use]
pub fn time_until_aligned_tick(period: Duration) -> Duration {
    // Treat a system clock before 1970 as zero; it only affects the alignment of the delay.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let into = u64::try_from(now.as_millis() % period.as_millis().max(1)).unwrap_or(0);
    period - Duration::from_millis(into)
}

/// Exponential backoff for store requests. Logs once when the store becomes unreachable and once when it recovers.
#[derive(Debug, Default)]
pub struct StoreBackoff {
    /// `None` while the store responds.
    outage: Option<Backoff>,
    /// Callback that logs store outages; `None` if they are logged elsewhere.
    log: Option<fn(Message)>,
}

impl StoreBackoff {
    /// Creates a retry backoff that reports store outages and recoveries to `log`.
    #[must_use]
    pub fn with_logger(log: fn(Message)) -> Self {
        Self {
            outage: None,
            log: Some(log),
        }
    }

    /// Sleeps before the next retry. `impact` describes the effect of the outage for the log.
    pub async fn wait(&mut self, impact: &str, error: &SdkError) {
        self.wait_with_reason(impact, &error.into()).await;
    }

    /// Sleeps before the next retry like `wait`, but takes the cause of the failure as a message instead of an error.
    pub async fn wait_with_reason(&mut self, impact: &str, reason: &Message) {
        if self.outage.is_none() {
            self.log(message!("{impact} until the store is back: {}", reason));
        }
        self.outage.get_or_insert(STORE_BACKOFF).wait().await;
    }

    /// Like `wait`, but returns non-retryable errors, such as a rejected request or a certificate error.
    pub async fn wait_if_retryable(&mut self, impact: &str, failures: Failures) -> Result<(), Failures> {
        if !failures.may_pass() {
            return Err(failures);
        }
        self.wait(impact, &failures.into_error()).await;
        Ok(())
    }

    /// Resets the backoff after a successful request.
    pub fn reset(&mut self) {
        if self.outage.take().is_some() {
            self.log("the store is back".into());
        }
    }

    fn log(&self, message: Message) {
        if let Some(log) = self.log {
            log(message);
        }
    }
}

/// Lists and watches a set of store directories.
#[derive(Debug)]
pub struct DirectoryWatcher {
    store: EtcdClient,
    directories: Vec<String>,
    debounce: Debounce,
    watches: Option<Watches>,
    /// A change was detected but the directories have not been relisted yet.
    needs_relist: bool,
    backoff: StoreBackoff,
}

/// A snapshot of the watched directories, with the keys that expired since the previous snapshot.
#[derive(Debug)]
pub struct DirectorySnapshot {
    /// The current keys and values.
    pub files: KeyValueMap,
    /// Keys whose TTL expired since the previous listing.
    pub expired: Vec<String>,
}

impl DirectoryWatcher {
    /// Creates a follower for these directories.
    pub fn new(store: &EtcdClient, directories: Vec<String>, debounce: Debounce) -> Self {
        Self {
            store: store.clone(),
            directories,
            debounce,
            watches: None,
            needs_relist: false,
            backoff: StoreBackoff::default(),
        }
    }

    /// Disables logging of store outages.
    #[must_use]
    pub fn without_logging(mut self) -> Self {
        self.backoff = StoreBackoff::default();
        self
    }

    /// Logs store outages and recoveries through this callback.
    #[must_use]
    pub fn with_logger(mut self, log: fn(Message)) -> Self {
        self.backoff = StoreBackoff::with_logger(log);
        self
    }

    /// Returns all keys: immediately on the first call, then after a change or after [`RELIST_INTERVAL`].
    /// Blocks while the store is unreachable. Cancel-safe. A rejected request is an error on the first call;
    /// later it is retried, since access may be restored.
    pub async fn next(&mut self) -> Result<DirectorySnapshot, Failures> {
        if let Some(watches) = &self.watches
            && !self.needs_relist
        {
            let has_changed = tokio::select! {
                () = watches.wait_for_change() => true,
                // This process's own store reports progress, so its watches notice a failure by themselves.
                () = sleep(RELIST_INTERVAL), if !self.store.is_in_process() => false,
            };
            // Set `needs_relist` before the next await, so that the change is not lost if this future is cancelled.
            self.needs_relist = true;
            if has_changed {
                watches.wait_until_quiet(self.debounce).await;
            }
        }

        loop {
            match self.read().await {
                Ok((files, indexes)) => {
                    self.backoff.reset();
                    self.needs_relist = false;

                    let watches = Watches::new(&self.store, indexes);
                    let previous = self.watches.replace(watches);
                    let expired = previous.map(|watches| watches.take_expired_keys()).unwrap_or_default();
                    return Ok(DirectorySnapshot { files, expired });
                }
                Err(failures) if self.watches.is_none() && !failures.may_pass() => return Err(failures),
                Err(failures) => {
                    let error = failures.into_error();
                    self.backoff.wait("changes cannot be watched", &error).await;
                }
            }
        }
    }

    /// Makes the following call to `next` list the directories again without waiting for a change. For
    /// callers that failed to apply the last result.
    pub fn force_relist(&mut self) {
        self.needs_relist = true;
    }

    /// Returns the keys of all directories, and the store index of each directory's listing.
    async fn read(&self) -> Result<(KeyValueMap, BTreeMap<String, u64>), Failures> {
        let mut all_files = KeyValueMap::new();
        let mut indexes = BTreeMap::new();
        for directory in &self.directories {
            let (files, index) = list(&self.store, directory).await?;
            all_files.extend(files);
            indexes.insert(directory.clone(), index);
        }
        Ok((all_files, indexes))
    }
}

/// Returns the keys at or under `key`, and the store index of the listing.
pub async fn list(store: &EtcdClient, key: &str) -> Result<(KeyValueMap, u64), Failures> {
    let mut files = KeyValueMap::new();
    match store.send(&KeysCall::get(key, true, true, false)).await {
        Ok(response) => {
            collect_values(response.event.node, &mut files);
            Ok((files, response.index))
        }
        Err(failures) => index_from_not_found_error(&failures)
            .map(|index| (files, index))
            .ok_or(failures),
    }
}

/// Adds the keys at and below a node.
pub fn collect_values(node: Node, files: &mut KeyValueMap) {
    if let Some(value) = node.value {
        files.insert(node.key, value);
    }
    for node in node.nodes {
        collect_values(node, files);
    }
}
