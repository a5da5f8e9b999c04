//! Quorum reads via Raft's ReadIndex. A batch of reads shares one ReadIndex request (a round); an unanswered
//! round is retried with a new request context.

use crate::entry::ProposalId;
use crate::input::{Millis, RequestId};
use crate::leases::{self, LeaseQuery};
use std::collections::BTreeMap;

/// Ticks to wait before retrying a ReadIndex request. Raft silently drops such a request if there is no
/// leader, the leader changes, or the leader has not yet committed an entry in its term.
const RETRY_TICKS: u64 = 4;

pub(crate) struct PendingReads {
    incarnation: u64,
    next_round: u64,
    ticks: u64,
    queued: Vec<PendingRead>,
    in_flight: BTreeMap<u64, ReadIndexRound>,
    /// Reads confirmed by a quorum at an index that is not yet applied locally.
    confirmed: BTreeMap<u64, Vec<PendingRead>>,
}

#[derive(Clone, Copy)]
struct PendingRead {
    id: RequestId,
    deadline: Millis,
    /// The v3 lease renewal or TTL query that this read carries; `None` for an ordinary read.
    query: Option<LeaseQuery>,
    /// For a lease renewal or TTL query: the lease's remaining TTL, as reported by the leader.
    left_ms: Millis,
}

struct ReadIndexRound {
    tick: u64,
    reads: Vec<PendingRead>,
    /// Request IDs of the lease renewals and TTL queries in this ReadIndex request, in the order sent. Some
    /// may have timed out since.
    lease_reads: Vec<RequestId>,
}

impl PendingReads {
    pub(crate) fn new(incarnation: u64) -> PendingReads {
        PendingReads {
            incarnation,
            next_round: 0,
            ticks: 0,
            queued: Vec::new(),
            in_flight: BTreeMap::new(),
            confirmed: BTreeMap::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        let in_flight: usize = self.in_flight.values().map(|round| round.reads.len()).sum();
        let confirmed: usize = self.confirmed.values().map(Vec::len).sum();
        self.queued.len() + in_flight + confirmed
    }

    pub(crate) fn add(&mut self, id: RequestId, query: Option<LeaseQuery>, deadline: Millis) {
        self.queued.push(PendingRead {
            id,
            deadline,
            query,
            left_ms: 0,
        });
    }

    /// Batches all queued reads into one ReadIndex request. Returns its request context and the reads'
    /// encoded lease queries; `None` if no read is queued.
    pub(crate) fn start_round(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        if self.queued.is_empty() {
            return None;
        }
        let origin = ProposalId {
            incarnation: self.incarnation,
            sequence: self.next_round,
        };
        self.next_round += 1;
        let reads = std::mem::take(&mut self.queued);
        let queries = leases::encode(reads.iter().filter_map(|read| read.query));
        let lease_reads = reads.iter().filter(|read| read.query.is_some());
        let round = ReadIndexRound {
            tick: self.ticks,
            lease_reads: lease_reads.map(|read| read.id).collect(),
            reads,
        };
        self.in_flight.insert(origin.sequence, round);
        Some((origin.encode(), queries))
    }

    /// Stores the lease TTLs that the leader returned for the ReadIndex request identified by `context`.
    pub(crate) fn set_ttls(&mut self, context: &[u8], ttls: impl Iterator<Item = Millis>) {
        let Some(round) = self
            .parse_round_number(context)
            .and_then(|sequence| self.in_flight.get_mut(&sequence))
        else {
            return;
        };
        let mut reads = round.reads.iter_mut().filter(|read| read.query.is_some()).peekable();
        for (id, left_ms) in round.lease_reads.iter().zip(ttls) {
            if let Some(read) = reads.next_if(|read| read.id == *id) {
                read.left_ms = left_ms;
            }
        }
    }

    /// Extracts a ReadIndex request's sequence number from its context; `None` unless this member sent that
    /// request since its last start.
    fn parse_round_number(&self, context: &[u8]) -> Option<u64> {
        let origin = ProposalId::decode(context).ok()?;
        (origin.incarnation == self.incarnation).then_some(origin.sequence)
    }

    /// Records that a quorum confirmed the ReadIndex request `context`; its reads may be served once `index`
    /// is applied.
    pub(crate) fn confirm(&mut self, context: &[u8], index: u64) {
        if let Some(round) = self
            .parse_round_number(context)
            .and_then(|sequence| self.in_flight.remove(&sequence))
        {
            self.confirmed.entry(index).or_default().extend(round.reads);
        }
    }

    /// Removes and returns the reads that can be served at this applied index, with the remaining TTL for lease reads.
    pub(crate) fn take_ready(&mut self, applied: u64) -> Vec<(RequestId, Option<Millis>)> {
        if self.confirmed.is_empty() {
            return Vec::new();
        }
        let later = self.confirmed.split_off(&(applied + 1));
        let ready = std::mem::replace(&mut self.confirmed, later);
        let ready = ready.into_values().flatten();
        ready.map(|read| (read.id, read.query.map(|_| read.left_ms))).collect()
    }

    /// Called on each tick: requeues reads whose ReadIndex request got no response in time, and removes and
    /// returns the reads that timed out.
    pub(crate) fn tick(&mut self, now: Millis) -> Vec<RequestId> {
        self.ticks += 1;
        while let Some(oldest) = self.in_flight.first_entry() {
            if oldest.get().tick + RETRY_TICKS > self.ticks {
                break;
            }
            self.queued.extend(oldest.remove().reads);
        }
        let mut timed_out = Vec::new();
        let mut keep = |read: &PendingRead| {
            if read.deadline <= now {
                timed_out.push(read.id);
            }
            read.deadline > now
        };
        self.queued.retain(&mut keep);
        self.in_flight
            .values_mut()
            .for_each(|round| round.reads.retain(&mut keep));
        self.confirmed.values_mut().for_each(|reads| reads.retain(&mut keep));
        timed_out
    }
}

#[cfg(test)]
mod tests {
    use super::PendingReads;
    use crate::input::RequestId;

