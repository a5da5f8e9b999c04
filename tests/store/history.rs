//! The recorded history of client requests, responses and each member's watch events, and its consistency checker.

use std::collections::{BTreeMap, BTreeSet};

use berth_checker::{Call, CallResult, NEVER_RETURNED, Op, RegisterValue, Verdict, check};

use crate::replay::{Observation, check_index_cleared_errors};

/// A recorded client request. Times are microseconds since the recording started.
#[derive(Clone, Debug)]
pub(crate) struct RecordedRequest {
    pub(crate) key: String,
    pub(crate) invoke: u64,
    /// The response's arrival time and result, or `None` if the outcome is unknown.
    pub(crate) outcome: Option<(u64, CallResult)>,
    pub(crate) call: Call,
}

/// A key that was written exactly once, with a TTL.
#[derive(Clone, Debug)]
pub(crate) struct TtlKeyWrite {
    pub(crate) key: String,
    /// When the request that created this TTL key was sent, in microseconds since the recording started.
    pub(crate) sent: u64,
    /// The key's TTL, in microseconds.
    pub(crate) ttl: u64,
    /// The value written to this TTL key.
    pub(crate) value: u64,
    /// Whether the store acknowledged the write that created this TTL key.
    pub(crate) acknowledged: bool,
}

/// An event as a watcher saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WatchEvent {
    pub(crate) index: u64,
    pub(crate) key: String,
    pub(crate) action: String,
    /// The new value, or `None` for a delete.
    pub(crate) value: Option<u64>,
    pub(crate) prev: Option<RegisterValue>,
}

/// The events that one watcher received.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchLog {
    /// Events in arrival order, with arrival times.
    pub(crate) events: Vec<(u64, WatchEvent)>,
    /// Half-open index ranges that the server reported as cleared from its event history.
    pub(crate) gaps: Vec<(u64, u64)>,
    /// If the watched member left the cluster during the test, the index up to which it must have delivered
    /// all events. Later events are optional but must have no gaps.
    pub(crate) left: Option<u64>,
    /// The watched key if this is a single-key watch; `None` for a recursive watch.
    pub(crate) only_key: Option<String>,
}

impl WatchLog {
    /// The index up to which this watcher must have received every event, except those that the server
    /// reported as cleared from its history.
    pub(crate) fn last_required_index(&self) -> u64 {
        let last = self.events.last().map_or(0, |(_, event)| event.index);
        match self.left {
            None => u64::MAX,
            // When a member leaves, the test does not wait for its single-key watchers to catch up, so
            // require events only up to the last one they received.
            Some(_) if self.only_key.is_some() => last,
            Some(departure) => departure.max(last),
        }
    }

    fn watches_key_of(&self, event: &WatchEvent) -> bool {
        self.only_key.as_ref().is_none_or(|key| *key == event.key)
    }
}

/// Everything recorded in one test run.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) requests: Vec<RecordedRequest>,
    pub(crate) leases: Vec<TtlKeyWrite>,
    pub(crate) watch_logs: Vec<WatchLog>,
    pub(crate) observations: Vec<Observation>,
    /// The store index at which the recording began; watches start after it. None of the test's keys existed
    /// at that point.
    pub(crate) start_index: u64,
}

/// Statistics of a checked history, for the test output.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HistoryStats {
    pub(crate) acknowledged: usize,
    pub(crate) unknown: usize,
    pub(crate) reads: usize,
    pub(crate) events: usize,
    pub(crate) gaps: usize,
    /// Number of members that left the cluster during the run.
    pub(crate) left: usize,
    pub(crate) expired: usize,
    pub(crate) undecided: usize,
    /// Number of read results, quorum and non-quorum, in the history.
    pub(crate) observations: usize,
}

pub(crate) type CheckResult<T = ()> = Result<T, String>;

impl History {
    /// Checks all invariants and returns the first violation.
    pub(crate) fn check(&self) -> CheckResult<HistoryStats> {
        let union = self.merge_watch_events()?;
        self.watch_logs.iter().try_for_each(check_index_cleared_errors)?;
        self.check_no_missed_events(&union)?;
        self.check_acknowledged_writes(&union)?;
        self.check_events_match_requests(&union)?;
        self.replay(&union)?;
        let mut counts = self.check_lease_expiry(&union)?;
        for key in self
            .requests
            .iter()
            .map(|request| &request.key)
            .collect::<BTreeSet<_>>()
        {
            match check(&self.operations_on_key(key, &union)?) {
                Verdict::Linearizable => (),
                Verdict::Violation => return Err(format!("operations on {key} are not linearizable")),
                Verdict::Undecided => counts.undecided += 1,
            }
        }
        for request in &self.requests {
            match (&request.outcome, request.call) {
                (None, Call::Read) => (),
                (None, _) => counts.unknown += 1,
                (Some(_), Call::Read) => counts.reads += 1,
                (Some(_), _) => counts.acknowledged += 1,
            }
        }
        counts.events = union.len();
        counts.observations = self.observations.len();
        counts.gaps = self.watch_logs.iter().map(|watch_log| watch_log.gaps.len()).sum();
        counts.left = self
            .watch_logs
            .iter()
            .filter(|watch_log| watch_log.left.is_some())
            .count();
        Ok(counts)
    }

    /// The final state of the keys, if known.
    pub(crate) fn final_state(&self) -> CheckResult<Option<BTreeMap<String, RegisterValue>>> {
        self.replay(&self.merge_watch_events()?)
    }

