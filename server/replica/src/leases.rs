//! When the leases of v3 end. Only the leader knows, in its memory; the log has grants and ends, and no renewal.
//!
//! A renewal rides on a round of [`crate::reads`]: the leader notes it, the round confirms the leader's office, and the member that
//! was asked answers from its own state. A round that names a lease whose end is proposed waits until that is applied, so no lease
//! is called renewed and then ends. A new leader starts every lease anew, and time in which the leader stood still does not count.
//! Both make an end late; nothing makes it early.

use crate::input::Millis;
use berth_store::Store;
use raft::eraftpb::Message;
use std::collections::{BTreeMap, BTreeSet};

/// Leases that end in one entry. The next entry follows when this one is applied, so other writes get their turn.
const MAX_EXPIRIES_PER_ENTRY: usize = 100;

/// Rounds that wait for an end. Another one is dropped, and its member asks again.
const MAX_WAITING_ROUNDS: usize = 1_024;

/// A lease's id and a number: whether to renew it on the way to the leader, its milliseconds left on the way back.
pub(crate) const LEASE_QUERY_BYTES: usize = 16;

/// What a client wants of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseQuery {
    /// The lease.
    pub lease: i64,
    /// It is to live its whole time again. Else the client only asks how much is left.
    pub renews: bool,
}

/// The questions of a round, for its message.
pub(crate) fn encode(queries: impl Iterator<Item = LeaseQuery>) -> Vec<u8> {
    let fields = queries.flat_map(|query| [query.lease.cast_unsigned(), query.renews.into()]);
    fields.flat_map(u64::to_be_bytes).collect()
}

/// The milliseconds left of each lease, in the order of the questions.
pub(crate) fn decode_ttls(bytes: &[u8]) -> impl Iterator<Item = Millis> {
    let (fields, _) = bytes.as_chunks::<8>();
    fields
        .iter()
        .skip(1)
        .step_by(2)
        .map(|field| u64::from_be_bytes(*field))
}

#[derive(Clone, Copy)]
struct Deadline {
    at: Millis,
    ttl: Millis,
    serial: u64,
}

#[derive(Default)]
pub(crate) struct Leases {
    /// Milliseconds in which this member could have heard a renewal.
    clock: Millis,
    deadlines: BTreeMap<i64, Deadline>,
    by_time: BTreeSet<(Millis, i64)>,
    /// Those whose end is proposed.
    expiring: BTreeSet<i64>,
    waiting: Vec<Message>,
}

impl Leases {
    /// Some time has passed.
    pub(crate) fn advance(&mut self, millis: Millis) {
        self.clock += millis;
    }

    /// This member does not lead any more.
    pub(crate) fn stop(&mut self) {
        *self = Leases::default();
    }

    /// This member leads from now on.
    pub(crate) fn start(&mut self, store: &Store) {
        for (id, _) in store.v3().leases() {
            self.sync_lease(id, store);
        }
    }

    /// A command may have made or ended this lease.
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
            self.deadlines.insert(id, Deadline { at, ttl, serial });
            self.by_time.insert((at, id));
        }
    }

    /// Notes the renewals among the questions of a round. Gives the answers, unless the round has to wait for an end.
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

    /// Keeps a round until the proposed ends are applied.
    pub(crate) fn defer(&mut self, round: Message) {
        if self.waiting.len() < MAX_WAITING_ROUNDS {
            self.waiting.push(round);
        }
    }

    /// The leases whose end is to be proposed now, with their serials. It counts as proposed then.
    pub(crate) fn start_expiry(&mut self) -> Vec<(i64, u64)> {
        if !self.expiring.is_empty() {
            return Vec::new();
        }
        let expired = self.by_time.iter().take_while(|(at, _)| *at < self.clock);
        self.expiring = expired.take(MAX_EXPIRIES_PER_ENTRY).map(|(_, id)| *id).collect();
        let serial = |id: &i64| Some((*id, self.deadlines.get(id)?.serial));
        self.expiring.iter().filter_map(serial).collect()
    }

    /// The proposed ends were applied, or refused. Gives the rounds that waited for that.
    pub(crate) fn finish_expiry(&mut self) -> Vec<Message> {
        self.expiring.clear();
        std::mem::take(&mut self.waiting)
    }
}
