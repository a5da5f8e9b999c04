//! Effects: the actions, such as disk writes and sending messages, that a replica asks its caller to perform.

use crate::error::{ChangeError, FatalError, ReplyError};
use crate::input::{Millis, RequestId};
use crate::members::Membership;
use berth_store::{ApplyOutcome, Event, Keyspace, Store, WatchId};
use raft::StateRole;
use raft::eraftpb::{Entry, HardState, Message};
use std::sync::Arc;

/// An action, such as I/O, that the replica asks its caller to perform. Effects are executed in the order
/// returned; `Persist`s may run in the background as long as they stay in order relative to each other.
#[derive(Debug)]
pub enum Effect {
    /// Write to the WAL, then send [`Persist::send_after`], then report [`crate::Input::Persisted`].
    Persist(Persist),
    /// Send to `message.to` immediately, without waiting for the disk. The message may be lost, duplicated or
    /// reordered.
    Send(Message),
    /// Send this `MsgSnapshot` together with the snapshot, then report [`crate::Input::SnapshotSent`].
    SendSnapshot {
        /// The Raft message, without the snapshot data.
        message: Message,
        /// The snapshot's index, to be passed back in `SnapshotSent`.
        index: u64,
        /// The store state to send; encoding it may be slow.
        store: Box<Store>,
    },
    /// The reply to an [`crate::Input::Propose`]; exactly one per proposal.
    Reply(Reply),
    /// The quorum read is confirmed, and may be served from [`crate::Replica::view`] as it is after this
    /// batch of effects.
    ReadReady {
        /// The ID of the [`crate::Input::QuorumRead`].
        id: RequestId,
    },
    /// Like `ReadReady`, for a lease renewal or remaining-TTL query. If the lease still exists in the store,
    /// any requested renewal succeeded.
    LeaseReady {
        /// The ID of the [`crate::Input::LeaseRead`].
        id: RequestId,
        /// Lower bound on the lease's remaining TTL. It exceeds the granted TTL if the lease was created
        /// after the leader handled this read.
        left_ms: Millis,
    },
    /// The v3 keyspace just before a compaction, so that up-to-date watches can still read the events that
    /// the compaction removes. The caller then frees it off the hot path.
    PreCompactionKeyspace(Arc<Keyspace>),
    /// The contents of removed v2 directories, for the caller to free off the hot path.
    Free(berth_store::RemovedNodes),
    /// The quorum read could not be confirmed in time.
    ReadFailed {
        /// The ID of the [`crate::Input::QuorumRead`].
        id: RequestId,
        /// Why the quorum read failed.
        error: ReplyError,
    },
    /// The watch is open. Matching events from the history follow as `Notify` in the same batch.
    WatchOpened {
        /// The ID of the [`crate::Input::Watch`].
        watch: WatchId,
        /// The current store index (the response's `X-Etcd-Index`).
        index: u64,
        /// The applied Raft index (`X-Raft-Index`).
        applied: u64,
        /// The current term (`X-Raft-Term`).
        term: u64,
    },
    /// Events for one or more watches.
    Notify {
        /// The watches to notify.
        watches: Vec<WatchId>,
        /// The events to deliver to each of them, in order.
        events: Vec<Arc<Event>>,
        /// Whether this closes the watches. If so, there is only one event.
        last: bool,
    },
    /// The watch requested events that are no longer in the history and is closed (error 401). This can also
    /// happen to an open watch when this member installs a snapshot.
    WatchCleared {
        /// The closed watch.
        watch: WatchId,
        /// The oldest index still in the v2 event history.
        oldest: u64,
        /// The index from which the watch asked to start.
        requested: u64,
        /// The current store index.
        index: u64,
    },
    /// Write this snapshot to disk in the background, then report [`crate::Input::SnapshotSaved`] or
    /// `SnapshotFailed`. At most one is in progress.
    TakeSnapshot {
        /// The snapshot's log position and membership.
        meta: SnapshotMeta,
        /// A cheap clone of the store, to be written as the snapshot.
        store: Box<Store>,
    },
    /// The replica no longer needs the log up to and including `through`, so it may be deleted from disk, now or later.
    Compact {
        /// The last index that may be discarded.
        through: u64,
    },
    /// The leader changed (0: no leader). Emitted on every change.
    LeaderChanged {
        /// The leader's id, 0 if unknown.
        leader: u64,
        /// The current term.
        term: u64,
    },
    /// The reply to an [`crate::Input::ChangeMembers`]; exactly one per request.
    ChangeReply(ChangeReply),
    /// The membership changed; read it from [`crate::Replica::membership`].
    MembershipChanged,
    /// Tell a removed member of its removal, so that it receives [`crate::Input::Removed`]. Only a leader
    /// emits this, whenever that member sends it a message, so a lost notification is repeated. If the
    /// removed member knows no leader, the code running its replica must contact the other members.
    NotifyRemoved {
        /// The removed member.
        to: u64,
    },
    /// This member was permanently removed and its peers no longer need it for a quorum. The replica accepts
    /// no further input; its caller logs the reason and exits.
    Removed,
    /// Unrecoverable error. The replica accepts no further input; its caller logs the reason and exits.
    Fatal(FatalError),
}

