//! What the event loop is asked for, and what it shares with those who ask.

use crate::backlog::{Backlog, EventCharge};
use crate::budget::{Budget, Permit};
use crate::clock::ClockOffsets;
use crate::config::ClientLimits;
use crate::keys_render;
use crate::membership::{ChangeOutcome, MembershipChange};
use crate::metrics::Metrics;
use crate::send_cost::SendCost;
use crate::v3_shared::V3Shared;
use arc_swap::ArcSwap;
use berth_replica::{LeaseQuery, Millis, Reply, ReplyError, Status};
use berth_store::{Command, Event, Key, Kind, Store, View, WatchId};
use bytes::Bytes;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// What a change copies of a map that a reader still holds.
const COPY_BYTES_PER_CHANGE: u64 = 1 << 10;

/// One thing the event loop is asked for.
#[derive(Debug)]
pub(crate) enum Request {
    /// A write; answered once.
    Propose {
        command: Command,
        reply_tx: PendingReply,
    },
    /// A linearizable read; the view published when the answer comes may serve it. With a question about a lease, the
    /// answer is the time that it has left.
    QuorumRead {
        query: Option<LeaseQuery>,
        reply_tx: oneshot::Sender<Result<Millis, ReplyError>>,
    },
    /// A watch.
    Watch {
        request: WatchRequest,
        reply_tx: oneshot::Sender<WatchResponse>,
    },
    /// The whole state.
    Snapshot {
        reply_tx: oneshot::Sender<StateSnapshot>,
    },
    /// A change of the membership, or of the leader; only a leader makes one.
    Change {
        request: MembershipChange,
        reply_tx: oneshot::Sender<ChangeOutcome>,
    },
    /// A snapshot was written, or could not be.
    SnapshotDone { index: u64, saved: bool },
    /// Look at [`Shared::stage`].
    Wake,
}

/// The way back to a writer. It holds the write's memory until the end, also if the client leaves before.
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
        // Its client may have left.
        drop(self.sender.send(reply));
    }
}

impl Request {
    /// What of it can be large.
    pub(crate) fn value_bytes(&self) -> usize {
        if let Request::Propose { command, .. } = self {
            value_bytes(command)
        } else {
            0
        }
    }
}

/// The part of a write that can be large.
pub(crate) fn value_bytes(command: &Command) -> usize {
    if let Kind::V3(command) = &command.kind {
        return command.write.bytes();
    }
    command.kind.puts().map(|put| put.value.len()).sum()
}

/// The state as of one log entry; cheap to take and to keep.
#[derive(Debug)]
pub(crate) struct StateSnapshot {
    pub(crate) store: Store,
    /// The last log entry in it.
    pub(crate) applied: u64,
    pub(crate) term: u64,
}

/// The answer to a watch.
#[derive(Debug)]
pub(crate) enum WatchResponse {
    /// It is open. The numbers are those of the moment it began.
    Open {
        index: u64,
        applied: u64,
        term: u64,
        receiver: WatchReceiver,
    },
    /// The history does not reach back so far.
    Cleared { oldest: u64, requested: u64, index: u64 },
    /// There are as many as there may be.
    TooMany,
    /// The node is ending.
    ShuttingDown,
}

/// The state after a batch, for readers.
#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) view: View,
    pub(crate) status: Status,
    /// See [`berth_replica::Replica::level`].
    pub(crate) level: u16,
    pub(crate) times: ClockOffsets,
}

/// How far the node's end has come. Values only rise.
pub(crate) mod stage {
    pub(crate) const SERVING: u8 = 0;
    /// Watches are to end.
    pub(crate) const CLOSING_WATCHES: u8 = 1;
    /// The loop is to end, after what is queued.
    pub(crate) const STOPPING: u8 = 2;
}

/// What the event loop and its handles share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) published: ArcSwap<Published>,
    pub(crate) metrics: Metrics,
    pub(crate) stage: AtomicU8,
    pub(crate) limits: ClientLimits,
    pub(crate) budget: Arc<Budget>,
    /// What waits for slow readers.
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) send_cost: SendCost,
    pub(crate) v3: V3Shared,
    closed: Mutex<Vec<WatchId>>,
}

