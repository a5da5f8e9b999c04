//! What recording clients asked and were told, what watchers at every member saw, and the check of all of it together.

use std::collections::{BTreeMap, BTreeSet};

use berth_checker::{Call, CallResult, NEVER, Op, RegisterValue, Verdict, check};

use crate::replay::{Observation, check_gaps_exceed_history};

/// One request of a recording client. Times are microseconds since the recording began.
#[derive(Clone, Debug)]
pub(crate) struct RecordedRequest {
    pub(crate) key: String,
    pub(crate) invoke: u64,
    /// When the answer came, and what it was; nothing when none came or it told nothing.
    pub(crate) outcome: Option<(u64, CallResult)>,
    pub(crate) call: Call,
}

/// A key that was written with a time to live, and not again.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) key: String,
    /// When the write was sent.
    pub(crate) sent: u64,
    /// Microseconds.
    pub(crate) ttl: u64,
    /// What was written.
    pub(crate) value: u64,
    /// The write was acknowledged.
    pub(crate) acknowledged: bool,
}

/// An event as a watcher saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) index: u64,
    pub(crate) key: String,
    pub(crate) action: String,
    /// What was written; nothing for a removal.
    pub(crate) value: Option<u64>,
    pub(crate) prev: Option<RegisterValue>,
}

/// What one watcher saw.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchLog {
    /// In the order of arrival, with the time of it.
    pub(crate) events: Vec<(u64, Event)>,
    /// Indices that the server said were no longer in its history: first, and the first after them.
    pub(crate) gaps: Vec<(u64, u64)>,
    /// The member left the cluster before the end. It must have told of everything up to this index, and of nothing after a
    /// hole; what came later it need not have told.
    pub(crate) left: Option<u64>,
    /// The watcher wanted to hear of this key only.
    pub(crate) only_key: Option<String>,
}

impl WatchLog {
    /// The last index that it must have told of, unless it was declared cleared.
    pub(crate) fn last_required_index(&self) -> u64 {
        let last = self.events.last().map_or(0, |(_, event)| event.index);
        match self.left {
            None => u64::MAX,
            // Nobody waited for it to hear the farewell.
            Some(_) if self.only_key.is_some() => last,
            Some(departure) => departure.max(last),
        }
    }

    fn covers(&self, event: &Event) -> bool {
        self.only_key.as_ref().is_none_or(|key| *key == event.key)
    }
}

/// All of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) requests: Vec<RecordedRequest>,
    pub(crate) leases: Vec<Lease>,
    pub(crate) watch_logs: Vec<WatchLog>,
    pub(crate) observations: Vec<Observation>,
    /// The index behind which the watchers began, when none of the keys was there.
    pub(crate) start_index: u64,
}

/// What was checked, for the test's output.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) acknowledged: usize,
    pub(crate) unknown: usize,
    pub(crate) reads: usize,
    pub(crate) events: usize,
    pub(crate) gaps: usize,
    /// Members that left.
    pub(crate) left: usize,
    pub(crate) expired: usize,
    pub(crate) undecided: usize,
    /// Looks at what a member holds, with a quorum or without.
    pub(crate) observations: usize,
}

pub(crate) type CheckResult<T = ()> = Result<T, String>;

