//! The client workload: requests and their outcomes.

use crate::checker::{Call, CallResult, Compare, NEVER_RETURNED, Op, RegisterValue};
use crate::prng::Prng;
use berth_replica::{Limits, ReplyError};
use berth_store::{Action, Command, Condition, Event, Key, Kind, NodeView, Put, Transaction, Value, code};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum TTL that clients request, in seconds.
pub(crate) const MAX_TTL: u64 = 3;

/// The keys that `ClientCall::Group` writes in one transaction: one that acts as a lease, and two attached to it.
pub(crate) const GROUP_LEASE_KEY: &str = "/g/lease";
pub(crate) const GROUP_ATTACHED_KEYS: [&str; 2] = ["/g/a", "/g/b"];

/// One request of a client.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) member: u64,
    pub(crate) key: Key,
    pub(crate) call: ClientCall,
    pub(crate) invoke: u64,
    pub(crate) outcome: RequestOutcome,
}

/// A client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientCall {
    /// A register operation with an optional TTL; reads are quorum reads.
    Call(Call, Option<u64>),
    /// Creates a v2 in-order key (`POST` to a directory), whose name is the store index.
    InOrder(u64),
    /// Recursively deletes the directory named by the request's key.
    RemoveAll,
    /// A transaction that writes a key acting as a lease and two keys attached to it. If `fails` is set, its
    /// last write has a condition that never holds.
    Group { value: u64, ttl: u64, fails: bool },
    /// Renews the lease to which all keys written by `ClientCall::Group` are attached.
    RenewGroup,
    /// Deletes the lease to which all keys written by `ClientCall::Group` are attached.
    DeleteGroup,
}

/// The state of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The request is in flight.
    Pending,
    /// The request was definitely not applied.
    Rejected,
    /// The request may or may not have been applied.
    Unknown,
    /// The store executed the request; holds the time of the response and its result.
    Completed(u64, CallResult),
}

/// Generates random requests and records all of them; a request's ID is its index.
#[derive(Debug)]
pub(crate) struct Workload {
    prng: Prng,
    /// The PRNG for `ClientCall::Group` transactions. It is separate so that disabling them does not change
    /// the other requests.
    group_prng: Prng,
    keys: u64,
    lease_keys: u64,
    next_value: u64,
    next_group: u64,
    pub(crate) gap_us: u64,
    /// The number of requests in an occasional burst, meant to fill the replica's bounded queues.
    burst: u64,
    requests: Vec<Request>,
    /// The last value and index that any client saw for each key, used to build conditions that can succeed.
    recent: BTreeMap<Key, RegisterValue>,
}

impl Workload {
    pub(crate) fn new(seed: u64) -> Workload {
        let mut prng = Prng::new(seed, "workload");
        Workload {
            keys: prng.between(1, 6),
            lease_keys: prng.between(1, 3),
            next_value: 0,
            next_group: 1 << 40,
            gap_us: prng.between(8_000, 80_000),
            burst: if prng.flip_coin() { prng.between(2, 24) } else { 1 },
            requests: Vec::new(),
            recent: BTreeMap::new(),
            prng,
            group_prng: Prng::new(seed, "groups"),
        }
    }

    pub(crate) fn prng(&mut self) -> &mut Prng {
        &mut self.prng
    }

    /// How many requests to make at this moment.
    pub(crate) fn next_burst_size(&mut self) -> u64 {
        if self.prng.below(20) == 0 { self.burst } else { 1 }
    }

    pub(crate) fn requests(&self) -> &[Request] {
        &self.requests
    }

    pub(crate) fn request(&self, id: u64) -> Option<&Request> {
        self.requests.get(usize::try_from(id).ok()?)
    }

    /// Records a copy of request `id`, for an injected bug that sends it twice. Returns the copy's ID.
    pub(crate) fn duplicate_request(&mut self, id: u64) -> u64 {
        if let Some(request) = self.request(id).cloned() {
            self.requests.push(Request {
                outcome: RequestOutcome::Pending,
                ..request
            });
        }
        self.requests.len() as u64 - 1
    }

