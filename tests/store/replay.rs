//! Rebuilds the store's contents by replaying recorded watch events, and checks the recorded reads against them.

use std::collections::{BTreeMap, BTreeSet};

use berth_checker::{Call, CallResult, RegisterValue};

use crate::history::{CheckResult, History, WatchEvent, WatchLog};
use crate::recorder::{BEGIN_MARKER_KEY, DEPARTURE_KEY, PROBE_KEY};

/// Size of the server's event history. A watch within this window must never get "event index cleared".
const EVENT_HISTORY_SIZE: u64 = 1_000;

/// The result of a quorum or non-quorum read. It must equal the state at the index that the response reports.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) invoke: u64,
    /// `X-Etcd-Index` of the response.
    pub(crate) index: u64,
    pub(crate) quorum: bool,
    /// The requested key, or `None` for a recursive listing.
    pub(crate) key: Option<String>,
    pub(crate) shown: BTreeMap<String, RegisterValue>,
}

/// The store's keys and values, reconstructed from the watch events replayed so far.
#[derive(Default)]
struct ReplayedState {
    cells: BTreeMap<String, RegisterValue>,
    /// The keys that have had an event since watch events were last missed; only their state is known. `None`
    /// if no events were missed.
    since_gap: Option<BTreeSet<String>>,
}

impl ReplayedState {
    fn is_key_state_known(&self, key: &str) -> bool {
        self.since_gap.as_ref().is_none_or(|known| known.contains(key))
    }

    /// Marks the state of every key as unknown, because some watch events were missed.
    fn mark_all_keys_unknown(&mut self) {
        self.cells.clear();
        self.since_gap = Some(BTreeSet::new());
    }

    fn apply(&mut self, event: &WatchEvent) -> CheckResult {
        let before = self.cells.get(&event.key).copied();
        if self.is_key_state_known(&event.key) && before != event.prev {
            return Err(format!("{event:?} came after {before:?}"));
        }
        match event.value {
            Some(value) => {
                let modified = event.index;
                self.cells.insert(event.key.clone(), RegisterValue { value, modified });
            }
            None => drop(self.cells.remove(&event.key)),
        }
        if let Some(known) = &mut self.since_gap {
            known.insert(event.key.clone());
        }
        Ok(())
    }

    /// Whether a recorded read result is consistent with this replayed state.
    fn is_consistent_with(&self, observation: &Observation) -> bool {
        match &observation.key {
            Some(key) => !self.is_key_state_known(key) || self.cells.get(key) == observation.shown.get(key),
            None => self.since_gap.is_some() || self.cells == observation.shown,
        }
    }
}

/// The etcd v2 action name of an operation.
fn v2_action_name(call: Call) -> &'static str {
    match call {
        Call::Read => "get",
        Call::Set(_) => "set",
        Call::Create(_) => "create",
        Call::Update(_) => "update",
        Call::Swap { .. } => "compareAndSwap",
        Call::Delete => "delete",
        Call::CompareDelete(_) => "compareAndDelete",
        Call::Expire => "expire",
    }
}

/// Checks that no watcher got "event index cleared" for events still in the server's history.
pub(crate) fn check_index_cleared_errors(watch_log: &WatchLog) -> CheckResult {
    match watch_log.gaps.iter().find(|(from, to)| to - from <= EVENT_HISTORY_SIZE) {
        Some((from, to)) => Err(format!("cleared although the history has them: {from} to {to}")),
        None => Ok(()),
    }
}

impl History {
    /// Checks that each event matches a request in key and action.
    pub(crate) fn check_events_match_requests(&self, union: &BTreeMap<u64, WatchEvent>) -> CheckResult {
        let requested: BTreeSet<&str> = self.requests.iter().map(|requested| requested.key.as_str()).collect();
        let leases: BTreeMap<&str, u64> = self
            .leases
            .iter()
            .map(|lease| (lease.key.as_str(), lease.value))
            .collect();
        let mut lived: BTreeSet<(&str, bool)> = BTreeSet::new();
        for event in union.values() {
            let key = event.key.as_str();
            let removes = event.value.is_none();
            let fits = if let Some(value) = leases.get(key) {
                let expected = if removes { "expire" } else { "set" };
                let same = removes || event.value == Some(*value);
                same && event.action == expected && lived.insert((key, removes))
            } else {
                let known = requested.contains(key) || [DEPARTURE_KEY, PROBE_KEY].contains(&key);
                known && removes == event.action.to_lowercase().ends_with("delete")
            };
            if !fits {
                return Err(format!("no request explains {event:?}"));
            }
        }
        for requested in &self.requests {
            let Some((_, CallResult::Done { modified, .. })) = requested.outcome else {
                continue;
            };
            let done = union.get(&modified).map(|event| event.action.as_str());
            if done.is_some_and(|done| done != v2_action_name(requested.call)) {
                return Err(format!("{requested:?} was done as {done:?}"));
            }
        }
        Ok(())
    }

