//! What the HTTP side holds of the event loop: a bounded way in, and the state as last published.

mod changes;

use crate::clock::Clock;
use crate::disk::{DiskFigures, FreeSpace, Identity};
use crate::metrics::Metrics;
use crate::peers::{Cluster, LogRoom};
use crate::requests::{Published, Request, Shared, StateSnapshot, WatchRequest, WatchResponse};
use berth_replica::{LeaseQuestion, Millis, Reply, ReplyError};
use berth_store::{Command, Kind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use tokio::sync::oneshot;

/// Requests that wait for the event loop; one more is refused with 503. As many as the replica takes.
pub(crate) const MAX_REQUESTS: usize = 4_096;

/// Bytes of request bodies held at a time, from the first byte read to the answer; beyond, requests are refused with 503.
const MAX_BODY_BYTES: usize = 64 << 20;

/// Why a request was turned away before the event loop saw it: certainly without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// What this member has is old: it was restored from a backup, and another cluster misses it.
    OldData,
    /// The disk has no room for more entries.
    DiskFull,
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
    bodies: Arc<AtomicUsize>,
}

/// Bytes of a request body that are accounted for; given back when dropped.
#[derive(Debug)]
pub(crate) struct Reserved {
    bodies: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.bodies.fetch_sub(self.bytes, Ordering::Relaxed);
    }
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
            bodies: Arc::default(),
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

    /// Accounts for a body before it is read.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reserved, Refusal> {
        let reserved = Reserved {
            bodies: Arc::clone(&self.bodies),
            bytes,
        };
        if self.bodies.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_BODY_BYTES {
            return Err(Refusal::Overloaded);
        }
        Ok(reserved)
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

    /// Carries out a write.
    pub(crate) async fn propose(&self, kind: Kind) -> Result<Reply, Refusal> {
        let sent = if self.takes(&kind) {
            let (answer, reply) = oneshot::channel();
            let command = Command::from(kind);
            self.send(Request::Propose { command, answer }).map(|()| reply)
        } else {
            Err(Refusal::DiskFull)
        };
        match sent {
            Ok(reply) => {
                Metrics::add(&self.shared.metrics.writes, 1);
                reply.await.map_err(|_| Refusal::Stopped)
            }
            Err(refusal) => {
                Metrics::add(&self.shared.metrics.refused_writes, 1);
                Err(refusal)
            }
        }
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
        self.send(Request::QuorumRead { question, answer })?;
        confirmed.await.map_err(|_| Refusal::Stopped)
    }

    /// Opens a watch.
    pub(crate) async fn watch(&self, request: WatchRequest) -> Result<WatchResponse, Refusal> {
        let (answer, opening) = oneshot::channel();
        self.send(Request::Watch { request, answer })?;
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

    fn send(&self, request: Request) -> Result<(), Refusal> {
        self.requests.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => Refusal::Overloaded,
            TrySendError::Disconnected(_) => Refusal::Stopped,
        })
    }
}