    #[test]
    fn reads_share_one_read_index_request_and_wait_for_apply() {
        let mut reads = PendingReads::new(7);
        reads.add(RequestId(1), None, 100);
        reads.add(RequestId(2), None, 100);
        let (context, _) = reads.start_round().expect("two reads wait");
        assert!(reads.start_round().is_none());
        reads.confirm(&context, 10);
        assert!(reads.take_ready(9).is_empty());
        assert_eq!(reads.take_ready(10), [(RequestId(1), None), (RequestId(2), None)]);
    }

    #[test]
    fn lost_read_index_request_is_retried_and_stale_response_is_ignored() {
        let mut reads = PendingReads::new(7);
        reads.add(RequestId(1), None, 10_000);
        let (first, _) = reads.start_round().expect("a read waits");
        for _ in 0..4 {
            assert!(reads.tick(0).is_empty());
        }
        let (second, _) = reads.start_round().expect("the round was given up");
        assert_ne!(first, second);
        reads.confirm(&first, 1);
        assert!(reads.take_ready(1).is_empty());
        reads.confirm(&second, 1);
        assert_eq!(reads.take_ready(1), [(RequestId(1), None)]);
    }

    #[test]
    fn responses_to_reads_from_before_a_restart_are_ignored() {
        let mut earlier = PendingReads::new(6);
        earlier.add(RequestId(1), None, 100);
        let (context, _) = earlier.start_round().expect("a read waits");
        let mut reads = PendingReads::new(7);
        reads.add(RequestId(1), None, 100);
        reads.start_round().expect("a read waits");
        reads.confirm(&context, 1);
        assert!(reads.take_ready(u64::MAX - 1).is_empty());
        assert_eq!(reads.tick(100), [RequestId(1)]);
        assert_eq!(reads.len(), 0);
    }
}
