//! Errors returned by the replica.

use berth_store::StoreError;

/// The replica could not be created from the recovered state.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// This member is not in the configured membership.
    #[error("member {id:x} is not one of the voters")]
    NotAVoter {
        /// ID of the member that is missing from the voters.
        id: u64,
    },
    /// There is a gap between the snapshot and the log, or within the log.
    #[error("log entry {found} follows {after}: entries are missing in between")]
    Gap {
        /// The last index before the gap.
        after: u64,
        /// The first log index after the gap.
        found: u64,
    },
    /// The durable commit index is beyond the durable log: entries that were acknowledged are gone.
    #[error("commit index {commit} is beyond the last log entry {last}")]
    CommitBeyondLog {
        /// The durable commit index.
        commit: u64,
        /// Index of the last entry in the recovered log.
        last: u64,
    },
    /// Raft rejected a configured limit.
    #[error("raft refused the configuration")]
    Raft(#[source] raft::Error),
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ReplyError {
    /// The entry was applied but the keyspace rejected the command; it had no effect.
    #[error("{0}")]
    Store(StoreError),
    /// No leader is known; definitely not applied.
    #[error("no leader")]
    NoLeader,
    /// Too many pending requests; definitely not applied.
    #[error("too many requests")]
    Overloaded,
    /// Raft dropped the proposal (leadership transfer in progress, or too many uncommitted bytes); definitely
    /// not applied.
    #[error("proposal dropped")]
    Dropped,
    /// The leader's disk has no space for this forwarded write; definitely not applied.
    #[error("the leader's disk is full")]
    DiskFull,
    /// Another leader's entry overwrote the proposal; definitely not applied.
    #[error("leader changed before the write was committed")]
    Superseded,
    /// The request timed out; it may have been applied, or may be applied later.
    #[error("request timed out")]
    TimedOut,
    /// This member skipped the entry by installing a snapshot; it may have been applied.
    #[error("outcome unknown, this member caught up by a snapshot")]
    Unknown,
    /// The encoded command exceeds the entry size limit; definitely not applied.
    #[error("request is too large")]
    TooLarge,
}

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader can change the membership. Not applied; retry on `leader` (0 if unknown).
    #[error("not the leader, which is {leader:x}")]
    NotLeader {
        /// The leader's id.
        leader: u64,
    },
    /// The leader has not yet committed an entry in its term; not applied.
    #[error("the leader is not ready")]
    NotReady,
    /// Another membership change is in progress; not applied.
    #[error("another membership change is in progress")]
    InProgress,
    /// No member has this ID; not applied.
    #[error("no such member: {id:x}")]
    Unknown {
        /// The member ID.
        id: u64,
    },
    /// The ID belongs to a removed member and cannot be reused; not applied.
    #[error("member permanently removed: {id:x}")]
    Removed {
        /// The member ID.
        id: u64,
    },
    /// The member already exists; not applied.
    #[error("member already there: {id:x}")]
    Exists {
        /// The member ID.
        id: u64,
    },
    /// Another member uses this peer URL; not applied.
    #[error("peer URL {url} exists")]
    PeerUrlExists {
        /// The conflicting URL.
        url: String,
    },
    /// The member is not a learner; not applied.
    #[error("member {id:x} is not a learner")]
    NotALearner {
        /// The member ID.
        id: u64,
    },
    /// The member is not a voter; not applied.
    #[error("member {id:x} is not a voter")]
    NotAVoter {
        /// The member ID.
        id: u64,
    },
    /// The learner lags too far behind or is unresponsive; not applied.
    #[error("member {id:x} has not caught up: it has {matched} of at least {needed} entries, or is silent")]
    NotCaughtUp {
        /// ID of the lagging learner.
        id: u64,
        /// The learner's match index.
        matched: u64,
        /// The match index that the learner needs for promotion.
        needed: u64,
    },
    /// Too few members are up for a quorum before or after the change; not applied.
    #[error("only {up} of {needed} members of a quorum are up")]
    QuorumAtRisk {
        /// Number of recently active members.
        up: usize,
        /// The quorum size.
        needed: usize,
    },
    /// The last voter cannot be removed; not applied.
    #[error("member {id:x} is the last voter")]
    LastVoter {
        /// The member ID.
        id: u64,
    },
    /// The cluster is at its member limit; not applied.
    #[error("the cluster has {limit} members already")]
    TooMany {
        /// The maximum number of members.
        limit: usize,
    },
    /// A name or URL is too long, or there are too many URLs; not applied.
    #[error("the name or the URLs of member {id:x} are too long")]
    TooLarge {
        /// The member ID.
        id: u64,
    },
    /// Raft dropped the proposal; not applied.
    #[error("membership change dropped")]
    Dropped,
    /// Another leader's entry overwrote the proposal; not applied.
    #[error("leader changed before the membership change was committed")]
    Superseded,
    /// The change timed out; it may have been applied, or may be applied later.
    #[error("membership change timed out")]
    TimedOut,
    /// This member skipped the entry by installing a snapshot; the change may have been applied.
    #[error("outcome unknown, this member caught up by a snapshot")]
    OutcomeUnknown,
}

/// An unrecoverable replica error.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    /// A committed entry cannot be decoded: it is corrupt or was written by a newer version.
    #[error("committed entry {index} does not decode")]
    Entry {
        /// The entry's index.
        index: u64,
        /// The decoding error.
        #[source]
        source: CodecError,
    },
    /// Raft rejected a committed membership change.
    #[error("committed entry {index} is an invalid membership change")]
    Membership {
        /// The entry's index.
        index: u64,
        /// The error from Raft.
        #[source]
        source: raft::Error,
    },
    /// Raft returned an error that no input should be able to cause.
    #[error("raft failed")]
    Raft(#[source] raft::Error),
    /// Raft installed a snapshot whose data was never provided.
    #[error("snapshot at {index} has no state")]
    MissingState {
        /// The snapshot's index.
        index: u64,
    },
}

/// A decoding error.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The encoded entry or message exceeds its size limit.
    #[error("{bytes} bytes exceed the limit of {limit}")]
    TooLarge {
        /// Size of the oversized entry or message, in bytes.
        bytes: usize,
        /// The size limit that was exceeded, in bytes.
        limit: usize,
    },
    /// Not a protocol buffer of the expected type.
    #[error("malformed")]
    Malformed(#[source] prost::DecodeError),
    /// The entry's origin field, which identifies the request that proposed it, is not 16 bytes long.
    #[error("origin has {bytes} bytes")]
    Origin {
        /// Actual length of the entry's origin field, in bytes.
        bytes: usize,
    },
    /// Invalid encoding of a membership or membership change.
    #[error("membership does not decode")]
    Membership,
    /// The entry's command cannot be decoded.
    #[error("command does not decode")]
    Command(#[source] berth_store::CodecError),
}
