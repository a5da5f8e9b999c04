//! Directories of the store as they are now, and again whenever they have changed.
//!
//! ```text
//!   list ──► watch from the index of the list ──► a change ──► quiet? ──► list again
//!     ▲                                                                      │
//!     └── the store is away, its history has gone, or it has begun anew ◄────┘
//! ```
//!
//! A follower lists the whole directory after a change and does not apply events to a copy: it cannot drift from the store, and a burst
//! of changes costs one list. [`crate::services`] applies events, since DNS answers from its copy at any moment; it lists again whenever
//! an event may be missing.

mod events;
mod watches;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_sdk::{EtcdClient, Failures, KeysCall, SdkError};
use berth_wire::etcd::Node;
use tokio::time::sleep;

pub use events::{EventOrGap, ResumableWatch, code, not_found_index};
pub use watches::Watches;

/// After this time all is read anew without a change: a member that vanished without a word ends no watch.
pub const RELIST_INTERVAL: Duration = Duration::from_secs(30);

/// For how long a daemon keeps a connection to the store for its next request: longer than the time between two renewals, and well
/// below the minute after which a member closes it.
pub const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// First pause while the store is away; it doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Longest pause while the store is away: changes after its return are seen so much later at most.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Keys with their values, in their order.
pub type KeyValueMap = BTreeMap<String, String>;

/// How a burst of changes becomes one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Debounce {
    /// How long it must be quiet after a change.
    pub quiet: Duration,
    /// After how long nobody waits for that any more.
    pub max_delay: Duration,
}

/// The time until the clock shows a whole multiple of `period`. What all hosts do at such moments, the store does for all at once.
#[must_use]
pub fn until_multiple_of(period: Duration) -> Duration {
    // A clock before 1970 is as good as any.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let into = u64::try_from(now.as_millis() % period.as_millis().max(1)).unwrap_or(0);
    period - Duration::from_millis(into)
}

/// Pauses between tries to reach the store, and says once that it is away and once that it is back.
#[derive(Debug, Default)]
pub struct StoreBackoff {
    delay: Option<Duration>,
    /// How it is said; none where others say it.
    log: Option<fn(&str)>,
}

impl StoreBackoff {
    /// One that says it by this.
    #[must_use]
    pub fn with_logger(log: fn(&str)) -> Self {
        Self {
            delay: None,
            log: Some(log),
        }
    }

    /// Waits before the next try; `meanwhile` says what holds until then.
    pub async fn wait(&mut self, impact: &str, error: &SdkError) {
        self.wait_with_reason(impact, &error.chain()).await;
    }

    /// The same for a reason in words.
    pub async fn wait_with_reason(&mut self, impact: &str, reason: &str) {
        let delay = self.delay.unwrap_or_else(|| {
            self.log(&format!("{impact} until the store is back: {reason}"));
            INITIAL_BACKOFF
        });
        self.delay = Some((delay * 2).min(MAX_BACKOFF));
        sleep(delay).await;
    }

    /// The same, but gives a failure back that no waiting helps against: a refusal, or a certificate.
    pub async fn wait_if_retryable(&mut self, impact: &str, failures: Failures) -> Result<(), Failures> {
        if !failures.may_pass() {
            return Err(failures);
        }
        self.wait(impact, &failures.into_error()).await;
        Ok(())
    }

    /// The store has answered.
    pub fn reset(&mut self) {
        if self.delay.take().is_some() {
            self.log("the store is back");
        }
    }

    fn log(&self, message: &str) {
        if let Some(log) = self.log {
            log(message);
        }
    }
}

/// Follows some directories.
#[derive(Debug)]
pub struct Follower {
    store: EtcdClient,
    directories: Vec<String>,
    debounce: Debounce,
    watches: Option<Watches>,
    /// A change was seen, and what is there now was not read yet.
    needs_relist: bool,
    backoff: StoreBackoff,
}

/// What is there, and which keys have gone since the last time because their time was over.
#[derive(Debug)]
pub struct Change {
    /// What is there.
    pub files: KeyValueMap,
    /// Keys whose time was over since the last time.
    pub expired: Vec<String>,
}

impl Follower {
    /// A follower of these directories.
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

    /// The same without a word about a store that is away.
    #[must_use]
    pub fn silent(mut self) -> Self {
        self.backoff = StoreBackoff::default();
        self
    }

    /// The same, which says by this that the store is away or back.
    #[must_use]
    pub fn with_logger(mut self, log: fn(&str)) -> Self {
        self.backoff = StoreBackoff::with_logger(log);
        self
    }

    /// All files, at once at the first time and then after a change, or after [`RELIST_INTERVAL`]. While the store is away it does
    /// not return. It may be dropped and called again. What is refused at the first time is a failure; later it may be allowed again.
    pub async fn next(&mut self) -> Result<Change, Failures> {
        if let Some(watches) = self.watches.as_ref().filter(|_| !self.needs_relist) {
            let has_changed = tokio::select! {
                () = watches.changes() => true,
                () = sleep(RELIST_INTERVAL) => false,
            };
            // From here on it is known to whoever calls again.
            self.needs_relist = true;
            if has_changed {
                watches.wait_until_quiet(self.debounce).await;
            }
        }
        loop {
            match self.read().await {
                Ok((files, read)) => {
                    self.backoff.reset();
                    self.needs_relist = false;
                    let watches = Watches::new(&self.store, read);
                    let old = self.watches.replace(watches);
                    let expired = old.map(|old| old.expired()).unwrap_or_default();
                    return Ok(Change { files, expired });
                }
                Err(failures) if self.watches.is_none() && !failures.may_pass() => return Err(failures),
                Err(failures) => {
                    let error = failures.into_error();
                    self.backoff.wait("no change is seen", &error).await;
                }
            }
        }
    }

    /// What is there is to be given once more: it could not be used.
    pub fn force_relist(&mut self) {
        self.needs_relist = true;
    }

    async fn read(&self) -> Result<(KeyValueMap, BTreeMap<String, u64>), Failures> {
        let (mut all, mut read) = (KeyValueMap::new(), BTreeMap::new());
        for directory in &self.directories {
            let (files, index) = list(&self.store, directory).await?;
            all.extend(files);
            read.insert(directory.clone(), index);
        }
        Ok((all, read))
    }
}

/// The files that are `key` or stand below it, and the index of the store at which it was so.
pub async fn list(store: &EtcdClient, key: &str) -> Result<(KeyValueMap, u64), Failures> {
    let mut files = KeyValueMap::new();
    match store.send(&KeysCall::get(key, true, true, false)).await {
        Ok(response) => {
            collect_values(response.event.node, &mut files);
            Ok((files, response.index))
        }
        Err(failures) => not_found_index(&failures)
            .map(|index| (files, index))
            .ok_or(failures),
    }
}

fn collect_values(node: Node, files: &mut KeyValueMap) {
    if let Some(value) = node.value {
        files.insert(node.key, value);
    }
    for node in node.nodes {
        collect_values(node, files);
    }
}