impl History {
    /// Every rule; the first that does not hold is told.
    pub(crate) fn check(&self) -> CheckResult<Counts> {
        let union = self.union()?;
        self.watch_logs.iter().try_for_each(check_gaps_exceed_history)?;
        self.watches_are_complete(&union)?;
        self.acknowledged_writes_happened(&union)?;
        self.check_events_match_requests(&union)?;
        self.replay(&union)?;
        let mut counts = self.check_lease_expiry(&union)?;
        for key in self
            .requests
            .iter()
            .map(|request| &request.key)
            .collect::<BTreeSet<_>>()
        {
            match check(&self.operations(key, &union)?) {
                Verdict::Linearizable => (),
                Verdict::Violation => return Err(format!("the answers about {key} fit no register")),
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

    /// What the keys hold in the end, if it is known.
    pub(crate) fn final_state(&self) -> CheckResult<Option<BTreeMap<String, RegisterValue>>> {
        self.replay(&self.union()?)
    }

    /// All events by index; every watcher saw the same ones, each once and in order.
    fn union(&self) -> CheckResult<BTreeMap<u64, Event>> {
        let mut union: BTreeMap<u64, Event> = BTreeMap::new();
        for (member, watch_log) in self.watch_logs.iter().enumerate() {
            let mut last = 0;
            for (_, event) in &watch_log.events {
                if event.index <= last {
                    return Err(format!("member {member} told of {} after {last}", event.index));
                }
                last = event.index;
                match union.get(&event.index) {
                    Some(known) if known != event => {
                        return Err(format!("member {member} told {event:?}, another one {known:?}"));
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

    /// Nobody missed an event that was not declared cleared.
    fn watches_are_complete(&self, union: &BTreeMap<u64, Event>) -> CheckResult {
        for (member, watch_log) in self.watch_logs.iter().enumerate() {
            let seen: BTreeSet<u64> = watch_log.events.iter().map(|(_, event)| event.index).collect();
            let last_required = watch_log.last_required_index();
            for (_, event) in &watch_log.events {
                if !watch_log.covers(event) {
                    return Err(format!("member {member} told {event:?} to one who did not ask"));
                }
            }
            let required = union.values().filter(|event| watch_log.covers(event));
            for index in required
                .map(|event| &event.index)
                .filter(|index| **index <= last_required && !seen.contains(index))
            {
                let cleared = watch_log
                    .gaps
                    .iter()
                    .any(|(from, to)| (*from..*to).contains(index));
                if !cleared {
                    return Err(format!("member {member} never told of event {index}"));
                }
            }
        }
        Ok(())
    }

    fn acknowledged_writes_happened(&self, union: &BTreeMap<u64, Event>) -> CheckResult {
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
            if (&event.key, event.value, event.prev) != (&request.key, written(request.call), prev) {
                return Err(format!("acknowledged was {request:?}, told was {event:?}"));
            }
        }
        Ok(())
    }

    /// No key with a time to live went early, and each went.
    fn check_lease_expiry(&self, union: &BTreeMap<u64, Event>) -> CheckResult<Counts> {
        let mut counts = Counts::default();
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

    /// The operations on a key. What became of an unanswered write is known from the events: its value is unique.
    fn operations(&self, key: &str, union: &BTreeMap<u64, Event>) -> CheckResult<Vec<Op>> {
        let mut ops = Vec::new();
        let mut open_removals = 0_usize;
        let mut explained = BTreeSet::new();
        let of_key = || self.requests.iter().filter(|request| request.key == key);
        for request in of_key() {
            let (back, result) = match request.outcome {
                Some(outcome) => outcome,
                None if request.call == Call::Read => continue,
                None if written(request.call).is_none() => {
                    open_removals += 1;
                    continue;
                }
                None => {
                    let own = union
                        .values()
                        .find(|event| event.key == key && event.value == written(request.call));
                    let Some(own) = own else { continue };
                    (
                        NEVER,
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
            .filter(|request| request.outcome.is_none() && written(request.call).is_none())
            .map(|request| request.invoke)
            .min();
        for event in union.values().filter(|event| event.key == key) {
            if explained.contains(&event.index) {
                continue;
            }
            // Removals that nobody was told of are alike, so any of them may have been this one.
            if event.value.is_some() || open_removals == 0 {
                return Err(format!("nobody asked for {event:?}"));
            }
            open_removals -= 1;
            ops.push(Op {
                invoke: earliest.unwrap_or(0),
                returned_at: NEVER,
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

/// The value that a call writes.
pub(crate) fn written(call: Call) -> Option<u64> {
    match call {
        Call::Set(value) | Call::Create(value) | Call::Update(value) | Call::Swap { value, .. } => {
            Some(value)
        }
        Call::Read | Call::Delete | Call::CompareDelete(_) | Call::Expire => None,
    }
}