    /// Generates a random request for a member.
    pub(crate) fn random_request(&mut self, member: u64, now_us: u64) -> u64 {
        let which = self.prng.below(16);
        let (key, call) = match which {
            0 => (key("/q"), ClientCall::InOrder(self.next_unique_value())),
            1 if self.prng.below(8) == 0 => (key("/q"), ClientCall::RemoveAll),
            1..4 => {
                let key = key(&format!("/t/{}", self.prng.below(self.lease_keys)));
                let ttl = (self.prng.below(4) > 0).then(|| self.prng.between(1, MAX_TTL));
                (key.clone(), ClientCall::Call(self.random_call(&key), ttl))
            }
            _ => {
                let key = key(&format!("/k/{}", self.prng.below(self.keys)));
                (key.clone(), ClientCall::Call(self.random_call(&key), None))
            }
        };
        self.add(member, key, call, now_us)
    }

    /// Generates an unconditional write of one of the clients' shared keys. Draws no random numbers, so the
    /// PRNG's sequence is unaffected.
    pub(crate) fn add_unconditional_write(&mut self, member: u64, now_us: u64) -> u64 {
        let value = self.next_unique_value();
        let key = key(&format!("/k/{}", value % self.keys));
        self.add(member, key, ClientCall::Call(Call::Set(value), None), now_us)
    }

    /// Generates a plain write as a liveness probe.
    pub(crate) fn add_liveness_probe(&mut self, member: u64, now_us: u64) -> u64 {
        let call = ClientCall::Call(Call::Set(self.next_unique_value()), None);
        self.add(member, key("/k/0"), call, now_us)
    }

    /// Generates a read request for each key.
    pub(crate) fn add_reads_of_all_keys(&mut self, member: u64, now_us: u64) -> Vec<u64> {
        let plain = (0..self.keys).map(|at| format!("/k/{at}"));
        let leased = (0..self.lease_keys).map(|at| format!("/t/{at}"));
        let names: Vec<String> = plain.chain(leased).collect();
        let read = ClientCall::Call(Call::Read, None);
        names
            .iter()
            .map(|name| self.add(member, key(name), read, now_us))
            .collect()
    }

    fn add(&mut self, member: u64, key: Key, call: ClientCall, now_us: u64) -> u64 {
        self.requests.push(Request {
            member,
            key,
            call,
            invoke: now_us,
            outcome: RequestOutcome::Pending,
        });
        self.requests.len() as u64 - 1
    }

    fn next_unique_value(&mut self) -> u64 {
        self.next_value += 1;
        self.next_value
    }

    pub(crate) fn group_prng(&mut self) -> &mut Prng {
        &mut self.group_prng
    }

    /// Generates a random write, renewal or delete for the group of keys that share one lease.
    pub(crate) fn random_group_request(&mut self, member: u64, now_us: u64) -> u64 {
        let call = match self.group_prng.below(8) {
            0..3 => ClientCall::RenewGroup,
            3 => ClientCall::DeleteGroup,
            which => {
                // Transactions number their values in a separate, much higher range, so they never collide
                // with other requests' values.
                self.next_group += 1;
                ClientCall::Group {
                    value: self.next_group,
                    ttl: self.group_prng.between(1, MAX_TTL),
                    fails: which == 4,
                }
            }
        };
        self.add(member, key(GROUP_LEASE_KEY), call, now_us)
    }

    fn random_call(&mut self, key: &Key) -> Call {
        let compare = match (self.recent.get(key).copied(), self.prng.flip_coin()) {
            (Some(cell), true) => Compare::Value(cell.value),
            (Some(cell), false) => Compare::Index(cell.modified),
            (None, _) => Compare::Index(1),
        };
        match self.prng.below(16) {
            0..5 => Call::Read,
            5..9 => Call::Set(self.next_unique_value()),
            9 => Call::Create(self.next_unique_value()),
            10 => Call::Update(self.next_unique_value()),
            11..13 => Call::Swap {
                value: self.next_unique_value(),
                prev: compare,
            },
            13..15 => Call::Delete,
            _ => Call::CompareDelete(compare),
        }
    }

