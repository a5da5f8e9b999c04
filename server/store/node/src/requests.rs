//! Requests to the event loop, and the state it shares with request handlers.

use crate::backlog::{EventMemoryGuard, SlowReaderBacklog};
use crate::budget::{MemoryBudget, Permit};
use crate::clock::ClockOffsets;
use crate::config::ClientLimits;
use crate::keys_render;
use crate::membership::{ChangeOutcome, MembershipChange};
use crate::metrics::Metrics;
use crate::published::{Published, PublishedState};
use crate::send_cost::EventSendTimeAverage;
use crate::v3_shared::V3Shared;
use berth_replica::{LeaseQuery, Millis, Reply, ReplyError};
use berth_store::{Command, Event, Key, Kind, Position, Store, WatchId};
use bytes::Bytes;
use std::borrow::Cow;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::{Notify, mpsc, oneshot};

/// Estimated bytes that one write copies in the copy-on-write store while a reader holds the old version.
const COPY_BYTES_PER_CHANGE: u64 = 1 << 10;

/// A request to the event loop.
#[derive(Debug)]
pub(crate) enum Request {
    /// A write, which gets exactly one reply.
    Propose { command: Command, reply_tx: PendingReply },
    /// A linearizable read barrier: after the reply, local reads see all acknowledged writes. With a lease
    /// `query`, the reply is the lease's remaining time.
    QuorumRead {
        query: Option<LeaseQuery>,
        reply_tx: oneshot::Sender<Result<Millis, ReplyError>>,
    },
    /// Opens a watch.
    Watch {
        request: WatchRequest,
        reply_tx: oneshot::Sender<WatchResponse>,
    },
    /// Takes a snapshot of the whole state.
    Snapshot { reply_tx: oneshot::Sender<StateSnapshot> },
    /// A membership change or leadership transfer. Only the leader performs it.
    Change {
        request: MembershipChange,
        reply_tx: oneshot::Sender<ChangeOutcome>,
    },
    /// The snapshot thread finished, successfully or not.
    SnapshotDone { index: u64, saved: bool },
    /// Wakes the loop to check [`SharedNodeState::stage`] and the peer inbox.
    Wake,
}

/// A write's reply channel. It holds the write's memory permits until completion, even if the client disconnects.
#[derive(Debug)]
pub(crate) struct PendingReply {
    sender: oneshot::Sender<Reply>,
    _permits: [Permit; 2],
}

impl PendingReply {
    pub(crate) fn new(permits: [Permit; 2]) -> (PendingReply, oneshot::Receiver<Reply>) {
        let (sender, receiver) = oneshot::channel();
        (
            PendingReply {
                sender,
                _permits: permits,
            },
            receiver,
        )
    }

    pub(crate) fn send(self, reply: Reply) {
        // Ignore a send error: the client may have disconnected.
        drop(self.sender.send(reply));
    }
}

impl Request {
    /// Total size of the request's values.
    pub(crate) fn value_bytes(&self) -> usize {
        if let Request::Propose { command, .. } = self {
            value_bytes(command)
        } else {
            0
        }
    }
}

/// Total size of a command's values.
pub(crate) fn value_bytes(command: &Command) -> usize {
    if let Kind::V3(command) = &command.kind {
        return command.write.encoded_txn_bytes();
    }
    command.kind.puts().map(|put| put.value.len()).sum()
}

/// A copy-on-write clone of the store as of one applied log entry; cheap to create and to keep.
#[derive(Debug)]
pub(crate) struct StateSnapshot {
    pub(crate) store: Store,
    /// Index of the last applied log entry.
    pub(crate) applied: u64,
    pub(crate) term: u64,
}

/// The result of opening a watch.
#[derive(Debug)]
pub(crate) enum WatchResponse {
    /// The watch was opened at this store index, applied Raft index and term.
    Open {
        index: u64,
        applied: u64,
        term: u64,
        receiver: WatchReceiver,
    },
    /// The requested index is older than the retained history.
    Cleared { oldest: u64, requested: u64, index: u64 },
    /// The watch limit is reached.
    TooMany,
    /// The node is shutting down.
    ShuttingDown,
}

