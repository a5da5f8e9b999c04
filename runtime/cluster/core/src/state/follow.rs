//! Keeps the view current by a feed, and waits for it to catch up for as long as it makes progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_futures::pace::Backoff;
use berth_futures::spawn_blocking;
use berth_sdk::{EtcdClient, SdkError};
use berth_services::follow::{Batch, FeedEnd, FeedRequest, Position};
use berth_wire::cluster::DIRECTORY;
use berth_wire::etcd::Node;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::view::{QuorumView, View};
use super::view_pace::{ViewPace, add_batches_until};
use super::{ClusterStore, MAX_HOSTS_OF_SMALL_CLUSTER, READ_BACKOFF};

/// From one attempt to open the feed to the next. It starts over after a feed that has lasted.
const FEED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
/// A feed that is silent for this long is reopened, because the member behind the relay may have died.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The same in a large cluster, where each new feed adds a handshake to a member's queue. A gateway there learns of
/// a dead member from its renewals.
const IDLE_TIMEOUT_OF_MANY: Duration = Duration::from_secs(6);
/// The time to reopen a silent feed.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time a failed quorum read is not repeated, even if keys keep arriving.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
/// The feed is not read on while so many batches wait for a view that is being made.
const MAX_QUEUED_BATCHES: usize = 256;

const FEED: FeedRequest<'static> = FeedRequest {
    key: DIRECTORY,
    idle_timeout: IDLE_TIMEOUT,
    quorum: true,
};

fn is_large(view: &View) -> bool {
    view.hosts.len() > MAX_HOSTS_OF_SMALL_CLUSTER as usize
}

fn idle_timeout(view: &View) -> Duration {
    if is_large(view) {
        IDLE_TIMEOUT_OF_MANY
    } else {
        IDLE_TIMEOUT
    }
}

/// A wait for the view fails once no key has arrived for this long.
fn stall_timeout(view: &View) -> Duration {
    idle_timeout(view) + REOPEN_TIMEOUT
}

/// What the follower reports besides the view, without waking all of its readers.
#[derive(Debug)]
pub(super) struct Progress {
    /// Never ahead of the view. `None` until that is loaded.
    position: watch::Receiver<Option<Position>>,
    /// Notified when the view is loaded, and when a host's record changes.
    pub(super) hosts: watch::Receiver<()>,
    /// Counts the keys that have arrived, also within a snapshot.
    received: Arc<AtomicU64>,
    /// Notified while this host waits to see a write of its own.
    own_write: Arc<Notify>,
}

pub(super) struct Follower {
    store: EtcdClient,
    views: watch::Sender<Arc<View>>,
    position: watch::Sender<Option<Position>>,
    hosts: watch::Sender<()>,
    received: Arc<AtomicU64>,
    own_write: Arc<Notify>,
}

impl Follower {
    pub(super) fn new(store: EtcdClient, views: watch::Sender<Arc<View>>) -> Self {
        Self {
            store,
            views,
            position: watch::Sender::default(),
            hosts: watch::Sender::default(),
            received: Arc::default(),
            own_write: Arc::default(),
        }
    }

    pub(super) fn progress(&self) -> Progress {
        Progress {
            position: self.position.subscribe(),
            hosts: self.hosts.subscribe(),
            received: Arc::clone(&self.received),
            own_write: Arc::clone(&self.own_write),
        }
    }

    /// Runs until the last receiver of the view is dropped.
    pub(super) async fn run(self) {
        let mut from = None;
        let mut backoff = FEED_BACKOFF;
        while !self.views.is_closed() {
            let started = Instant::now();
            match self.follow(from).await {
                Ok(reached) => from = reached,
                Err(error) => tracing::debug!(error = error.chain(), "the hosts of the cluster cannot be read"),
            }

            if started.elapsed() > stall_timeout(&self.views.borrow()) {
                backoff.reset();
            }
            sleep_until(started + backoff.next_delay()).await;
        }
    }

