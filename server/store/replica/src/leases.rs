//! Expiry of v3 leases. Deadlines exist only in the leader's memory; the log records grants and revocations,
//! but not renewals.
//!
//! A renewal piggybacks on a ReadIndex round ([`crate::reads`]): the leader records it, the round confirms
//! leadership, and the member that received the request responds from its own state. A round that refers to a
//! lease with a proposed expiry waits until that is applied, so a lease is never reported as renewed and then
//! revoked. A new leader resets every lease to its full TTL, and time during which the leader was stalled is
//! not counted. Both can delay expiry; nothing makes a lease expire early.

use crate::input::Millis;
use berth_store::Store;
use raft::eraftpb::Message;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum leases expired by one entry. The next entry is proposed only after this one is applied, so other
/// writes are not starved.
const MAX_EXPIRIES_PER_ENTRY: usize = 100;

/// Maximum number of ReadIndex requests deferred until a proposed lease expiry is applied. Further requests
/// are dropped, and their senders retry.
const MAX_DEFERRED_READ_REQUESTS: usize = 1_024;

/// Size of an encoded lease query: the lease ID, then the renew flag (in the request) or the remaining
/// milliseconds (in the response).
pub(crate) const LEASE_QUERY_BYTES: usize = 16;

/// A lease renewal or TTL query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseQuery {
    /// ID of the lease to renew or query.
    pub lease: i64,
    /// Whether to reset the lease to its full TTL; otherwise only the remaining TTL is queried.
    pub renews: bool,
}

/// Encodes lease renewals and TTL queries for sending to the leader in a `MsgReadIndex`.
pub(crate) fn encode(queries: impl Iterator<Item = LeaseQuery>) -> Vec<u8> {
    let fields = queries.flat_map(|query| [query.lease.cast_unsigned(), query.renews.into()]);
    fields.flat_map(u64::to_be_bytes).collect()
}

/// Decodes each lease's remaining milliseconds, in query order.
pub(crate) fn decode_ttls(bytes: &[u8]) -> impl Iterator<Item = Millis> {
    let (fields, _) = bytes.as_chunks::<8>();
    fields.iter().skip(1).step_by(2).map(|field| u64::from_be_bytes(*field))
}

#[derive(Clone, Copy)]
struct LeaseDeadline {
    at: Millis,
    ttl: Millis,
    serial: u64,
}

#[derive(Default)]
pub(crate) struct Leases {
    /// The clock for lease deadlines, in milliseconds. It counts only time during which this leader could
    /// receive renewals.
    clock: Millis,
    deadlines: BTreeMap<i64, LeaseDeadline>,
    by_time: BTreeSet<(Millis, i64)>,
    /// Leases whose expiry has been proposed.
    expiring: BTreeSet<i64>,
    waiting: Vec<Message>,
}

impl Leases {
    /// Advances the clock against which lease deadlines are measured.
    pub(crate) fn advance_clock(&mut self, millis: Millis) {
        self.clock += millis;
    }

    /// Discards all lease deadlines and deferred requests. Called when this member loses leadership.
    pub(crate) fn stop(&mut self) {
        *self = Leases::default();
    }

    /// Starts tracking all leases when this member becomes leader.
    pub(crate) fn start(&mut self, store: &Store) {
        for (id, _) in store.v3().leases() {
            self.sync_lease(id, store);
        }
    }

    /// Starts or stops tracking the expiry deadline of lease `id`, after a command that may have granted or revoked it.
    pub(crate) fn sync_lease(&mut self, id: i64, store: &Store) {
        let lease = store.v3().lease(id);
        let tracked = self.deadlines.get(&id).copied();
        if tracked.map(|tracked| tracked.serial) == lease.map(|lease| lease.serial) {
            return;
        }
        if let Some(tracked) = self.deadlines.remove(&id) {
            self.by_time.remove(&(tracked.at, id));
        }
        if let Some(lease) = lease {
            let ttl = lease.ttl.cast_unsigned().saturating_mul(1_000);
            let (at, serial) = (self.clock.saturating_add(ttl), lease.serial);
            self.deadlines.insert(id, LeaseDeadline { at, ttl, serial });
            self.by_time.insert((at, id));
        }
    }

    /// Executes the lease renewals and TTL queries from a `MsgReadIndex`. Returns the encoded remaining TTLs,
    /// or `None` if the request must wait because one of its leases has an expiry proposal pending.
    pub(crate) fn handle_queries(&mut self, queries: &[u8]) -> Option<Vec<u8>> {
        let mut ttls = Vec::with_capacity(queries.len());
        let mut must_wait = false;
        for [lease, renews] in queries.as_chunks::<8>().0.as_chunks::<2>().0 {
            let id = i64::from_be_bytes(*lease);
            let is_expiring = self.expiring.contains(&id);
            must_wait |= is_expiring;
            let left = self.deadlines.get_mut(&id).map_or(Millis::MAX, |deadline| {
                if *renews != [0; 8] && !is_expiring {
                    self.by_time.remove(&(deadline.at, id));
                    deadline.at = self.clock.saturating_add(deadline.ttl);
                    self.by_time.insert((deadline.at, id));
                }
                deadline.at.saturating_sub(self.clock)
            });
            ttls.extend(lease.iter().chain(&left.to_be_bytes()));
        }
        (!must_wait).then_some(ttls)
    }

    /// Holds back a `MsgReadIndex` until the pending lease expiry proposal is applied.
    pub(crate) fn defer_read_index(&mut self, round: Message) {
        if self.waiting.len() < MAX_DEFERRED_READ_REQUESTS {
            self.waiting.push(round);
        }
    }

    /// Returns the overdue leases and marks their expiry as proposed. Each is a lease ID and a serial number
    /// that distinguishes grants of the same ID.
    pub(crate) fn start_expiry(&mut self) -> Vec<(i64, u64)> {
        if !self.expiring.is_empty() {
            return Vec::new();
        }
        let expired = self.by_time.iter().take_while(|(at, _)| *at < self.clock);
        self.expiring = expired.take(MAX_EXPIRIES_PER_ENTRY).map(|(_, id)| *id).collect();
        let serial = |id: &i64| Some((*id, self.deadlines.get(id)?.serial));
        self.expiring.iter().filter_map(serial).collect()
    }

    /// Marks the pending lease expiry proposal as finished (applied or rejected). Returns the `MsgReadIndex`
    /// messages that were deferred until then.
    pub(crate) fn finish_expiry(&mut self) -> Vec<Message> {
        self.expiring.clear();
        std::mem::take(&mut self.waiting)
    }
}
