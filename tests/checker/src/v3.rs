//! Checks a recording of client calls and watch responses against the v3 guarantees from etcd's robustness tests.
//!
//! Revisions define the order, so no search is needed: the events of all watches form the history, and each
//! response is checked at its revision. The workload is Kubernetes-style: writes compare `mod_revision`, and
//! every value is unique.

use std::collections::{BTreeMap, BTreeSet};

/// Test keys are numbers and come in pairs that differ only in this bit. One transaction always writes or
/// deletes both keys of a pair.
pub const PAIRED_KEY_BIT: u64 = 1 << 62;

/// Bit that marks a numeric test key as attached to a lease, whose ID is in the remaining bits. Such a key is
/// written once, and deleted only when that lease expires.
pub const LEASED_KEY_BIT: u64 = 1 << 61;

/// The value of a key and its `mod_revision`.
pub type ValueAndRevision = (u64, i64);

/// A client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// A linearizable read.
    Get,
    /// Writes the value (or deletes, for `None`) if `mod_revision` matches; 0 means that the key must not exist.
    Swap(i64, Option<u64>),
}

/// The outcome of a call, as seen by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call may or may not have taken effect: it got no response, or an ambiguous one.
    Unknown,
    /// The call certainly had no effect.
    Rejected,
    /// The revision that was read and the key's state at it. For a compare-and-swap, this outcome means that
    /// the comparison failed.
    Found(i64, Option<ValueAndRevision>),
    /// The compare-and-swap succeeded; holds the store's revision after it.
    Swapped(i64),
}

/// A recorded call. Times may use any unit that is consistent across the recording.
#[derive(Clone, Copy, Debug)]
pub struct RecordedCall {
    /// The key that the call read or wrote.
    pub key: u64,
    /// The operation that the client requested.
    pub call: Call,
    /// When the request was sent.
    pub sent: u64,
    /// The time at which the client received the call's response.
    pub returned_at: u64,
    /// The outcome of the call.
    pub outcome: CallOutcome,
}

/// A watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// The event's revision.
    pub revision: i64,
    /// The changed key.
    pub key: u64,
    /// The new value; `None` for a delete.
    pub value: Option<u64>,
    /// Whether the event created the key, so that `create_revision` equals its revision.
    pub is_create: bool,
    /// The event's `prev_kv`.
    pub previous: Option<ValueAndRevision>,
}

/// One response of a watch on all keys.
#[derive(Clone, Debug)]
pub struct RecordedWatchResponse {
    /// The time at which the client received this watch response.
    pub at: u64,
    /// The next revision that the watch client expected before this response. It had already received the
    /// earlier ones (from any member) or had not requested them.
    pub from: i64,
    /// The revision in the response header, after which the client would resume.
    pub through: i64,
    /// The events; empty in a progress notification.
    pub events: Vec<Event>,
}

/// A recording of all client activity.
#[derive(Clone, Debug, Default)]
pub struct ClientRecording {
    /// All recorded client calls, with their outcomes.
    pub calls: Vec<RecordedCall>,
    /// The responses of all watches. Together they cover every revision.
    pub watch_responses: Vec<RecordedWatchResponse>,
    /// The earliest allowed expiry time of each lease, given its acknowledged grant and renewals.
    pub min_lease_expiry: BTreeMap<u64, u64>,
    /// The highest revision for which a compaction was requested.
    pub compacted: i64,
}

/// The categories of guarantees that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// etcd's documented watch guarantees (ordered, unique, atomic, reliable, resumable, bookmarkable), plus
    /// a correct `prev_kv` in each event.
    Watch,
    /// The history contains every acknowledged write, and no write that was not requested.
    History,
    /// Responses are consistent with the history and with real-time order.
    Linearizable,
    /// No lease expires early.
    Lease,
}

/// A violated rule and a description of the violation.
pub type RuleViolation = (Rule, String);

/// The events of each revision, and when the first watcher saw them.
type History = BTreeMap<i64, (u64, Vec<Event>)>;

/// The state of each key after each of its changes.
type KeyVersions = BTreeMap<(u64, i64), Option<ValueAndRevision>>;

fn require(holds: bool, rule: Rule, describe: impl FnOnce() -> String) -> Result<(), RuleViolation> {
    if holds { Ok(()) } else { Err((rule, describe())) }
}

fn value_at_revision(cells: &KeyVersions, key: u64, revision: i64) -> Option<ValueAndRevision> {
    *cells.range((key, 0)..=(key, revision.max(0))).next_back()?.1
}

impl ClientRecording {
    /// Records an acknowledged grant or renewal, sent at `sent`, that keeps the lease alive for `ttl`.
    pub fn record_lease_renewal(&mut self, lease: u64, sent: u64, ttl: u64) {
        let until = self.min_lease_expiry.entry(lease).or_default();
        *until = (*until).max(sent + ttl);
    }

