//! Simulated v3 clients: compare-and-swaps, reads, leases and compactions on random members, and one watch of
//! all keys per member. Responses are recorded in a history that [`berth_checker::v3`] checks at the end.

use crate::checker::v3::{
    Call, CallOutcome, ClientRecording, Event, LEASED_KEY_BIT, PAIRED_KEY_BIT, RecordedCall, RecordedWatchResponse,
    Rule, ValueAndRevision,
};
use crate::invariants::{CheckResult, Invariant, Violation, require};
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::workload::{RequestOutcome, outcome_from_error};
use crate::world::{MAX_REQUEST_LATENCY_US, SimEvent, World};
use berth_etcd3::Bytes;
use berth_etcd3::kv::{
    Compare, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use berth_mvcc::{Change, WatchCompacted, WatchSlot, WatchSpec, Watches};
use berth_replica::{Effect, Input, LeaseQuery, RequestId};
use berth_store::{Caller, Kind, V3Applied, V3Command, V3Write};
use std::collections::BTreeMap;
use std::sync::Arc;

/// First request ID for v3 clients, disjoint from all other IDs.
const FIRST_V3_REQUEST_ID: u64 = 1 << 50;
/// The number of keys that the clients contend for.
const KEY_COUNT: u64 = 3;
/// Maximum interval between the simulated v3 clients' requests.
const MAX_REQUEST_INTERVAL_US: u64 = 60_000;
/// The TTL of the simulated v3 leases, and how many of the newest leases the clients keep renewing. Chosen so
/// that some renewals arrive just before expiry.
const LEASE_TTL_US: u64 = 1_000_000;
const RENEWED_LEASE_COUNT: u64 = 6;
/// Tolerance for timing checks, because members read their clocks in whole milliseconds and only after a
/// batch of inputs.
const CLOCK_ROUNDING_TOLERANCE_US: u64 = 5_000;

#[derive(Clone, Copy, Debug)]
enum ClientOp {
    /// A read or write of a key, identified by its position in the recorded call history.
    Key(usize),
    Grant(u64),
    Renew(u64),
    Compact(i64),
}

/// A simulated v3 watch on one member; valid until that member restarts.
#[derive(Debug)]
struct Watcher {
    generation: u64,
    watches: Watches<()>,
    slot: WatchSlot,
    next: i64,
}

#[derive(Debug)]
pub(crate) struct V3Clients {
    prng: Prng,
    record: ClientRecording,
    /// Every request that the v3 clients have sent, with the simulated time of sending.
    ops: Vec<(ClientOp, u64)>,
    /// The last `mod_revision` that the clients saw for each key.
    mod_revisions: BTreeMap<u64, i64>,
    leases: u64,
    watchers: BTreeMap<usize, Watcher>,
}

impl V3Clients {
    pub(crate) fn new(seed: u64) -> V3Clients {
        V3Clients {
            prng: Prng::new(seed, "v3"),
            record: ClientRecording::default(),
            ops: Vec::new(),
            mod_revisions: BTreeMap::new(),
            leases: 0,
            watchers: BTreeMap::new(),
        }
    }

    fn random_op(&mut self, now: u64, revision: i64) -> ClientOp {
        let key = self.prng.below(KEY_COUNT);
        let expected = self.mod_revisions.get(&key).copied().unwrap_or(0);
        let value = Some(self.ops.len() as u64);
        match self.prng.below(40) {
            0 => ClientOp::Compact(revision - self.prng.below(4).cast_signed()),
            1..=3 => {
                self.leases += 1;
                ClientOp::Grant(self.leases)
            }
            4..=13 => ClientOp::Renew(self.leases.saturating_sub(self.prng.below(RENEWED_LEASE_COUNT))),
            14..=17 => self.record_call(key, Call::Swap(expected, None), now),
            18..=25 => self.record_call(key, Call::Get, now),
            _ => self.record_call(key, Call::Swap(expected, value), now),
        }
    }

    fn record_call(&mut self, key: u64, call: Call, sent: u64) -> ClientOp {
        let (back, result) = (u64::MAX, CallOutcome::Unknown);
        self.record.calls.push(RecordedCall {
            key,
            call,
            sent,
            returned_at: back,
            outcome: result,
        });
        ClientOp::Key(self.record.calls.len() - 1)
    }

    fn record_result(&mut self, index: usize, result: CallOutcome, now: u64) {
        let entry = &mut self.record.calls[index];
        (entry.returned_at, entry.outcome) = (now, result);
        let modified = match (result, entry.call) {
            (CallOutcome::Found(_, cell), _) => cell.map_or(0, |(_, modified)| modified),
            (CallOutcome::Swapped(revision), Call::Swap(_, Some(_))) => revision,
            (CallOutcome::Swapped(_) | CallOutcome::Unknown | CallOutcome::Rejected, _) => 0,
        };
        self.mod_revisions.insert(entry.key, modified);
    }

    fn find_request(&self, id: RequestId) -> Option<(ClientOp, u64)> {
        self.ops
            .get(usize::try_from(id.0.checked_sub(FIRST_V3_REQUEST_ID)?).ok()?)
            .copied()
    }
}

impl World {
    /// Sends the next v3 request and schedules the following one.
    pub(crate) fn run_v3_clients(&mut self) {
        let revision = self.oracle.reference_store().v3().revision();
        let Some(clients) = self.v3.as_mut().filter(|_| !self.faults_stopped) else {
            return;
        };
        let (op, delay) = (
            clients.random_op(self.now, revision),
            clients.prng.below(MAX_REQUEST_INTERVAL_US),
        );
        self.schedule(delay, 0, SimEvent::V3Clients);
        self.send_v3_request(op);
    }

    fn send_v3_request(&mut self, op: ClientOp) {
        let Some(clients) = &mut self.v3 else { return };
        let id = FIRST_V3_REQUEST_ID + clients.ops.len() as u64;
        clients.ops.push((op, self.now));
        let at = usize::try_from(clients.prng.below(self.members.len() as u64)).unwrap_or(0);
        let latency = clients.prng.below(MAX_REQUEST_LATENCY_US);
        self.schedule(latency, at, SimEvent::V3Request { id });
    }

    /// Delivers a v3 request to its member.
    pub(crate) fn deliver_v3_request(&mut self, at: usize, id: u64) -> CheckResult {
        let id = RequestId(id);
        let Some(clients) = &mut self.v3 else {
            return Ok(());
        };
        let Some((op, _)) = clients.find_request(id) else {
            return Ok(());
        };
        let write = match op {
            ClientOp::Key(index) => match clients.record.calls[index] {
                RecordedCall {
                    key,
                    call: Call::Swap(expected, value),
                    ..
                } => V3Write::Txn(compare_and_swap_txn(key, expected, value)),
                RecordedCall { call: Call::Get, .. } if self.plant == Some(PlantedBug::V3ReadWithoutQuorum) => {
                    self.handle_v3_reply(at, &Effect::ReadReady { id });
                    return Ok(());
                }
                RecordedCall { call: Call::Get, .. } => return self.step(at, Input::QuorumRead { id }),
            },
            ClientOp::Renew(lease) => {
                let query = LeaseQuery {
                    lease: lease.cast_signed(),
                    renews: self.plant != Some(PlantedBug::V3RenewalNotNoted),
                };
                return self.step(at, Input::LeaseRead { id, query });
            }
            ClientOp::Grant(lease) => V3Write::Grant {
                id: lease.cast_signed(),
                ttl: (LEASE_TTL_US / 1_000_000).cast_signed(),
            },
            ClientOp::Compact(revision) => {
                clients.record.compacted = clients.record.compacted.max(revision);
                V3Write::Compact(revision)
            }
        };
        let command = Kind::V3(V3Command {
            caller: Caller::Anonymous,
            write,
        })
        .into();
        self.step(at, Input::Propose { id, command })
    }

    /// Handles `effect` if it is a reply to a simulated v3 client; otherwise returns `None`.
    pub(crate) fn handle_v3_reply(&mut self, at: usize, effect: &Effect) -> Option<()> {
        let (id, reply) = if let Effect::Reply(reply) = effect {
            (reply.id, Some(&reply.outcome))
        } else if let Effect::ReadReady { id } | Effect::LeaseReady { id, .. } = effect {
            (*id, None)
        } else if let Effect::ReadFailed { id, .. } = effect {
            return (id.0 >= FIRST_V3_REQUEST_ID).then_some(());
        } else {
            return None;
        };
        let (now, clients) = (self.now, self.v3.as_mut()?);
        let (op, sent) = clients.find_request(id)?;
        let keyspace = self.members[at].replica.as_ref()?.store().v3();
        let min_ttl = LEASE_TTL_US * 1_000_000 / (1_000_000 + self.faults.drift_ppm) - CLOCK_ROUNDING_TOLERANCE_US;
        match (op, reply) {
            (ClientOp::Key(index), None) => {
                let found = keyspace.get(&encode_u64(clients.record.calls[index].key));
                let result = CallOutcome::Found(
                    keyspace.revision(),
                    found.map(|version| value_and_revision(&version.to_key_value())),
                );
                clients.record_result(index, result, now);
            }
            (ClientOp::Key(index), Some(Ok(applied))) => {
                clients.record_result(index, swap_result(applied.v3.clone()), now)
            }
            (ClientOp::Key(index), Some(Err(error)))
                if matches!(outcome_from_error(error, now), RequestOutcome::Rejected) =>
            {
                clients.record_result(index, CallOutcome::Rejected, now);
            }
            (ClientOp::Renew(lease), _) if keyspace.lease(lease.cast_signed()).is_some() => {
                clients.record.record_lease_renewal(lease, sent, min_ttl);
                self.record_coverage("v3 renewals");
            }
            (ClientOp::Grant(lease), Some(Ok(_))) => {
                clients.record.record_lease_renewal(lease, sent, min_ttl);
                let op = clients.record_call(LEASED_KEY_BIT | lease, Call::Swap(0, Some(LEASED_KEY_BIT | lease)), now);
                self.send_v3_request(op);
            }
            (ClientOp::Key(_) | ClientOp::Renew(_) | ClientOp::Grant(_) | ClientOp::Compact(_), _) => {}
        }
        Some(())
    }

    /// Updates a member's simulated v3 watch after a batch of effects, as the real server does. The watch
    /// client reads only occasionally while faults are injected, and reads everything afterwards.
    pub(crate) fn advance_v3_watch(&mut self, at: usize, effects: &[Effect]) {
        let member = &self.members[at];
        let (Some(clients), Some(replica)) = (&mut self.v3, &member.replica) else {
            return;
        };
        let keyspace = replica.store().v3();
        let before = clients
            .watchers
            .get(&at)
            .map(|watcher| (watcher.generation, watcher.next));
        if before.is_none_or(|(generation, _)| generation != member.generation) {
            let (mut watches, next) = (Watches::new(Arc::clone(keyspace)), before.map_or(1, |(_, next)| next));
            let slot = watches.open(watch_all_keys(next), ());
            clients.watchers.insert(
                at,
                Watcher {
                    generation: member.generation,
                    watches,
                    slot,
                    next,
                },
            );
        }
        let Some(watcher) = clients.watchers.get_mut(&at) else {
            return;
        };
        for effect in effects {
            if let Effect::PreCompactionKeyspace(before) = effect
                && before.revision() >= watcher.watches.keyspace().revision()
            {
                watcher.watches.advance(before, |()| {});
            }
        }
        watcher.watches.advance(keyspace, |()| {});
        if watcher.next > keyspace.revision() || !self.faults_stopped && clients.prng.below(8) > 0 {
            return;
        }
        match watcher.watches.next_batch(watcher.slot, clients.prng.below(3_000)) {
            Ok(mut batch) => {
                if self.plant == Some(PlantedBug::V3RevisionDivided) {
                    batch.changes = batch.changes.iter().take(3).cloned().collect();
                } else if self.plant == Some(PlantedBug::V3ProgressEarly) {
                    batch.through = keyspace.revision();
                }
                let from = std::mem::replace(&mut watcher.next, batch.through + 1);
                clients.record.watch_responses.push(build_watch_response(
                    self.now,
                    from,
                    batch.through,
                    &batch.changes,
                ));
            }
            Err(WatchCompacted(compacted)) => {
                watcher.watches.close(watcher.slot);
                (watcher.slot, watcher.next) = (watcher.watches.open(watch_all_keys(compacted), ()), compacted);
                self.record_coverage("v3 watches overtaken");
            }
        }
    }

    /// Checks the recorded v3 client history. The committed changes are added to it as if from an extra
    /// watcher that saw every event.
    pub(crate) fn check_v3(&mut self) -> CheckResult {
        let Some(clients) = &mut self.v3 else {
            return Ok(());
        };
        let committed = std::mem::take(&mut self.oracle.v3_changes);
        for (at, changes) in committed.iter().filter(|(_, changes)| !changes.is_empty()) {
            let revisions = [&changes[0], &changes[changes.len() - 1]].map(|change| change.version.mod_revision());
            clients
                .record
                .watch_responses
                .push(build_watch_response(*at, revisions[0], revisions[1], changes));
        }
        let revisions = clients.record.check().map_err(|(rule, detail)| {
            let invariant = match rule {
                Rule::Watch => Invariant::Watch,
                Rule::History => Invariant::Answer,
                Rule::Linearizable => Invariant::Linearizable,
                Rule::Lease => Invariant::EarlyExpiry,
            };
            Violation { invariant, detail }
        })?;
        let keyspace = self.oracle.reference_store().v3();
        *self.coverage.entry("v3 revisions").or_default() += revisions as u64;
        *self.coverage.entry("v3 leases ended").or_default() += keyspace.write_counts().expired_leases;
        let left = keyspace.leases().next();
        require(left.is_none(), Invariant::LateExpiry, || {
            format!("{left:?} is still there")
        })
    }
}

fn encode_u64(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn decode_u64(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(u64::MAX, u64::from_be_bytes)
}

fn value_and_revision(kv: &KeyValue) -> ValueAndRevision {
    (decode_u64(&kv.value), kv.mod_revision)
}

fn watch_all_keys(start: i64) -> WatchSpec {
    let (key, end) = ("\0".into(), "\0".into());
    WatchSpec {
        key,
        end,
        start,
        ..WatchSpec::default()
    }
}

fn compare_and_swap_txn(key: u64, expected: i64, value: Option<u64>) -> TxnRequest {
    let is_leased = key & LEASED_KEY_BIT != 0;
    let write = |each| -> RequestOp {
        let lease = if is_leased {
            (key & !LEASED_KEY_BIT).cast_signed()
        } else {
            0
        };
        match value {
            Some(value) => PutRequest {
                key: encode_u64(each),
                value: encode_u64(value),
                lease,
                ..PutRequest::default()
            }
            .into(),
            None => DeleteRangeRequest {
                key: encode_u64(each),
                ..DeleteRangeRequest::default()
            }
            .into(),
        }
    };
    TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Mod as i32,
            key: encode_u64(key),
            mod_revision: Some(expected),
            ..Compare::default()
        }],
        success: [key, key | PAIRED_KEY_BIT]
            .into_iter()
            .take(if is_leased { 1 } else { 2 })
            .map(write)
            .collect(),
        failure: vec![
            RangeRequest {
                key: encode_u64(key),
                ..RangeRequest::default()
            }
            .into(),
        ],
    }
}

/// Converts the result of a compare-and-swap to the outcome recorded for the linearizability checker.
fn swap_result(applied: Option<V3Applied>) -> CallOutcome {
    let Some(V3Applied {
        revision,
        outcome: Ok(Some(outcome)),
    }) = applied
    else {
        return CallOutcome::Rejected;
    };
    if outcome.succeeded {
        return CallOutcome::Swapped(revision);
    }
    let response = outcome.response(berth_etcd3::ResponseHeader::default()).ok();
    let found = response.and_then(|mut txn| txn.responses.pop()?.response_range?.kvs.pop());
    CallOutcome::Found(revision, found.as_ref().map(value_and_revision))
}

fn build_watch_response(at: u64, from: i64, through: i64, changes: &[Change]) -> RecordedWatchResponse {
    let events = changes.iter().map(|Change { version, previous }| Event {
        revision: version.mod_revision(),
        key: decode_u64(version.key()),
        value: (!version.is_tombstone()).then(|| decode_u64(version.value())),
        is_create: version.create_revision() == version.mod_revision(),
        previous: previous
            .as_ref()
            .map(|previous| value_and_revision(&previous.to_key_value())),
    });
    RecordedWatchResponse {
        at,
        from,
        through,
        events: events.collect(),
    }
}