impl Shared {
    pub(crate) fn new(published: Published, limits: ClientLimits) -> Shared {
        Shared {
            v3: V3Shared::new(published.view.v3(), limits.v3.quota_bytes),
            published: ArcSwap::from_pointee(published),
            metrics: Metrics::default(),
            stage: AtomicU8::new(stage::SERVING),
            limits,
            backlog: Arc::new(Backlog::new(limits.shares().responses)),
            budget: Arc::new(Budget::new(limits.shares())),
            send_cost: SendCost::default(),
            closed: Mutex::new(Vec::new()),
        }
    }

    /// Follows the size of the state, after log entries of so many bytes.
    pub(crate) fn review_budget(&self, applied_bytes: u64) {
        let view = &self.published.load().view;
        let changes = view.index().saturating_add(view.v3().counts().puts);
        self.budget.check_pins(
            applied_bytes.saturating_add(changes.saturating_mul(COPY_BYTES_PER_CHANGE)),
            view.bytes(),
        );
        // The alarm and the compactor begin before the keys' share refuses a write.
        let others = view.bytes() - view.v3().bytes() + berth_replica::MAX_ENTRY_BYTES as u64;
        self.v3.set_quota(
            self.limits
                .v3
                .quota_bytes
                .min(self.budget.shares.keys.saturating_sub(others)),
        );
    }

    /// Watches that were let go of since the loop last looked.
    pub(crate) fn closed(&self) -> MutexGuard<'_, Vec<WatchId>> {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a watcher is sent.
#[derive(Debug)]
pub(crate) struct WatchNotice {
    pub(crate) payload: WatchPayload,
    pub(crate) last: bool,
}

/// What a notice says.
#[derive(Debug)]
pub(crate) enum WatchPayload {
    Event(Arc<RenderedEvent>),
    /// The watcher has been sent all its events up to this index.
    Progress(u64),
}

/// An event as its watchers are shown it: rendered by the first of them that sends it, for all.
#[derive(Debug)]
pub(crate) struct RenderedEvent {
    pub(crate) event: Arc<Event>,
    pub(crate) times: ClockOffsets,
    /// Watchers that were told of it, and of the event before it.
    pub(crate) receivers: AtomicU32,
    pub(crate) previous_receivers: u32,
    /// Accounted for while it waits for somebody. The event itself is in the history as well.
    pub(crate) text: OnceLock<Bytes>,
    /// Its values, once it stands behind other events. The history may drop it before it is rendered.
    pub(crate) queued: OnceLock<EventCharge>,
    pub(crate) backlog: Arc<Backlog>,
}

/// Keeps a text accounted for until the last connection has sent it.
struct EventText {
    text: Vec<u8>,
    _share: EventCharge,
}

impl AsRef<[u8]> for EventText {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl RenderedEvent {
    /// The document, with its newline.
    pub(crate) fn text(&self) -> Bytes {
        let text = self.text.get_or_init(|| {
            let text = keys_render::event(&self.event, self.times);
            let share = self.backlog.add_event(text.len());
            Bytes::from_owner(EventText { text, _share: share })
        });
        text.clone()
    }

    pub(crate) fn account_as_queued(&self) {
        let values = self
            .event
            .prev
            .iter()
            .chain([&self.event.node])
            .filter_map(|node| node.value.as_deref());
        self.queued
            .get_or_init(|| self.backlog.add_event(values.map(<[u8]>::len).sum()));
    }

    /// About how many watchers it goes to. The first of them may read this before the last is told, so the event before
    /// it counts as well.
    pub(crate) fn receivers(&self) -> u32 {
        self.receivers
            .load(Ordering::Relaxed)
            .max(self.previous_receivers)
    }
}

/// What a client asked to watch.
#[derive(Debug)]
pub(crate) struct WatchRequest {
    pub(crate) key: Key,
    pub(crate) recursive: bool,
    pub(crate) stream: bool,
    pub(crate) since: Option<u64>,
    /// Seconds between two notices of [`WatchPayload::Progress`].
    pub(crate) progress: Option<NonZeroU64>,
}

/// An open watch in a connection's hands; closed when dropped.
#[derive(Debug)]
pub(crate) struct WatchReceiver {
    pub(crate) id: WatchId,
    pub(crate) shared: Arc<Shared>,
    pub(crate) events: mpsc::Receiver<WatchNotice>,
}

impl Drop for WatchReceiver {
    fn drop(&mut self) {
        // Without a wake-up: the loop looks here at every turn, at the latest with its next tick.
        self.shared.closed().push(self.id);
    }
}