    /// Checks every rule, and returns the number of revisions.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn check(&self) -> Result<usize, RuleViolation> {
        let history = self.build_event_history();
        let events = || history.values().flat_map(|(_, events)| events);
        let cells: KeyVersions = events()
            .map(|event| {
                (
                    (event.key, event.revision),
                    event.value.map(|value| (value, event.revision)),
                )
            })
            .collect();
        self.watch_responses
            .iter()
            .try_for_each(|response| self.check_watch_response(response, &history, &cells))?;
        self.check_writes(&history, &cells)?;
        self.calls
            .iter()
            .try_for_each(|op| check_response(op, &history, &cells))?;
        self.check_real_time_order()?;
        Ok(history.len())
    }

    fn build_event_history(&self) -> History {
        let mut history = History::new();
        for response in &self.watch_responses {
            for events in response.events.chunk_by(|a, b| a.revision == b.revision) {
                let (first, _) = history
                    .entry(events[0].revision)
                    .or_insert((response.at, events.to_vec()));
                *first = response.at.min(*first);
            }
        }
        history
    }

    /// Checks that a watch response has exactly the events from the client's position through the header revision.
    fn check_watch_response(
        &self,
        response: &RecordedWatchResponse,
        history: &History,
        cells: &KeyVersions,
    ) -> Result<(), RuleViolation> {
        let without_previous = |event: &Event| Event {
            previous: None,
            ..*event
        };
        let revisions = response.from.max(2)..=response.through;
        let expected = revisions.clone().filter_map(|revision| history.get(&revision));
        let is_complete = expected.clone().count() == revisions.count()
            && expected
                .flat_map(|(_, events)| events)
                .map(without_previous)
                .eq(response.events.iter().map(without_previous));
        require(is_complete, Rule::Watch, || {
            format!("watch events differ from the history: {response:?}")
        })?;
        response.events.iter().try_for_each(|event| {
            let before = value_at_revision(cells, event.key, event.revision - 1);
            let is_compacted = event.previous.is_none() && event.revision <= self.compacted;
            let is_correct = (event.previous == before || is_compacted)
                && event.is_create == (before.is_none() && event.value.is_some());
            require(is_correct, Rule::Watch, || format!("{event:?} follows {before:?}"))
        })
    }

    /// Checks that each revision is either a swap whose comparison succeeded, or a lease expiry that was due.
    fn check_writes(&self, history: &History, cells: &KeyVersions) -> Result<(), RuleViolation> {
        let possible = self
            .calls
            .iter()
            .filter(|op| matches!(op.outcome, CallOutcome::Unknown | CallOutcome::Swapped(_)));
        let possible: BTreeSet<_> = possible
            .filter_map(|op| match op.call {
                Call::Get => None,
                Call::Swap(expected, value) => Some((op.key, expected, value)),
            })
            .collect();
        let mut written = BTreeSet::new();
        for (revision, (first_seen, events)) in history {
            let Event { key, value, .. } = events[0];
            let keys: Vec<_> = events.iter().map(|event| (event.key, event.value)).collect();
            let twins = [(key, value), (key | PAIRED_KEY_BIT, value)];
            let is_atomic = keys == twins[..if key & LEASED_KEY_BIT == 0 { 2 } else { 1 }];
            require(is_atomic, Rule::Watch, || format!("partial transaction: {events:?}"))?;
            if key & LEASED_KEY_BIT != 0 && value.is_none() {
                let promised = self
                    .min_lease_expiry
                    .get(&(key & !LEASED_KEY_BIT))
                    .copied()
                    .unwrap_or(0);
                require(*first_seen >= promised, Rule::Lease, || {
                    format!("{events:?} was seen at {first_seen}, but its lease was valid until {promised}")
                })?;
                continue;
            }
            let before = value_at_revision(cells, key, revision - 1).map_or(0, |(_, modified)| modified);
            let was_requested =
                possible.contains(&(key, before, value)) && value.is_none_or(|value| written.insert(value));
            require(was_requested, Rule::History, || {
                format!("no client requested {events:?} after {before}")
            })?;
        }
        Ok(())
    }

    /// Checks real-time order: a call sent after another's response must not see an earlier revision, and a
    /// write must get a later one.
    fn check_real_time_order(&self) -> Result<(), RuleViolation> {
        let revision = |op: &RecordedCall| match op.outcome {
            CallOutcome::Found(revision, _) | CallOutcome::Swapped(revision) => Some(revision),
            CallOutcome::Unknown | CallOutcome::Rejected => None,
        };
        let mut completed: Vec<(u64, i64)> = self
            .calls
            .iter()
            .filter_map(|op| Some((op.returned_at, revision(op)?)))
            .collect();
        completed.sort_unstable();
        for at in 1..completed.len() {
            completed[at].1 = completed[at].1.max(completed[at - 1].1);
        }
        self.calls.iter().try_for_each(|op| {
            let before = completed
                .partition_point(|(returned_at, _)| *returned_at < op.sent)
                .checked_sub(1);
            let min_revision = before.map_or(0, |at| completed[at].1) + i64::from(call_created_revision(op));
            require(
                revision(op).is_none_or(|own| own >= min_revision),
                Rule::Linearizable,
                || format!("{op:?} should have had revision {min_revision} or later"),
            )
        })
    }
}