    /// Applies one feed until it ends, and returns the position of its last batch.
    async fn follow(&self, from: Option<Position>) -> Result<Option<Position>, SdkError> {
        let idle_timeout = idle_timeout(&self.views.borrow());
        let request = FeedRequest { idle_timeout, ..FEED };

        let opened = request.open(&self.store.clone().with_limit(idle_timeout), from).await?;
        let mut feed = opened.ok_or_else(no_feed_error)?;

        let (sender, batches) = mpsc::channel::<Batch>(MAX_QUEUED_BATCHES);
        let reading = async move {
            while let Some(batch) = feed.next(&self.received).await
                && sender.send(batch).await.is_ok()
            {}
        };
        Ok(tokio::join!(reading, self.publish_all(batches)).1)
    }

    /// Publishes the batches, and returns the position of the last. Those that queue up become one.
    async fn publish_all(&self, mut batches: mpsc::Receiver<Batch>) -> Option<Position> {
        let mut reached = None;
        let mut pace = ViewPace::new(Instant::now());

        while let Some(mut batch) = batches.recv().await {
            if !batch.events.is_empty() && is_large(&self.views.borrow()) {
                let hosts = self.views.borrow().hosts.len();
                let turn = pace.take_turn(hosts, Instant::now());
                add_batches_until(turn, &self.own_write, &mut batch, &mut batches).await;
            }

            let is_first = reached.replace(batch.position).is_none();
            if self.publish(batch, is_first).await.is_none() {
                break;
            }
        }
        reached
    }

    /// Applies a batch of store changes to the view, this host's cached cluster state, and then publishes the batch's
    /// position in the store's history. Returns `None` if the runtime shuts down.
    ///
    /// `is_first` marks the first batch after connecting to the store. Even if it is empty, it counts as a reload: it
    /// confirms the state after an interruption.
    async fn publish(&self, mut batch: Batch, is_first: bool) -> Option<()> {
        let position = batch.position;
        if is_first || !batch.events.is_empty() {
            let previous_view = Arc::clone(&self.views.borrow());
            let view = if let Some(nodes) = batch.snapshot.take() {
                let listing = Node {
                    nodes,
                    ..Node::default()
                };
                // Parsing a large state must not delay the heartbeat.
                spawn_blocking(move || View::from_listing(listing, position.index, &previous_view))
                    .await
                    .ok()?
            } else {
                let mut view = previous_view.with_events(&batch);
                if is_first {
                    view.reloads += 1;
                    view.state.version += 1;
                }
                view
            };

            let view = Arc::new(view);
            let replaced_view = self.views.send_replace(Arc::clone(&view));
            let have_hosts_changed = !replaced_view.hosts.ptr_eq(&view.hosts);
            if is_first || have_hosts_changed {
                self.hosts.send_replace(());
            }
        }

        // The position comes last, so that it is never ahead of the view.
        self.position
            .send_if_modified(|known| known.replace(position) != Some(position));
        Some(())
    }
}

impl ClusterStore {
    /// Call this with the index of each renewal of the lease, or `None` if its outcome is unknown.
    pub(crate) fn check_lag(&self, index: Option<u64>) {
        let position = *self.progress.position.borrow();
        match (index, position.map(|position| position.index)) {
            (Some(index), reached) => self.lag.observe(index, reached),
            (None, Some(reached)) => self.lag.observe_failure(reached),
            (None, None) => {}
        }
    }

    /// Waits for `work` for as long as keys keep arriving.
    async fn while_receiving<T>(&self, work: impl Future<Output = Option<T>>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        loop {
            let before = self.progress.received.load(Ordering::Relaxed);
            let limit = stall_timeout(&self.snapshot());
            match timeout(limit, &mut work).await {
                Ok(result) => return result,
                Err(_) if self.progress.received.load(Ordering::Relaxed) == before => return None,
                Err(_) => {}
            }
        }
    }

