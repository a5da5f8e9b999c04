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

pub use events::{EventOrGap, Events, code, missing_at};
pub use watches::Watches;

/// After this time all is read anew without a change: a member that vanished without a word ends no watch.
pub const LONGEST_WATCH: Duration = Duration::from_secs(30);

/// For how long a daemon keeps a connection to the store for its next request: longer than the time between two renewals, and well
/// below the minute after which a member closes it.
pub const KEPT_CONNECTION: Duration = Duration::from_secs(20);

/// First pause while the store is away; it doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// Longest pause while the store is away: changes after its return are seen so much later at most.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Keys with their values, in their order.
pub type Files = BTreeMap<String, String>;

/// How a burst of changes becomes one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    /// How long it must be quiet after a change.
    pub quiet: Duration,
    /// After how long nobody waits for that any more.
    pub longest: Duration,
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
pub struct Patience {
    pause: Option<Duration>,
    /// How it is said; none where others say it.
    say: Option<fn(&str)>,
}

impl Patience {
    /// One that says it by this.
    #[must_use]
    pub fn saying(say: fn(&str)) -> Self {
        Self {
            pause: None,
            say: Some(say),
        }
    }

    /// Waits before the next try; `meanwhile` says what holds until then.
    pub async fn wait(&mut self, meanwhile: &str, error: &SdkError) {
        self.wait_because(meanwhile, &error.chain()).await;
    }

    /// The same for a reason in words.
    pub async fn wait_because(&mut self, meanwhile: &str, why: &str) {
        let pause = self.pause.unwrap_or_else(|| {
            self.say(&format!("{meanwhile} until the store is back: {why}"));
            FIRST_PAUSE
        });
        self.pause = Some((pause * 2).min(LONGEST_PAUSE));
        sleep(pause).await;
    }

    /// The same, but gives a failure back that no waiting helps against: a refusal, or a certificate.
    pub async fn bear(&mut self, meanwhile: &str, failures: Failures) -> Result<(), Failures> {
        if !failures.may_pass() {
            return Err(failures);
        }
        self.wait(meanwhile, &failures.into_error()).await;
        Ok(())
    }

    /// The store has answered.
    pub fn answered(&mut self) {
        if self.pause.take().is_some() {
            self.say("the store is back");
        }
    }

    fn say(&self, what: &str) {
        if let Some(say) = self.say {
            say(what);
        }
    }
}

/// Follows some directories.
#[derive(Debug)]
pub struct Follower {
    store: EtcdClient,
    directories: Vec<String>,
    wait: Wait,
    watches: Option<Watches>,
    /// A change was seen, and what is there now was not read yet.
    is_due: bool,
    patience: Patience,
}

/// What is there, and which keys have gone since the last time because their time was over.
#[derive(Debug)]
pub struct Change {
    /// What is there.
    pub files: Files,
    /// Keys whose time was over since the last time.
    pub expired: Vec<String>,
}

impl Follower {
    /// A follower of these directories.
    pub fn new(store: &EtcdClient, directories: Vec<String>, wait: Wait) -> Self {
        Self {
            store: store.clone(),
            directories,
            wait,
            watches: None,
            is_due: false,
            patience: Patience::default(),
        }
    }

    /// The same without a word about a store that is away.
    #[must_use]
    pub fn silent(mut self) -> Self {
        self.patience = Patience::default();
        self
    }

    /// The same, which says by this that the store is away or back.
    #[must_use]
    pub fn saying(mut self, say: fn(&str)) -> Self {
        self.patience = Patience::saying(say);
        self
    }

    /// All files, at once at the first time and then after a change, or after [`LONGEST_WATCH`]. While the store is away it does
    /// not return. It may be dropped and called again. What is refused at the first time is a failure; later it may be allowed again.
    pub async fn next(&mut self) -> Result<Change, Failures> {
        if let Some(watches) = self.watches.as_ref().filter(|_| !self.is_due) {
            let has_changed = tokio::select! {
                () = watches.changes() => true,
                () = sleep(LONGEST_WATCH) => false,
            };
            // From here on it is known to whoever calls again.
            self.is_due = true;
            if has_changed {
                watches.is_quiet(self.wait).await;
            }
        }
        loop {
            match self.read().await {
                Ok((files, read)) => {
                    self.patience.answered();
                    self.is_due = false;
                    let watches = Watches::new(&self.store, read);
                    let old = self.watches.replace(watches);
                    let expired = old.map(|old| old.expired()).unwrap_or_default();
                    return Ok(Change { files, expired });
                }
                Err(failures) if self.watches.is_none() && !failures.may_pass() => return Err(failures),
                Err(failures) => {
                    let error = failures.into_error();
                    self.patience.wait("no change is seen", &error).await;
                }
            }
        }
    }

    /// What is there is to be given once more: it could not be used.
    pub fn again(&mut self) {
        self.is_due = true;
    }

    async fn read(&self) -> Result<(Files, BTreeMap<String, u64>), Failures> {
        let (mut all, mut read) = (Files::new(), BTreeMap::new());
        for directory in &self.directories {
            let (files, index) = list(&self.store, directory).await?;
            all.extend(files);
            read.insert(directory.clone(), index);
        }
        Ok((all, read))
    }
}

/// The files that are `key` or stand below it, and the index of the store at which it was so.
pub async fn list(store: &EtcdClient, key: &str) -> Result<(Files, u64), Failures> {
    let mut files = Files::new();
    match store.send(&KeysCall::get(key, true, true, false)).await {
        Ok(answer) => {
            note(answer.event.node, &mut files);
            Ok((files, answer.index))
        }
        Err(failures) => missing_at(&failures).map(|index| (files, index)).ok_or(failures),
    }
}

fn note(node: Node, files: &mut Files) {
    if let Some(value) = node.value {
        files.insert(node.key, value);
    }
    for node in node.nodes {
        note(node, files);
    }
}
