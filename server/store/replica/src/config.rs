//! A replica's startup inputs: its identity, its limits and the state recovered from disk.

use crate::effect::SnapshotMeta;
use crate::input::Millis;
use berth_store::Store;
use raft::eraftpb::{Entry, HardState};

/// A replica's identity and configuration.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// This member's ID: nonzero, and one of `voters` unless that is empty. An ID is never reused in a
    /// cluster, nor used with a data directory that has lost its data.
    pub id: u64,
    /// The initial voters when bootstrapping a cluster; ignored once a snapshot provides the membership.
    /// Empty for a member added later, which learns the membership from the leader. Until then, the code
    /// running the replica asks the peers whether the member has been removed.
    pub voters: Vec<u64>,
    /// Unique to each start of this member (random in the node, derived from the seed in the simulator), so
    /// that responses to requests from before a restart are not mistaken for current ones.
    pub incarnation: u64,
    /// Seed for the randomized election timeouts; the same seed gives the same timeouts.
    pub seed: u64,
    /// Timeouts and size limits.
    pub limits: Limits,
}

/// A replica's limits. The defaults suit production; the simulator lowers some of them.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Interval between `Tick` inputs.
    pub tick_ms: Millis,
    /// The leader's heartbeat interval in ticks.
    pub heartbeat_ticks: usize,
    /// Minimum election timeout in ticks; the maximum is twice that.
    pub election_ticks: usize,
    /// Entries applied between two snapshots.
    pub snapshot_count: u64,
    /// Entries retained before the snapshot index, so that a returning member can catch up without a snapshot.
    pub catch_up_entries: u64,
    /// Byte limit for the log entries retained for a lagging member, and unless the state is much larger, for those
    /// between two snapshots. A member that receives a snapshot can catch up if at most this much is written during the
    /// transfer.
    pub log_bytes: u64,
    /// Maximum pending proposals; more are rejected with [`crate::ReplyError::Overloaded`].
    pub max_pending: usize,
    /// Maximum pending quorum reads; more are rejected with [`crate::ReplyError::Overloaded`].
    pub max_reads: usize,
    /// A request still pending after this time fails with [`crate::ReplyError::TimedOut`] (etcd v2: 5 s plus
    /// two election timeouts).
    pub request_timeout_ms: Millis,
    /// How much of the leader's log a learner must have to become a voter, in percent.
    pub promotion_percent: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            tick_ms: 100,
            heartbeat_ticks: 1,
            election_ticks: 10,
            snapshot_count: 10_000,
            catch_up_entries: 5_000,
            log_bytes: 256 << 20,
            max_pending: 4_096,
            max_reads: 16_384,
            request_timeout_ms: 7_000,
            promotion_percent: 90,
        }
    }
}

/// State recovered from disk. All defaults for a new member.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The last durable term, vote and commit. A commit below the snapshot's index is raised to it.
    pub hard_state: HardState,
    /// The newest durable snapshot.
    pub snapshot: Option<(SnapshotMeta, Store)>,
    /// The durable entries, contiguous. Entries covered by the snapshot are dropped.
    pub entries: Vec<Entry>,
}
