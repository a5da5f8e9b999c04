//! Messages of the etcd v3 `Lock` and `Election` services.

use crate::ResponseHeader;
use crate::kv::KeyValue;

messages! {
    /// Waits to acquire a lock, which is held while the lease is alive.
    LockRequest { 1 name: bytes, 2 lease: int64, }

    /// The key that represents ownership of the lock.
    LockResponse { 1 header: (one ResponseHeader), 2 key: bytes, }

    /// Releases a lock.
    UnlockRequest { 1 key: bytes, }

    /// Waits to become the leader of an election.
    CampaignRequest { 1 name: bytes, 2 lease: int64, 3 value: bytes, }

    /// Proof of leadership in an election.
    LeaderKey { 1 name: bytes, 2 key: bytes, 3 rev: int64, 4 lease: int64, }

    /// Returned once the caller has become the leader.
    CampaignResponse { 1 header: (one ResponseHeader), 2 leader: (one LeaderKey), }

    /// Gets the current leader of an election.
    LeaderRequest { 1 name: bytes, }

    /// The leader's key and value.
    LeaderResponse { 1 header: (one ResponseHeader), 2 kv: (one KeyValue), }

    /// Resigns leadership.
    ResignRequest { 1 leader: (one LeaderKey), }

    /// Changes the leader's value.
    ProclaimRequest { 1 leader: (one LeaderKey), 2 value: bytes, }
}
