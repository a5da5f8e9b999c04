//! What the HTTP side holds of the event loop: a bounded way in, and the state as last published.

mod changes;
mod writes;

use crate::budget::WAIT_TIMEOUT;
use crate::clock::Clock;
use crate::disk::{DiskFigures, FreeSpace, Identity};
use crate::peers::{Cluster, LogRoom};
use crate::requests::{Published, Request, Shared, StateSnapshot, WatchRequest, WatchResponse};
use berth_replica::{LeaseQuestion, Millis, ReplyError};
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
pub(crate) enum Refusal {
    /// What this member has is old: it was restored from a backup, and another cluster misses it.
    OldData,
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
    room: FreeSpace,
    pub(crate) figures: Arc<DiskFigures>,
    /// Held while v2's history is being shortened.
    trimming: Arc<tokio::sync::Mutex<()>>,
}

impl Handle {
    pub(crate) fn new(
        requests: SyncSender<Request>,
        shared: Arc<Shared>,
        cluster: Arc<Cluster>,
        clock: Clock,
        room: FreeSpace,
        figures: Arc<DiskFigures>,
    ) -> Handle {
        Handle {
            requests,
            shared,
            identity: cluster.identity,
            cluster,
            clock,
            room,
            figures,
            trimming: Arc::default(),
        }
    }

    /// The state as of the last batch. A write that was answered is in it.
    pub(crate) fn published(&self) -> Arc<Published> {
        self.shared.published.load_full()
    }

    /// Whether the log can grow.
    pub(crate) fn has_room(&self) -> bool {
        self.room.is_left()
    }

    /// Whether clients are served from what this member has.
    pub(crate) fn admit(&self) -> Result<(), Refusal> {
        if self.cluster.serves_clients() {
            Ok(())
        } else {
            Err(Refusal::OldData)
        }
    }

    /// Whether a write can be taken. A member without room for more still passes them on to a leader that has some. Where the
    /// leader has none either, those are taken that keep alive what is there, for as long as they fit.
    fn takes(&self, kind: &Kind) -> bool {
        if self.room.is_left() {
            return true;
        }
        let published = self.shared.published.load();
        let status = &published.status;
        let room = if !self.room.takes_upkeep() {
            // A follower could forward the write, but would never apply it and respond.
            LogRoom::Nothing
        } else if self.cluster.is_several() && status.leader != status.id {
            self.cluster.room_of(status.leader)
        } else {
            LogRoom::Upkeep
        };
        match room {
            LogRoom::Left | LogRoom::Unknown => true,
            LogRoom::Upkeep => published.view.is_upkeep(kind),
            LogRoom::Nothing => false,
        }
    }

    /// A member that may end at this command, since its version may not know it. It is not to be proposed then.
    pub(crate) fn member_without(&self, kind: &Kind) -> Option<String> {
        let proved = self.shared.published.load().level;
        self.cluster.without_level(kind.level(), proved)
    }

    /// Waits until the published state contains every write answered before this call, by any member.
    pub(crate) async fn quorum_read(&self) -> Result<Result<(), ReplyError>, Refusal> {
        // States are published before their writes are answered: with nobody else to ask, what is published will do.
        if self.shared.published.load().status.reads_alone() {
            return Ok(Ok(()));
        }
        Ok(self.confirm(None).await?.map(drop))
    }

    /// The same, and the leader renews a lease of v3 or tells how many milliseconds it has left.
    pub(crate) async fn lease_read(
        &self,
        question: LeaseQuestion,
    ) -> Result<Result<Millis, ReplyError>, Refusal> {
        self.confirm(Some(question)).await
    }

    async fn confirm(&self, question: Option<LeaseQuestion>) -> Result<Result<Millis, ReplyError>, Refusal> {
        let (answer, confirmed) = oneshot::channel();
        self.enqueue(Request::QuorumRead { question, answer }).await?;
        confirmed.await.map_err(|_| Refusal::Stopped)
    }

    /// Opens a watch.
    pub(crate) async fn watch(&self, request: WatchRequest) -> Result<WatchResponse, Refusal> {
        let (answer, opening) = oneshot::channel();
        self.enqueue(Request::Watch { request, answer }).await?;
        opening.await.map_err(|_| Refusal::Stopped)
    }

    /// The whole state as it is now.
    pub(crate) async fn snapshot(&self) -> Result<StateSnapshot, Refusal> {
        let (answer, snapshot) = oneshot::channel();
        self.send(Request::Snapshot { answer })?;
        snapshot.await.map_err(|_| Refusal::Stopped)
    }

    /// Tells the event loop how far the node's end has come.
    pub(crate) fn advance(&self, stage: u8) {
        self.shared.stage.fetch_max(stage, Ordering::Relaxed);
        // A loop with a full queue is awake anyway, and one that has ended needs no waking.
        drop(self.requests.try_send(Request::Wake));
    }

    /// Like [`Handle::send`], but waits while the queue is full.
    async fn enqueue(&self, mut request: Request) -> Result<(), Refusal> {
        for _ in 0..WAIT_TIMEOUT.as_millis() / RETRY_INTERVAL.as_millis() {
            match self.requests.try_send(request) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(Refusal::Stopped),
                Err(TrySendError::Full(back)) => request = back,
            }
            Box::pin(tokio::time::sleep(RETRY_INTERVAL)).await;
        }
        Err(Refusal::Overloaded)
    }

    fn send(&self, request: Request) -> Result<(), Refusal> {
        self.requests.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => Refusal::Overloaded,
            TrySendError::Disconnected(_) => Refusal::Stopped,
        })
    }
}