/// One WAL write, covered by a single fsync.
#[derive(Debug)]
pub struct Persist {
    /// Sequence number; strictly increasing across `Persist`s.
    pub number: u64,
    /// A received snapshot, persisted first (data and metadata). It invalidates all previously written
    /// entries, including those after its index, because they belong to a divergent log.
    pub snapshot: Option<(SnapshotMeta, Box<Store>)>,
    /// Contiguous entries; they overwrite the log from the first entry's index on.
    pub entries: Vec<Entry>,
    /// The newest term, vote and commit, if they changed.
    pub hard_state: Option<HardState>,
    /// If `false`, only ordering matters: `Persisted` may be reported before the write reaches the disk.
    pub must_sync: bool,
    /// Messages that depend on this write; send them only after it is durable.
    pub send_after: Vec<Message>,
}

/// The reply to a proposal.
#[derive(Debug)]
pub struct Reply {
    /// The ID of the [`crate::Input::Propose`].
    pub id: RequestId,
    /// The result. `Err(ReplyError::Store(_))` means the entry was applied but the keyspace rejected the command.
    pub outcome: Result<ApplyOutcome, ReplyError>,
    /// The store index at the time of the reply.
    pub index: u64,
    /// The applied Raft index at the time of the reply.
    pub applied: u64,
    /// The current term.
    pub term: u64,
}

/// The reply to a membership change.
#[derive(Debug)]
pub struct ChangeReply {
    /// The ID of the [`crate::Input::ChangeMembers`].
    pub id: RequestId,
    /// Whether the membership change was applied. Replacing a member counts as applied once Raft enters joint
    /// consensus, which it then leaves automatically.
    pub outcome: Result<(), ChangeError>,
}

/// Snapshot metadata: the log position and membership of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry the snapshot contains.
    pub index: u64,
    /// The term of the snapshot's last entry.
    pub term: u64,
    /// The voters at the snapshot's index.
    pub voters: Vec<u64>,
    /// The full membership at the snapshot's index. Empty in snapshots from older versions, which record only `voters`.
    pub membership: Membership,
    /// The highest command set version ([`berth_store::Kind::feature_level`]) committed up to the snapshot's index;
    /// all members support it. 0 in snapshots from older releases.
    pub level: u16,
}

impl SnapshotMeta {
    /// The membership, falling back to `voters` for snapshots from older versions.
    pub(crate) fn effective_membership(&self) -> Membership {
        if self.membership.is_empty() {
            Membership::bootstrap(&self.voters)
        } else {
            self.membership.clone()
        }
    }
}

/// The replica's Raft status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member's ID.
    pub id: u64,
    /// The current leader's ID (possibly this member's), or 0 if unknown.
    pub leader: u64,
    /// The Raft role.
    pub role: StateRole,
    /// The current term.
    pub term: u64,
    /// The highest known commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The last log index, durable or not.
    pub last: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// Whether reads and writes can be served: a leader is known and, if it is this member, it has applied
    /// the first entry of its term.
    pub ready: bool,
    /// Whether this member is the only voter. Its state then contains every acknowledged write, and no other
    /// member can have accepted one.
    pub sole_voter: bool,
}

impl Status {
    /// Whether reading the applied state is linearizable without contacting any peer.
    pub fn can_read_locally(&self) -> bool {
        self.sole_voter && self.ready && self.role == StateRole::Leader
    }
}