    /// Merges all watchers' events by index, checking that they agree and arrived once and in order.
    fn merge_watch_events(&self) -> CheckResult<BTreeMap<u64, WatchEvent>> {
        let mut union: BTreeMap<u64, WatchEvent> = BTreeMap::new();
        for (member, watch_log) in self.watch_logs.iter().enumerate() {
            let mut last = 0;
            for (_, event) in &watch_log.events {
                if event.index <= last {
                    return Err(format!("member {member} delivered event {} after {last}", event.index));
                }
                last = event.index;
                match union.get(&event.index) {
                    Some(known) if known != event => {
                        return Err(format!("member {member} sent {event:?}, another one {known:?}"));
                    }
                    Some(_) => (),
                    None => {
                        union.insert(event.index, event.clone());
                    }
                }
            }
        }
        Ok(union)
    }

    /// Checks that every watcher received every event, except those for which it got an "event index cleared" error.
    fn check_no_missed_events(&self, union: &BTreeMap<u64, WatchEvent>) -> CheckResult {
        for (member, watch_log) in self.watch_logs.iter().enumerate() {
            let seen: BTreeSet<u64> = watch_log.events.iter().map(|(_, event)| event.index).collect();
            let last_required = watch_log.last_required_index();
            for (_, event) in &watch_log.events {
                if !watch_log.watches_key_of(event) {
                    return Err(format!("member {member} sent {event:?} to a watcher of another key"));
                }
            }
            let required = union.values().filter(|event| watch_log.watches_key_of(event));
            for index in required
                .map(|event| &event.index)
                .filter(|index| **index <= last_required && !seen.contains(index))
            {
                let cleared = watch_log.gaps.iter().any(|(from, to)| (*from..*to).contains(index));
                if !cleared {
                    return Err(format!("member {member} never delivered event {index}"));
                }
            }
        }
        Ok(())
    }

    fn check_acknowledged_writes(&self, union: &BTreeMap<u64, WatchEvent>) -> CheckResult {
        let mut given = BTreeSet::new();
        for request in &self.requests {
            let Some((_, CallResult::Done { modified, prev })) = request.outcome else {
                continue;
            };
            if !given.insert(modified) {
                return Err(format!("index {modified} was given twice"));
            }
            let Some(event) = union.get(&modified) else {
                return Err(format!("an acknowledged write is lost: {request:?}"));
            };
            if (&event.key, event.value, event.prev) != (&request.key, written_value(request.call), prev) {
                return Err(format!("acknowledged was {request:?}, the event was {event:?}"));
            }
        }
        Ok(())
    }

    /// Checks that every key with a TTL expired, and none early.
    fn check_lease_expiry(&self, union: &BTreeMap<u64, WatchEvent>) -> CheckResult<HistoryStats> {
        let mut counts = HistoryStats::default();
        for lease in &self.leases {
            let expiry = union
                .values()
                .find(|event| event.key == lease.key && event.action == "expire");
            let Some(expiry) = expiry else {
                if lease.acknowledged {
                    return Err(format!("{lease:?} never expired"));
                }
                continue;
            };
            let seen = self.watch_logs.iter().flat_map(|watch_log| &watch_log.events);
            let first = seen
                .filter(|(_, event)| event.index == expiry.index)
                .map(|(at, _)| *at)
                .min();
            if first.is_some_and(|at| at < lease.sent + lease.ttl) {
                return Err(format!("{lease:?} expired early: at {first:?}"));
            }
            counts.expired += 1;
        }
        Ok(counts)
    }

    /// Collects the operations on `key` for the linearizability check. Every written value is unique, so the
    /// watch events show whether a write that got no response was applied.
    fn operations_on_key(&self, key: &str, union: &BTreeMap<u64, WatchEvent>) -> CheckResult<Vec<Op>> {
        let mut ops = Vec::new();
        let mut open_removals = 0_usize;
        let mut explained = BTreeSet::new();
        let of_key = || self.requests.iter().filter(|request| request.key == key);
        for request in of_key() {
            let (back, result) = match request.outcome {
                Some(outcome) => outcome,
                None if request.call == Call::Read => continue,
                None if written_value(request.call).is_none() => {
                    open_removals += 1;
                    continue;
                }
                None => {
                    let own = union
                        .values()
                        .find(|event| event.key == key && event.value == written_value(request.call));
                    let Some(own) = own else { continue };
                    (
                        NEVER_RETURNED,
                        CallResult::Done {
                            modified: own.index,
                            prev: own.prev,
                        },
                    )
                }
            };
            if let CallResult::Done { modified, .. } = result {
                explained.insert(modified);
            }
            ops.push(Op {
                invoke: request.invoke,
                returned_at: back,
                call: request.call,
                response: result,
            });
        }
        let earliest = of_key()
            .filter(|request| request.outcome.is_none() && written_value(request.call).is_none())
            .map(|request| request.invoke)
            .min();
        for event in union.values().filter(|event| event.key == key) {
            if explained.contains(&event.index) {
                continue;
            }
            // No acknowledged request explains this event, so attribute it to a delete that got no response.
            // Such deletes are interchangeable.
            if event.value.is_some() || open_removals == 0 {
                return Err(format!("no request explains {event:?}"));
            }
            open_removals -= 1;
            ops.push(Op {
                invoke: earliest.unwrap_or(0),
                returned_at: NEVER_RETURNED,
                call: Call::Delete,
                response: CallResult::Done {
                    modified: event.index,
                    prev: event.prev,
                },
            });
        }
        Ok(ops)
    }
}

/// The value that a client operation writes, or `None` for reads, deletes and expiry.
pub(crate) fn written_value(call: Call) -> Option<u64> {
    match call {
        Call::Set(value) | Call::Create(value) | Call::Update(value) | Call::Swap { value, .. } => Some(value),
        Call::Read | Call::Delete | Call::CompareDelete(_) | Call::Expire => None,
    }
}