/// The phases of node shutdown, in order. A node never returns to an earlier phase.
pub(crate) mod stage {
    pub(crate) const SERVING: u8 = 0;
    /// Shutdown has begun: the event loop must close all watches.
    pub(crate) const CLOSING_WATCHES: u8 = 1;
    /// The event loop must exit after draining its queue.
    pub(crate) const STOPPING: u8 = 2;
}

/// State shared by the event loop and its handles.
#[derive(Debug)]
pub(crate) struct SharedNodeState {
    pub(crate) published: Published,
    pub(crate) metrics: Metrics,
    pub(crate) stage: AtomicU8,
    pub(crate) limits: ClientLimits,
    pub(crate) budget: Arc<MemoryBudget>,
    /// Accounts for data buffered for slow readers.
    pub(crate) backlog: Arc<SlowReaderBacklog>,
    pub(crate) send_cost: EventSendTimeAverage,
    pub(crate) v3: V3Shared,
    /// Notified when the member's own host turns to another member, which ends its watches here.
    pub(crate) bypassed: Notify,
    closed: Mutex<Vec<WatchId>>,
}

impl SharedNodeState {
    pub(crate) fn new(published: PublishedState, limits: ClientLimits) -> SharedNodeState {
        SharedNodeState {
            v3: V3Shared::new(published.view.v3(), limits.v3.quota_bytes),
            published: Published::new(published),
            metrics: Metrics::default(),
            stage: AtomicU8::new(stage::SERVING),
            limits,
            backlog: Arc::new(SlowReaderBacklog::new(limits.memory_shares().responses)),
            budget: Arc::new(MemoryBudget::new(limits.memory_shares())),
            send_cost: EventSendTimeAverage::default(),
            bypassed: Notify::new(),
            closed: Mutex::new(Vec::new()),
        }
    }

    /// Closes readers that keep too much old data in memory, and recomputes the v3 storage quota.
    /// `applied_bytes` is the total size of the applied log entries.
    pub(crate) fn enforce_memory_budget(&self, applied_bytes: u64) {
        let view = &self.published.load().view;
        let changes = view.index().saturating_add(view.v3().write_counts().puts);
        self.budget.limit_pinned_store_versions(
            applied_bytes.saturating_add(changes.saturating_mul(COPY_BYTES_PER_CHANGE)),
            view.memory_bytes(),
        );
        // Cap the v3 quota at the memory left for keys, so that the `NOSPACE` alarm and compaction trigger
        // before the memory limit starts rejecting writes.
        let others = view.memory_bytes() - view.v3().bytes() + berth_replica::MAX_ENTRY_BYTES as u64;
        self.v3.set_quota(
            self.limits
                .v3
                .quota_bytes
                .min(self.budget.shares.keys.saturating_sub(others)),
        );
    }