    /// Records a request's outcome. Returns false if it was no longer pending.
    pub(crate) fn finish_request(&mut self, id: u64, outcome: RequestOutcome) -> bool {
        let Some(request) = usize::try_from(id).ok().and_then(|at| self.requests.get_mut(at)) else {
            return false;
        };
        if request.outcome != RequestOutcome::Pending {
            return false;
        }
        request.outcome = outcome;
        match outcome {
            RequestOutcome::Completed(_, CallResult::Found(cell)) => {
                self.recent.insert(request.key.clone(), cell);
            }
            RequestOutcome::Completed(_, CallResult::Done { modified, .. }) => {
                if let Some(value) = request.call.value() {
                    self.recent
                        .insert(request.key.clone(), RegisterValue { value, modified });
                }
            }
            RequestOutcome::Completed(..)
            | RequestOutcome::Rejected
            | RequestOutcome::Unknown
            | RequestOutcome::Pending => {}
        }
        true
    }

    /// Marks the pending requests of a crashed member as having an unknown outcome.
    pub(crate) fn on_member_crash(&mut self, member: u64, pending: &BTreeSet<u64>) {
        for id in pending {
            if self.request(*id).is_some_and(|request| request.member == member) {
                self.finish_request(*id, RequestOutcome::Unknown);
            }
        }
    }
}

impl ClientCall {
    /// The value that this client call writes, if any. No two calls write the same value.
    pub(crate) fn value(&self) -> Option<u64> {
        match self {
            ClientCall::InOrder(value)
            | ClientCall::Group { value, .. }
            | ClientCall::Call(
                Call::Set(value) | Call::Create(value) | Call::Update(value) | Call::Swap { value, .. },
                _,
            ) => Some(*value),
            ClientCall::Call(Call::Read | Call::Delete | Call::CompareDelete(_) | Call::Expire, _)
            | ClientCall::RemoveAll
            | ClientCall::RenewGroup
            | ClientCall::DeleteGroup => None,
        }
    }

    /// The TTL of the written value, in seconds.
    pub(crate) fn ttl(&self) -> Option<u64> {
        match self {
            ClientCall::Call(_, ttl) => *ttl,
            ClientCall::Group { ttl, .. } => Some(*ttl),
            ClientCall::InOrder(_) | ClientCall::RemoveAll | ClientCall::RenewGroup | ClientCall::DeleteGroup => None,
        }
    }

    /// The command to propose; `None` for reads.
    pub(crate) fn command(&self, key: &Key) -> Option<Command> {
        let put = |value: u64, ttl| Put {
            ttl,
            ..Put::file(key.clone(), encode_value(value))
        };
        let kind = match *self {
            ClientCall::InOrder(value) => Kind::CreateInOrder(put(value, None)),
            ClientCall::RemoveAll => Kind::Delete {
                key: key.clone(),
                dir: true,
                recursive: true,
            },
            ClientCall::Group { value, ttl, fails } => key_group_transaction(value, ttl, fails),
            // Use the maximum TTL, so that a renewal never shortens the lease.
            ClientCall::RenewGroup => Kind::Update(Put {
                refresh: true,
                ..Put::file(key.clone(), Value::default()).with_ttl(MAX_TTL)
            }),
            ClientCall::DeleteGroup => Kind::Delete {
                key: key.clone(),
                dir: false,
                recursive: false,
            },
            ClientCall::Call(call, ttl) => match call {
                Call::Read | Call::Expire => return None,
                Call::Set(value) => Kind::Set(put(value, ttl)),
                Call::Create(value) => Kind::Create(put(value, ttl)),
                Call::Update(value) => Kind::Update(put(value, ttl)),
                Call::Swap { value, prev } => Kind::CompareAndSwap(put(value, ttl), to_store_condition(prev)),
                Call::Delete => Kind::Delete {
                    key: key.clone(),
                    dir: false,
                    recursive: false,
                },
                Call::CompareDelete(prev) => Kind::CompareAndDelete {
                    key: key.clone(),
                    condition: to_store_condition(prev),
                },
            },
        };
        Some(kind.into())
    }
}