    /// Waits until the view has every change up to a store index. `None` if it stalls, or goes back in a restore.
    pub(crate) async fn wait_for_index(&self, index: u64) -> Option<()> {
        let mut positions = self.progress.position.clone();
        let reached = async {
            let mut last = None;
            loop {
                let now = positions.borrow_and_update().map(|position| position.index);
                if now >= Some(index) {
                    return Some(());
                }
                if now < last {
                    return None;
                }
                last = now;
                positions.changed().await.ok()?;
            }
        };
        self.while_receiving(reached).await
    }

    /// [`Self::wait_for_index`] for this host's own write, which does not wait for the view's turn.
    pub(super) async fn wait_for_own_write(&self, index: u64) -> Option<()> {
        let mut positions = self.progress.position.clone();
        let hurry = async {
            // Other hosts' writes may come first, each with a turn of its own.
            loop {
                self.progress.own_write.notify_one();
                positions.changed().await.ok()?;
            }
        };
        tokio::select! {
            biased;
            reached = self.wait_for_index(index) => reached,
            ended = hurry => ended,
        }
    }

    /// Waits until the view has every acknowledged write.
    async fn reach_end_of_feed(&self, client: &EtcdClient) -> Result<(), SdkError> {
        let reloads = self.snapshot().reloads;
        let from = *self.progress.position.borrow();
        let mut end = FEED.read_end(client, from).await?;

        // The member cannot continue from this position, so wait for the view to be reloaded, and ask again.
        if end == Some(FeedEnd::Snapshot) {
            let is_reloaded = |view: &View| (view.reloads != reloads).then_some(());
            let limit = stall_timeout(&self.snapshot());
            self.wait_for_cached_state(limit, is_reloaded).await;
            let from = *self.progress.position.borrow();
            end = FEED.read_end(client, from).await?;
        }

        match end {
            None => Err(no_feed_error()),
            Some(FeedEnd::Index(index)) => self.wait_for_index(index).await.ok_or_else(stalled_error),
            Some(FeedEnd::Snapshot) => Err(stalled_error()),
        }
    }

    /// The state as a majority confirms it. Costs one small request, whatever the size of the cluster.
    pub(crate) async fn quorum_view(&self) -> Result<QuorumView, SdkError> {
        self.quorum_view_with(&self.client).await
    }

    /// Like [`Self::quorum_view`], with a short timeout for callers that retry.
    pub(crate) async fn prompt_quorum_view(&self) -> Result<QuorumView, SdkError> {
        self.quorum_view_with(&self.writer).await
    }

    async fn quorum_view_with(&self, client: &EtcdClient) -> Result<QuorumView, SdkError> {
        self.reach_end_of_feed(client).await?;
        if self.snapshot().was_deleted {
            QuorumView::read(&self.client).await
        } else {
            Ok(QuorumView { view: self.snapshot() })
        }
    }

    /// Like [`Self::catch_up`], but outlasts an election.
    pub(crate) async fn confirm_view(&self) -> Option<()> {
        let caught_up = async {
            let deadline = Instant::now() + CONFIRM_TIMEOUT;
            let mut backoff = READ_BACKOFF;
            while self.catch_up().await.is_none() {
                if Instant::now() >= deadline {
                    return None;
                }
                backoff.wait().await;
            }
            Some(())
        };
        self.while_receiving(caught_up).await
    }

    /// Waits until the view has every record that a quorum read finds now. `None` without a majority or progress.
    pub(crate) async fn catch_up(&self) -> Option<()> {
        self.reach_end_of_feed(&self.writer).await.ok()
    }
}

fn no_feed_error() -> SdkError {
    SdkError::NoEndpoint(vec!["the member does not serve this host the changes".into()])
}

fn stalled_error() -> SdkError {
    SdkError::NoEndpoint(vec!["this host does not receive the latest changes".into()])
}
