//! Inputs to the replica state machine.

use crate::leases::LeaseQuery;
use crate::members::RaftMembershipChange;
use berth_store::{Command, Key, Store, WatchId};
use raft::eraftpb::{Entry, Message};

/// Monotonic milliseconds of the driver's clock. Only differences matter; it must never go back.
pub type Millis = u64;

/// A request ID chosen by the driver. It must not be reused while the request is pending; proposals and
/// quorum reads share one ID space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An input event. Inputs are handled in order.
#[derive(Debug)]
pub enum Input {
    /// A tick of the driver's timer, every [`crate::Limits::tick_ms`]. Drives elections, heartbeats, timeouts
    /// and expiry.
    Tick,
    /// A message from a peer. It is untrusted and is validated before Raft sees it. A `MsgSnapshot` passed
    /// here instead of as [`Input::Snapshot`] is dropped, because its data is missing.
    Message(Message),
    /// A snapshot message from the leader, with the snapshot data that the driver received and verified.
    Snapshot {
        /// The `MsgSnapshot` message.
        message: Message,
        /// The store state decoded from the received snapshot data, or an empty one if the driver calls
        /// [`crate::Replica::load_accepted_snapshot`].
        store: Box<Store>,
    },
    /// A write. Produces exactly one [`crate::Effect::Reply`].
    Propose {
        /// Request ID, echoed in the reply.
        id: RequestId,
        /// The command to apply. The leader overwrites its cluster timestamp.
        command: Command,
    },
    /// A membership change; leader only. Produces exactly one [`crate::Effect::ChangeReply`].
    ChangeMembers {
        /// Request ID, echoed in the reply; shares the ID space with writes.
        id: RequestId,
        /// The membership change to propose.
        change: RaftMembershipChange,
    },
    /// Transfers leadership if this member is the leader, for example before shutdown.
    /// [`crate::Effect::LeaderChanged`] signals success; if it does not come within an election timeout, this
    /// member stays leader. Writes are rejected during the transfer.
    TransferLeader {
        /// The voter to transfer leadership to. `None` picks the most up-to-date voter.
        to: Option<u64>,
    },
    /// A peer rejected this member's message because this member was permanently removed. The driver must
    /// verify that the rejection came from a member.
    Removed {
        /// ID of the peer that notified this member of its removal from the cluster.
        by: u64,
    },
    /// A linearizable read. Produces exactly one [`crate::Effect::ReadReady`] or [`crate::Effect::ReadFailed`].
    QuorumRead {
        /// Request ID, echoed in the reply.
        id: RequestId,
    },
    /// A linearizable read that renews a v3 lease or queries its TTL. Produces exactly one
    /// [`crate::Effect::LeaseReady`] or [`crate::Effect::ReadFailed`]. Allowed only when all members support
    /// v3.
    LeaseRead {
        /// Request ID, echoed in the reply.
        id: RequestId,
        /// The v3 lease to look up, and whether to renew it or only read its remaining TTL.
        query: LeaseQuery,
    },
    /// Opens a watch. Scanning the history and registering the watch are atomic, so no event is missed.
    /// Immediately produces [`crate::Effect::WatchOpened`] or [`crate::Effect::WatchCleared`].
    Watch {
        /// A watch ID chosen by the driver; must not be in use.
        id: WatchId,
        /// The key to watch.
        key: Key,
        /// Whether to include events on descendants of the key.
        recursive: bool,
        /// Whether the watch stays open after its first event.
        stream: bool,
        /// The first index of interest; `None` means from now on.
        since: Option<u64>,
    },
    /// Closes a watch; an unknown one is ignored.
    Unwatch {
        /// The watch to close.
        id: WatchId,
    },
    /// Forwarded proposals that were definitely never sent to the leader; they are proposed again.
    Repropose {
        /// The entries to propose again, from a `MsgPropose` that could not be sent to the leader.
        entries: Vec<Entry>,
    },
    /// Forwarded proposals that the leader has refused, because its disk is full. Only their `context` is read.
    Refused {
        /// The entries, from a `MsgPropose`, that no leader has appended or ever will.
        entries: Vec<Entry>,
    },
    /// Has a leader write its cluster time to the log if a key has a TTL, so that a restart does not extend that.
    RecordTime,
    /// The `Persist` with this number and all earlier ones are on disk (synced, if requested).
    Persisted {
        /// Sequence number of the completed WAL write ([`crate::Persist::number`]).
        number: u64,
    },
    /// Asks for an [`crate::Effect::TakeSnapshot`] before one is due, because the disk is short of space.
    RequestSnapshot,
    /// The snapshot requested by [`crate::Effect::TakeSnapshot`] is durable.
    SnapshotSaved {
        /// The snapshot's index.
        index: u64,
    },
    /// The snapshot could not be written; the next one is tried after another `snapshot_count` entries.
    SnapshotFailed {
        /// The log index of the snapshot that could not be written.
        index: u64,
    },
    /// Reports whether lease renewals can be written to disk on both this member and the leader (initially
    /// true). While a full disk prevents that, this member pauses cluster time, so that leases keep their
    /// remaining TTL instead of expiring.
    Renewals {
        /// Whether lease renewals can currently be written to disk.
        possible: bool,
    },
    /// The outcome of an [`crate::Effect::SendSnapshot`]. Must always be reported, even if the connection is
    /// lost: replication to that member is paused until then.
    SnapshotSent {
        /// ID of the member that the snapshot was sent to.
        to: u64,
        /// The log index of the snapshot that was sent.
        index: u64,
        /// Whether the snapshot was delivered.
        delivered: bool,
    },
    /// A peer's process is down: its host closed all connections and refuses new ones. Do not report a peer
    /// that is merely unresponsive. If the peer was the leader, an election starts immediately; if it is in
    /// fact alive, the members that still hear from it keep it as leader.
    PeerDown {
        /// ID of the member whose process is down.
        peer: u64,
    },
    /// A message to this peer could not be sent. Reported at most once per tick and peer.
    Unreachable {
        /// ID of the unreachable member.
        peer: u64,
    },
}