/// Builds a transaction that writes a key acting as a lease, and two keys attached to it. The attached keys'
/// values are prefixed with `g`, so that only the lease key holds the unique number that identifies this
/// write.
fn key_group_transaction(value: u64, ttl: u64, fails: bool) -> Kind {
    let lease = Put::file(key(GROUP_LEASE_KEY), encode_value(value)).with_ttl(ttl);
    let member = |path| Put {
        lease: Some(key(GROUP_LEASE_KEY)),
        ..Put::file(key(path), format!("g{value}").into_bytes())
    };
    let [first, last] = GROUP_ATTACHED_KEYS.map(member);
    let last = if fails {
        // Make the transaction fail: this key is always written after its lease key, so its index is never 1.
        Kind::CompareAndSwap(last, to_store_condition(Compare::Index(1)))
    } else {
        Kind::Set(last)
    };
    Kind::Transaction(Transaction {
        conditions: Vec::new(),
        writes: vec![Kind::Set(lease), Kind::Set(first), last],
    })
}

fn to_store_condition(compare: Compare) -> Condition {
    match compare {
        Compare::Value(value) => Condition {
            prev_value: Some(encode_value(value)),
            prev_index: 0,
        },
        Compare::Index(index) => Condition {
            prev_value: None,
            prev_index: index,
        },
    }
}

/// Maps a request error to the outcome that the client sees.
pub(crate) fn outcome_from_error(error: &ReplyError, now_us: u64) -> RequestOutcome {
    match error {
        ReplyError::Store(error) => match error.code {
            code::KEY_NOT_FOUND => RequestOutcome::Completed(now_us, CallResult::Missing),
            code::COMPARE_FAILED => RequestOutcome::Completed(now_us, CallResult::CompareFailed),
            code::KEY_EXISTS => RequestOutcome::Completed(now_us, CallResult::Exists),
            _ => RequestOutcome::Unknown,
        },
        ReplyError::NoLeader
        | ReplyError::Overloaded
        | ReplyError::Dropped
        | ReplyError::DiskFull
        | ReplyError::Superseded
        | ReplyError::TooLarge => RequestOutcome::Rejected,
        ReplyError::TimedOut | ReplyError::Unknown => RequestOutcome::Unknown,
    }
}

/// Maps a write's event to the outcome that the client sees.
pub(crate) fn outcome_from_event(event: &Event, now_us: u64) -> RequestOutcome {
    let prev = event
        .prev
        .as_ref()
        .and_then(|node| to_register_value(node.value.as_ref(), node.modified));
    let modified = event.index;
    RequestOutcome::Completed(now_us, CallResult::Done { modified, prev })
}

/// Converts the node returned by a v2 read into a result for the linearizability checker.
pub(crate) fn node_to_read_result(node: Option<&NodeView>) -> CallResult {
    node.and_then(|node| to_register_value(node.value.as_ref(), node.modified))
        .map_or(CallResult::Missing, CallResult::Found)
}

fn to_register_value(value: Option<&Value>, modified: u64) -> Option<RegisterValue> {
    Some(RegisterValue {
        value: decode_value(value?)?,
        modified,
    })
}

/// Builds each key's history, resolving unknown outcomes from the committed events.
pub(crate) fn build_key_histories(requests: &[Request], events: &[Arc<Event>]) -> BTreeMap<Key, Vec<Op>> {
    let mut histories: BTreeMap<Key, Vec<Op>> = BTreeMap::new();
    let mut by_value: BTreeMap<u64, &Event> = BTreeMap::new();
    for event in events {
        if let Some(value) = event.node.value.as_deref().and_then(decode_value) {
            by_value.insert(value, event);
        }
    }
    let mut completed = BTreeSet::new();
    let mut unknown_deletes: BTreeMap<Key, u64> = BTreeMap::new();
    for request in requests {
        let ClientCall::Call(call, _) = request.call else {
            continue;
        };
        let (returned_at, result) = match request.outcome {
            RequestOutcome::Rejected => continue,
            RequestOutcome::Completed(returned_at, result) => (returned_at, result),
            RequestOutcome::Pending | RequestOutcome::Unknown => match request.call.value() {
                // The client saw no result, so take it from the write's committed event. Without such an
                // event, the write had no effect.
                Some(value) => match by_value
                    .get(&value)
                    .map(|event| outcome_from_event(event, NEVER_RETURNED))
                {
                    Some(RequestOutcome::Completed(returned_at, result)) => (returned_at, result),
                    Some(_) | None => continue,
                },
                None => {
                    if call != Call::Read {
                        let first = unknown_deletes.entry(request.key.clone()).or_insert(request.invoke);
                        *first = request.invoke.min(*first);
                    }
                    continue;
                }
            },
        };
        if let CallResult::Done { modified, .. } = result {
            completed.insert(modified);
        }
        histories.entry(request.key.clone()).or_default().push(Op {
            invoke: request.invoke,
            returned_at,
            call,
            response: result,
        });
    }
    add_unobserved_removals(&mut histories, events, &completed, &unknown_deletes);
    histories
}

