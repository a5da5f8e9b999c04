//! What the HTTP side holds of the event loop: a bounded way in, and the state as last published.

mod changes;
mod writes;

use crate::budget::WAIT_TIMEOUT;
use crate::clock::Clock;
use crate::disk::{DiskMetrics, FreeSpace, Identity};
use crate::peers::{Cluster, LogSpace};
use crate::requests::{Published, Request, Shared, StateSnapshot, WatchRequest, WatchResponse};
use berth_replica::{LeaseQuery, Millis, ReplyError};
use berth_store::Kind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;
use tokio::sync::oneshot;

/// Requests that wait for the event loop; further ones wait outside. As many as the replica takes.
pub(crate) const MAX_REQUESTS: usize = 4_096;

/// How often a request tries again that waits for the queue, or for a snapshot.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Why a request was turned away before the event loop saw it: certainly without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdmissionError {
    /// What this member has is old: it was restored from a backup, and another cluster misses it.
    StaleData,
    /// The disk has no room for more entries.
    DiskFull,
    /// The keys have used up their share of the memory.
    MemoryFull,
    /// Too many requests, or too many bytes of them, wait already.
    Overloaded,
    /// The event loop has ended.
    Stopped,
}

/// A handle on the event loop; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Handle {
    requests: SyncSender<Request>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) identity: Identity,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) clock: Clock,
    free_space: FreeSpace,
    pub(crate) metrics: Arc<DiskMetrics>,
    /// Held while v2's history is being shortened.
    trimming: Arc<tokio::sync::Mutex<()>>,
}

impl Handle {
    pub(crate) fn new(
        requests: SyncSender<Request>,
        shared: Arc<Shared>,
        cluster: Arc<Cluster>,
        clock: Clock,
        free_space: FreeSpace,
        metrics: Arc<DiskMetrics>,
    ) -> Handle {
        Handle {
            requests,
            shared,
            identity: cluster.identity,
            cluster,
            clock,
            free_space,
            metrics,
            trimming: Arc::default(),
        }
    }

    /// The state as of the last batch. A write that was answered is in it.
    pub(crate) fn published(&self) -> Arc<Published> {
        self.shared.published.load_full()
    }

    /// Whether the log can grow.
    pub(crate) fn has_disk_space(&self) -> bool {
        self.free_space.is_available()
    }

    /// Whether clients are served from what this member has.
    pub(crate) fn admit(&self) -> Result<(), AdmissionError> {
        if self.cluster.serves_clients() {
            Ok(())
        } else {
            Err(AdmissionError::StaleData)
        }
    }

    /// Whether a write can be taken. A member without room for more still passes them on to a leader that has some. Where the
    /// leader has none either, those are taken that keep alive what is there, for as long as they fit.
    fn accepts_write(&self, kind: &Kind) -> bool {
        if self.free_space.is_available() {
            return true;
        }
        let published = self.shared.published.load();
        let status = &published.status;
        let log_space = if !self.free_space.accepts_maintenance_writes() {
            // A follower could forward the write, but would never apply it and respond.
            LogSpace::Full
        } else if self.cluster.is_multi_member() && status.leader != status.id {
            self.cluster.peer_log_space(status.leader)
        } else {
            LogSpace::ReserveOnly
        };
        match log_space {
            LogSpace::Available | LogSpace::Unknown => true,
            LogSpace::ReserveOnly => published.view.is_essential(kind),
            LogSpace::Full => false,
        }
    }

    /// A member that may end at this command, since its version may not know it. It is not to be proposed then.
    pub(crate) fn incompatible_member(&self, kind: &Kind) -> Option<String> {
        let confirmed_level = self.shared.published.load().level;
        self.cluster.member_lacking_level(kind.level(), confirmed_level)
    }

    /// Waits until the published state contains every write answered before this call, by any member.
    pub(crate) async fn quorum_read(&self) -> Result<Result<(), ReplyError>, AdmissionError> {
        // States are published before their writes are answered: with nobody else to ask, what is published will do.
        if self.shared.published.load().status.can_read_locally() {
            return Ok(Ok(()));
        }
        Ok(self.confirm(None).await?.map(drop))
    }

    /// The same, and the leader renews a lease of v3 or tells how many milliseconds it has left.
    pub(crate) async fn lease_read(
        &self,
        query: LeaseQuery,
    ) -> Result<Result<Millis, ReplyError>, AdmissionError> {
        self.confirm(Some(query)).await
    }

    async fn confirm(&self, query: Option<LeaseQuery>) -> Result<Result<Millis, ReplyError>, AdmissionError> {
        let (reply_tx, confirmed) = oneshot::channel();
        self.enqueue(Request::QuorumRead { query, reply_tx }).await?;
        confirmed.await.map_err(|_| AdmissionError::Stopped)
    }

    /// Opens a watch.
    pub(crate) async fn watch(&self, request: WatchRequest) -> Result<WatchResponse, AdmissionError> {
        let (reply_tx, opening) = oneshot::channel();
        self.enqueue(Request::Watch { request, reply_tx }).await?;
        opening.await.map_err(|_| AdmissionError::Stopped)
    }

    /// The whole state as it is now.
    pub(crate) async fn snapshot(&self) -> Result<StateSnapshot, AdmissionError> {
        let (reply_tx, snapshot) = oneshot::channel();
        self.send(Request::Snapshot { reply_tx })?;
        snapshot.await.map_err(|_| AdmissionError::Stopped)
    }

    /// Tells the event loop how far the node's end has come.
    pub(crate) fn advance_shutdown(&self, stage: u8) {
        self.shared.stage.fetch_max(stage, Ordering::Relaxed);
        // A loop with a full queue is awake anyway, and one that has ended needs no waking.
        drop(self.requests.try_send(Request::Wake));
    }

    /// Like [`Handle::send`], but waits while the queue is full.
    async fn enqueue(&self, mut request: Request) -> Result<(), AdmissionError> {
        for _ in 0..WAIT_TIMEOUT.as_millis() / RETRY_INTERVAL.as_millis() {
            match self.requests.try_send(request) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(AdmissionError::Stopped),
                Err(TrySendError::Full(back)) => request = back,
            }
            Box::pin(tokio::time::sleep(RETRY_INTERVAL)).await;
        }
        Err(AdmissionError::Overloaded)
    }

    fn send(&self, request: Request) -> Result<(), AdmissionError> {
        self.requests.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => AdmissionError::Overloaded,
            TrySendError::Disconnected(_) => AdmissionError::Stopped,
        })
    }
}
