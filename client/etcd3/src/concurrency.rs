//! The services `Lock` and `Election`.

use crate::ResponseHeader;
use crate::kv::KeyValue;

messages! {
    /// Waits for a lock, which is held as long as the lease lives.
    LockRequest { 1 name: bytes, 2 lease: int64, }

    /// The key that holds the lock.
    LockResponse { 1 header: (one ResponseHeader), 2 key: bytes, }

    /// Gives a lock up.
    UnlockRequest { 1 key: bytes, }

    /// Waits to lead an election.
    CampaignRequest { 1 name: bytes, 2 lease: int64, 3 value: bytes, }

    /// What a leader proves its office with.
    LeaderKey { 1 name: bytes, 2 key: bytes, 3 rev: int64, 4 lease: int64, }

    /// The caller leads.
    CampaignResponse { 1 header: (one ResponseHeader), 2 leader: (one LeaderKey), }

    /// Asks who leads an election.
    LeaderRequest { 1 name: bytes, }

    /// The leader's key and value.
    LeaderResponse { 1 header: (one ResponseHeader), 2 kv: (one KeyValue), }

    /// Gives the office up.
    ResignRequest { 1 leader: (one LeaderKey), }

    /// Changes the leader's value.
    ProclaimRequest { 1 leader: (one LeaderKey), 2 value: bytes, }
}