/// Adds the removals that no client saw: expiries, and deletes whose response was lost.
fn add_unobserved_removals(
    histories: &mut BTreeMap<Key, Vec<Op>>,
    events: &[Arc<Event>],
    completed: &BTreeSet<u64>,
    unknown_deletes: &BTreeMap<Key, u64>,
) {
    let unanswered = events
        .iter()
        .filter(|event| event.action.removes_node() && !completed.contains(&event.index));
    for event in unanswered {
        let Some(ops) = histories.get_mut(&event.node.key) else {
            continue;
        };
        let (invoke, call) = if event.action == Action::Expire {
            (0, Call::Expire)
        } else {
            // Date the delete from the earliest delete request with an unknown outcome. If there is none, use
            // `NEVER`, which makes the linearizability check fail.
            (
                unknown_deletes.get(&event.node.key).copied().unwrap_or(NEVER_RETURNED),
                Call::Delete,
            )
        };
        if let RequestOutcome::Completed(returned_at, result) = outcome_from_event(event, NEVER_RETURNED) {
            ops.push(Op {
                invoke,
                returned_at,
                call,
                response: result,
            });
        }
    }
}

/// Picks random replica limits (such as snapshot interval and queue sizes), low enough to be reached in a short run.
pub(crate) fn random_limits(prng: &mut Prng) -> Limits {
    Limits {
        snapshot_count: prng.between(8, 300),
        catch_up_entries: prng.between(2, 80),
        max_pending: if prng.flip_coin() { 8 } else { 4_096 },
        max_reads: if prng.flip_coin() { 6 } else { 16_384 },
        request_timeout_ms: prng.between(1_500, 7_000),
        ..Limits::default()
    }
}

pub(crate) fn key(path: &str) -> Key {
    // The fallback is never used: the simulator's paths are short constants plus a number, and so always valid.
    Key::parse(path).unwrap_or_else(|_| Key::root())
}

fn encode_value(value: u64) -> Value {
    value.to_string().into_bytes().into()
}

/// Parses a stored value back into the unique number that identifies its write.
pub(crate) fn decode_value(bytes: &[u8]) -> Option<u64> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{RequestOutcome, Workload, outcome_from_error};
    use crate::checker::{CallResult, RegisterValue};
    use berth_replica::ReplyError;

    #[test]
    fn a_request_is_finished_once() {
        let mut workload = Workload::new(1);
        let id = workload.add_liveness_probe(1, 0);
        let cell = RegisterValue { value: 1, modified: 1 };
        assert!(workload.finish_request(id, RequestOutcome::Completed(5, CallResult::Found(cell))));
        assert!(!workload.finish_request(id, RequestOutcome::Unknown));
        assert!(!workload.finish_request(id + 1, RequestOutcome::Unknown));
    }

    #[test]
    fn only_definite_failures_count_as_rejected() {
        assert_eq!(outcome_from_error(&ReplyError::NoLeader, 1), RequestOutcome::Rejected);
        assert_eq!(outcome_from_error(&ReplyError::TimedOut, 1), RequestOutcome::Unknown);
        assert_eq!(outcome_from_error(&ReplyError::Unknown, 1), RequestOutcome::Unknown);
    }
}