    /// Checks that a gap in the recorded watch events is legitimate: for each index in `from..to`, every
    /// recursive watcher must have received "event index cleared", or its member must have left the cluster.
    fn check_gap_was_reported(&self, from: u64, to: u64) -> CheckResult {
        let recursive_watches = || {
            let all = self.watch_logs.iter();
            all.filter(|watch_log| watch_log.only_key.is_none())
        };
        for index in from..to {
            let excused = |watch_log: &WatchLog| {
                let cleared = watch_log.gaps.iter().any(|(from, to)| (*from..*to).contains(&index));
                cleared || watch_log.last_required_index() < index
            };
            if !recursive_watches().all(excused) {
                return Err(format!("no watch delivered event {index}"));
            }
        }
        Ok(())
    }

    /// Replays the events, checking each event's previous value and that each read matches the state at its
    /// index. Returns the final state unless events are missing.
    pub(crate) fn replay(
        &self,
        union: &BTreeMap<u64, WatchEvent>,
    ) -> CheckResult<Option<BTreeMap<String, RegisterValue>>> {
        let mut observations: Vec<&Observation> = self.observations.iter().collect();
        observations.sort_by_key(|observation| observation.index);
        let mut observations = observations.into_iter().peekable();
        let mut state = ReplayedState::default();
        let mut last = self.start_index;
        for event in union.values() {
            let before = event.index;
            while let Some(observation) = observations.next_if(|observation| observation.index < before) {
                check_observation(&state, observation)?;
            }
            if event.index != last + 1 {
                self.check_gap_was_reported(last + 1, event.index)?;
                state.mark_all_keys_unknown();
            }
            last = event.index;
            state.apply(event)?;
        }
        for observation in observations {
            check_observation(&state, observation)?;
        }
        self.check_quorum_reads_are_fresh()?;
        Ok(state.since_gap.is_none().then_some(state.cells))
    }

    /// Checks that a quorum read reflects every write acknowledged before the read was sent.
    fn check_quorum_reads_are_fresh(&self) -> CheckResult {
        let acknowledgement = |request: &crate::history::RecordedRequest| match request.outcome {
            Some((back, CallResult::Done { modified, .. })) => Some((back, modified)),
            Some(_) | None => None,
        };
        let mut done: Vec<(u64, u64)> = self.requests.iter().filter_map(acknowledgement).collect();
        done.sort_unstable();
        let mut newest = 0;
        let highest: Vec<(u64, u64)> = done
            .into_iter()
            .map(|(back, modified)| {
                newest = modified.max(newest);
                (back, newest)
            })
            .collect();
        for observation in self.observations.iter().filter(|observation| observation.quorum) {
            let before = highest.partition_point(|(back, _)| *back < observation.invoke);
            let expected = before.checked_sub(1).map_or(0, |at| highest[at].1);
            if observation.index < expected {
                return Err(format!(
                    "{observation:?} is older than {expected}, which was acknowledged"
                ));
            }
        }
        Ok(())
    }
}

fn check_observation(state: &ReplayedState, observation: &Observation) -> CheckResult {
    if state.is_consistent_with(observation) {
        return Ok(());
    }
    let expected = match &observation.key {
        Some(key) => format!("{:?}", state.cells.get(key)),
        None => format!("{:?}", state.cells),
    };
    Err(format!("{observation:?} shows a state that never existed: {expected}"))
}

/// Collects the leaf keys of a recursive v2 listing, except the keys that mark the start and end of the recording.
pub(crate) fn collect_keys(node: &serde_json::Value, found: &mut BTreeMap<String, RegisterValue>) {
    match node["nodes"].as_array() {
        Some(nodes) => nodes.iter().for_each(|node| collect_keys(node, found)),
        None => {
            let key = node["key"].as_str().unwrap();
            let is_marker = key == BEGIN_MARKER_KEY || key == crate::recorder::END_MARKER_KEY;
            if let Some(cell) = crate::recorder::parse_register_value(node).filter(|_| !is_marker) {
                found.insert(key.to_owned(), cell);
            }
        }
    }
}