    /// Watches dropped by clients since the event loop last checked.
    pub(crate) fn closed_watches(&self) -> MutexGuard<'_, Vec<WatchId>> {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A notification sent to a watcher.
#[derive(Debug)]
pub(crate) struct WatchNotice {
    pub(crate) payload: WatchPayload,
    /// Counts part of a long queue towards the memory limit for slow readers.
    pub(crate) _queue_memory: Option<Box<EventMemoryGuard>>,
    pub(crate) last: bool,
}

/// The content of a watch notification.
#[derive(Debug)]
pub(crate) enum WatchPayload {
    Event(Arc<RenderedEvent>),
    /// The watcher has been sent all its events up to this index.
    Progress(u64),
    /// The same for a feed. A position is never inside a transaction.
    Position(Arc<Position>),
}

/// An event with lazily rendered JSON, shared by all its watchers.
#[derive(Debug)]
pub(crate) struct RenderedEvent {
    pub(crate) event: Arc<Event>,
    pub(crate) times: ClockOffsets,
    /// Number of watchers notified of this event; `previous_receivers` is the same count for the preceding event.
    pub(crate) receivers: AtomicU32,
    pub(crate) previous_receivers: u32,
    /// The event's JSON, counted towards the memory limit for slow readers until sent. `event` is not
    /// counted, since the v2 event history shares it.
    pub(crate) text: OnceLock<Bytes>,
    /// The same without `prevNode`.
    pub(crate) brief_text: OnceLock<Bytes>,
    /// Guard that counts the event's values towards the memory limit for slow readers. Set once the event
    /// waits behind others in a watcher's queue, since it may then outlive the v2 event history's copy.
    pub(crate) queued: OnceLock<EventMemoryGuard>,
    pub(crate) backlog: Arc<SlowReaderBacklog>,
}

/// An event's rendered JSON, counted towards the memory limit for slow readers until the last connection has sent it.
struct TrackedEventJson {
    text: Vec<u8>,
    _share: EventMemoryGuard,
}

impl AsRef<[u8]> for TrackedEventJson {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

/// An event's JSON that keeps the event available to other watchers while a connection sends it.
struct SharedJson {
    text: Bytes,
    _event: Arc<RenderedEvent>,
}

impl AsRef<[u8]> for SharedJson {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl RenderedEvent {
    /// Like [`Self::to_json`]. A large event is not rendered again while the result exists.
    pub(crate) fn into_json(self: Arc<Self>, kind: WatchKind) -> Bytes {
        const MIN_SHARED_BYTES: usize = 16 << 10;
        match self.to_json(kind) {
            text if text.len() < MIN_SHARED_BYTES => text,
            text => Bytes::from_owner(SharedJson { text, _event: self }),
        }
    }

    /// The event as JSON, with a trailing newline.
    pub(crate) fn to_json(&self, kind: WatchKind) -> Bytes {
        let omits_previous = kind != WatchKind::Client && self.event.prev.is_some();
        let text = if omits_previous { &self.brief_text } else { &self.text };
        let text = text.get_or_init(|| {
            let mut event = Cow::Borrowed(&*self.event);
            if omits_previous {
                event.to_mut().prev = None;
            }
            let text = keys_render::render_event(&event, self.times);
            let share = self.backlog.add_event(text.len());
            Bytes::from_owner(TrackedEventJson { text, _share: share })
        });
        text.clone()
    }

    pub(crate) fn track_queued_memory(&self) {
        let values = self
            .event
            .prev
            .iter()
            .chain([&self.event.node])
            .filter_map(|node| node.value.as_deref());
        self.queued
            .get_or_init(|| self.backlog.add_event(values.map(<[u8]>::len).sum()));
    }

    /// The approximate number of watchers that receive this event. The previous event's count is used as a
    /// lower bound, because the first watcher may call this before all others have been counted.
    pub(crate) fn watcher_count(&self) -> u32 {
        self.receivers.load(Ordering::Relaxed).max(self.previous_receivers)
    }
}

/// Who reads a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchKind {
    Client,
    /// A cache of Berth itself. It gets no `prevNode`, and the watch limit does not keep it out.
    Host,
    /// The same, with a position after each batch of events.
    Feed,
}

/// The parameters of a watch.
#[derive(Debug)]
pub(crate) struct WatchRequest {
    pub(crate) kind: WatchKind,
    pub(crate) key: Key,
    pub(crate) recursive: bool,
    pub(crate) stream: bool,
    pub(crate) since: Option<u64>,
    /// Interval in seconds between [`WatchPayload::Progress`] notifications.
    pub(crate) progress: Option<NonZeroU64>,
}

/// A connection's end of an open watch. Dropping it closes the watch.
#[derive(Debug)]
pub(crate) struct WatchReceiver {
    pub(crate) id: WatchId,
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) events: mpsc::Receiver<WatchNotice>,
}

impl Drop for WatchReceiver {
    fn drop(&mut self) {
        // No need to wake the event loop: it checks for closed watches on every iteration, at least once per tick.
        self.shared.closed_watches().push(self.id);
    }
}
