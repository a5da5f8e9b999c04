//! The HTTP layer's handle to the event loop: a bounded request queue and the last published state.

mod changes;
mod container_share;
mod writes;

use crate::budget::{MEMORY_WAIT_TIMEOUT, SMALL_REQUEST_BYTES};
use crate::clock::Clock;
use crate::disk::{DiskMetrics, FreeSpace, Identity};
use crate::peers::{Cluster, LogSpace};
use crate::published::PublishedState;
use crate::requests::{Request, SharedNodeState, StateSnapshot, WatchRequest, WatchResponse};
use berth_replica::{LeaseQuery, Millis, ReplyError};
use berth_store::Kind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;
use tokio::sync::oneshot;

/// Capacity of the request queue, matching the replica's limit. Further senders wait.
pub(crate) const MAX_QUEUED_REQUESTS: usize = 4_096;

/// Retry interval while a request waits for queue capacity or for a snapshot to finish.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Why a request was rejected before it reached the log. The request had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdmissionError {
    /// This member's data is stale: it was restored from a backup, while its original cluster is still
    /// running and lists it as a member.
    StaleData,
    /// The disk has no space for more entries.
    DiskFull,
    /// The stored keys and values have reached their memory limit.
    MemoryFull,
    /// The store is half full, and the rest is not for containers.
    HalfFull,
    /// Too many requests or request bytes are already queued.
    Overloaded,
    /// The event loop has stopped.
    Stopped,
}

/// A handle on the event loop; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Handle {
    requests: SyncSender<Request>,
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) identity: Identity,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) clock: Clock,
    pub(crate) free_space: FreeSpace,
    pub(crate) metrics: Arc<DiskMetrics>,
    /// Lock that lets only one task at a time trim the v2 event history.
    trimming: Arc<tokio::sync::Mutex<()>>,
}

impl Handle {
    pub(crate) fn new(
        requests: SyncSender<Request>,
        shared: Arc<SharedNodeState>,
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

    /// The latest read-only copy of the store and Raft status. Includes every acknowledged write.
    pub(crate) fn latest_state(&self) -> Arc<PublishedState> {
        self.shared.published.load_full()
    }

    /// Whether the WAL has disk space to grow.
    pub(crate) fn has_disk_space(&self) -> bool {
        self.free_space.is_available()
    }

    /// Whether the keys' share of the memory budget has space for a small write.
    pub(crate) fn has_memory_for_keys(&self) -> bool {
        let used = self.shared.published.load().view.memory_bytes();
        used + SMALL_REQUEST_BYTES as u64 <= self.shared.budget.shares.keys
    }

    /// Fails if this member's data is known to be stale, as after a restore while its old cluster kept running.
    pub(crate) fn check_serves_clients(&self) -> Result<(), AdmissionError> {
        if self.cluster.serves_clients() {
            Ok(())
        } else {
            Err(AdmissionError::StaleData)
        }
    }

    /// Whether disk space permits this write. A follower with a full disk still forwards writes to a leader
    /// that has space. If the leader is full too, only renewals and deletes are accepted, as long as they
    /// fit. The leader decides again about what is forwarded ([`crate::forwarded_writes`]).
    fn accepts_write(&self, kind: &Kind) -> bool {
        if self.free_space.is_available() {
            return true;
        }
        let published = self.shared.published.load();
        let status = &published.status;
        let log_space = if !self.free_space.accepts_maintenance_writes() {
            // The local WAL is completely full. A follower could still forward the write, but could never
            // store and apply it, and so would never respond.
            LogSpace::Full
        } else if self.cluster.is_multi_member() && status.leader != status.id {
            self.cluster.peer_log_space(status.leader)
        } else {
            LogSpace::ReserveOnly
        };
        match log_space {
            LogSpace::Available | LogSpace::Unknown => true,
            LogSpace::ReserveOnly => published.view.is_allowed_on_full_disk(kind),
            LogSpace::Full => false,
        }
    }

    /// Waits until local reads see every write that any member acknowledged before this call.
    pub(crate) async fn quorum_read(&self) -> Result<Result<(), ReplyError>, AdmissionError> {
        // A sole voter needs no quorum round trip: it makes each write visible to readers before acknowledging it.
        if self.shared.published.load().status.can_read_locally() {
            return Ok(Ok(()));
        }
        Ok(self.request_quorum_read(None).await?.map(drop))
    }

    /// A quorum read in which the leader also renews a v3 lease or reports its remaining milliseconds.
    pub(crate) async fn lease_read(&self, query: LeaseQuery) -> Result<Result<Millis, ReplyError>, AdmissionError> {
        self.request_quorum_read(Some(query)).await
    }

    async fn request_quorum_read(
        &self,
        query: Option<LeaseQuery>,
    ) -> Result<Result<Millis, ReplyError>, AdmissionError> {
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

    /// A snapshot of the current state.
    pub(crate) async fn snapshot(&self) -> Result<StateSnapshot, AdmissionError> {
        let (reply_tx, snapshot) = oneshot::channel();
        self.send(Request::Snapshot { reply_tx })?;
        snapshot.await.map_err(|_| AdmissionError::Stopped)
    }

    /// Advances the event loop's shutdown stage.
    pub(crate) fn advance_shutdown(&self, stage: u8) {
        self.shared.stage.fetch_max(stage, Ordering::Relaxed);
        // Ignore a failed wakeup: if the queue is full the event loop is already awake, and if it is closed
        // the loop has stopped.
        drop(self.requests.try_send(Request::Wake));
    }

    /// Like [`Handle::send`], but waits while the queue is full.
    async fn enqueue(&self, mut request: Request) -> Result<(), AdmissionError> {
        for _ in 0..MEMORY_WAIT_TIMEOUT.as_millis() / RETRY_INTERVAL.as_millis() {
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