/// Whether a call created a revision. Deleting a missing key does not.
fn call_created_revision(op: &RecordedCall) -> bool {
    matches!(op.outcome, CallOutcome::Swapped(_)) && op.call != Call::Swap(0, None)
}

fn check_response(op: &RecordedCall, history: &History, cells: &KeyVersions) -> Result<(), RuleViolation> {
    let modified = |revision| value_at_revision(cells, op.key, revision).map_or(0, |(_, modified)| modified);
    let (fits, rule) = match (op.call, op.outcome) {
        (_, CallOutcome::Unknown | CallOutcome::Rejected) => return Ok(()),
        (call, CallOutcome::Found(revision, cell)) => {
            let has_failed = !matches!(call, Call::Swap(expected, _) if expected == modified(revision));
            (
                has_failed && cell == value_at_revision(cells, op.key, revision),
                Rule::Linearizable,
            )
        }
        (Call::Swap(expected, value), CallOutcome::Swapped(revision)) if call_created_revision(op) => {
            let own = history
                .get(&revision)
                .map(|(_, events)| (events[0].key, events[0].value));
            (
                own == Some((op.key, value)) && modified(revision - 1) == expected,
                Rule::History,
            )
        }
        (call, CallOutcome::Swapped(revision)) => (call != Call::Get && modified(revision) == 0, Rule::Linearizable),
    };
    require(fits, rule, || format!("{op:?} does not fit the history"))
}

#[cfg(test)]
mod tests {
    use super::{
        Call, CallOutcome, ClientRecording, Event, LEASED_KEY_BIT, PAIRED_KEY_BIT, RecordedCall, RecordedWatchResponse,
        Rule,
    };

    /// A valid recording: key 1 is created and updated, and a lease expires at time 90.
    fn valid_record() -> ClientRecording {
        let event = |revision, key, value, previous: Option<_>| Event {
            revision,
            key,
            value,
            is_create: previous.is_none(),
            previous,
        };
        let twins =
            |revision, value, previous| [1, 1 | PAIRED_KEY_BIT].map(|key| event(revision, key, Some(value), previous));
        let leased = [
            event(4, LEASED_KEY_BIT | 7, Some(12), None),
            event(5, LEASED_KEY_BIT | 7, None, Some((12, 4))),
        ];
        let events = [twins(2, 10, None), twins(3, 11, Some((10, 2))), leased].concat();
        let calls = [
            (1, Call::Swap(0, Some(10)), CallOutcome::Swapped(2)),
            (1, Call::Swap(2, Some(11)), CallOutcome::Unknown),
            (1, Call::Swap(2, Some(13)), CallOutcome::Found(3, Some((11, 3)))),
            (LEASED_KEY_BIT | 7, Call::Swap(0, Some(12)), CallOutcome::Swapped(4)),
            (1, Call::Get, CallOutcome::Found(4, Some((11, 3)))),
        ];
        let timed_calls = calls.into_iter().zip((0..).step_by(10));
        ClientRecording {
            calls: timed_calls
                .map(|((key, call, outcome), sent)| RecordedCall {
                    key,
                    call,
                    sent,
                    returned_at: sent + 5,
                    outcome,
                })
                .collect(),
            watch_responses: vec![
                RecordedWatchResponse {
                    at: 90,
                    from: 1,
                    through: 5,
                    events
                };
                2
            ],
            min_lease_expiry: [(7, 90)].into(),
            compacted: 0,
        }
    }

    #[test]
    fn each_injected_fault_violates_the_expected_rule() {
        assert_eq!(valid_record().check(), Ok(4));
        type Mutation = fn(&mut ClientRecording);
        let faults: [(Mutation, Rule); 11] = [
            (|record| record.watch_responses[1].events.swap(0, 2), Rule::Watch),
            (|record| record.watch_responses[1].events.truncate(5), Rule::Watch),
            (|record| record.watch_responses[1].from = 3, Rule::Watch),
            (|record| record.watch_responses[1].through = 6, Rule::Watch),
            (
                |record| record.watch_responses[1].events[2].previous = None,
                Rule::Watch,
            ),
            (
                |record| {
                    record
                        .watch_responses
                        .iter_mut()
                        .for_each(|response| response.events.retain(|event| event.key & PAIRED_KEY_BIT == 0))
                },
                Rule::Watch,
            ),
            (|record| record.calls[1].outcome = CallOutcome::Rejected, Rule::History),
            (
                |record| record.calls[2].outcome = CallOutcome::Swapped(3),
                Rule::History,
            ),
            (
                |record| record.calls[4].outcome = CallOutcome::Found(2, Some((10, 2))),
                Rule::Linearizable,
            ),
            (
                |record| record.calls[4].outcome = CallOutcome::Found(4, None),
                Rule::Linearizable,
            ),
            (|record| record.record_lease_renewal(7, 50, 41), Rule::Lease),
        ];
        for (number, (mutate, rule)) in faults.into_iter().enumerate() {
            let mut record = valid_record();
            mutate(&mut record);
            assert_eq!(record.check().map_err(|(rule, _)| rule), Err(rule), "fault {number}");
        }
    }
}
