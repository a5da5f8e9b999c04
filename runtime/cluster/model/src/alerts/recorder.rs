//! Keeps a record of each kind of problem of each subject in the store, and queues the messages that the [`Judge`]
//! finds due.

use std::collections::{BTreeMap, BTreeSet};

use berth_upgrade::cluster::refiled_problem_record;
use berth_wire::alerts::{Alert, AlertEvent, Judge};
use berth_wire::ids::HostId;
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Severity};
use berth_wire::transaction::Transaction;

use super::{Notice, ProblemRecord, Timing, record_name, recording_host};
use crate::schema::alerts::{message_key, record_key};
use crate::schema::{State, TransactionBuilder, keys};

/// Further problems wait for a record, and the next message counts them.
pub(super) const MAX_RECORDS: usize = 256;
/// From this many records on, only serious problems get one, and those that need no message go early.
pub(super) const MAX_RECORDS_FOR_WARNINGS: usize = 192;
/// While this many messages wait, no other is queued. The records keep what is due meanwhile.
pub(super) const MAX_MESSAGES: usize = 20;
/// Each record takes two of a transaction's 100 operations. Further ones go into the next, with their own message.
const MAX_RECORDS_PER_WRITE: usize = 45;
/// How many seconds a message waits for other problems to share it.
const GATHER_SECS: i64 = 2;
/// For this many seconds, a host that has taken over ends no problem that it has not seen: its list may still lack it.
const TAKEOVER_SECS: i64 = 10;

/// One host's part in recording. It writes only while that is the [`recording_host`].
#[derive(Debug, Clone)]
pub struct Recorder {
    host: HostId,
    timing: Timing,
    term: Option<Term>,
    wakeup: Option<i64>,
}

/// What a host has observed since it began to record.
#[derive(Debug, Clone, Default)]
struct Term {
    began: i64,
    /// The open records whose problems it has seen. The duration of the others is unknown.
    seen: BTreeSet<String>,
    /// Since when something waits for a message.
    due_since: Option<i64>,
    /// The most problems that have lacked a record since the last message.
    omitted: usize,
}

/// The inputs of one decision.
struct Pass<'a> {
    state: &'a State,
    list: &'a ProblemList,
    /// The listed problems, by the names of their records.
    listed: BTreeMap<String, &'a Problem>,
    judge: Judge,
    now: i64,
}

/// New versions of records, by name; `None` deletes one.
type Edits = BTreeMap<String, Option<ProblemRecord>>;

impl Recorder {
    /// A recorder that has seen nothing.
    #[must_use]
    pub fn new(host: HostId, timing: Timing) -> Self {
        Self {
            host,
            timing,
            term: None,
            wakeup: None,
        }
    }

    /// When to call [`Self::decide`] again even if nothing has changed.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<i64> {
        self.wakeup
    }

    /// The next write; `None` if the store agrees with the list and no message is due. Call it again after each write,
    /// whatever its outcome.
    pub fn decide(&mut self, state: &State, list: &ProblemList, now: i64) -> Option<Transaction> {
        self.wakeup = None;
        if recording_host(state) != Some(&self.host) || !list.is_complete {
            self.term = None;
            return None;
        }

        let term = self.term.get_or_insert_with(|| Term {
            began: now,
            ..Term::default()
        });
        term.began = term.began.min(now);
        let mut pass = Pass {
            state,
            list,
            listed: BTreeMap::from_iter(
                list.problems
                    .iter()
                    .map(|one| (record_name(one.kind, &one.subject), one)),
            ),
            judge: Judge::new(self.timing, state.alerts.is_on(), now),
            now,
        };

        let mut writes = TransactionBuilder::default();
        let mut edits = refile_record(state).unwrap_or_else(|| pass.update_records(term));
        if edits.is_empty()
            && let Some(alert) = pass.compose(term, &mut edits)
        {
            writes.set(message_key(&alert.id), &alert);
        }
        for (name, record) in edits.iter().take(MAX_RECORDS_PER_WRITE) {
            writes.replace(record_key(name), state.alerts.records.get(name), record.as_ref());
        }

        self.wakeup = pass.judge.next_wakeup();
        writes.if_key_unchanged(keys::active_scheduler(), state.scheduler.as_ref());
        writes.build_unless_empty()
    }
}

/// Moves a record that has the name of another kind. There it would be ended while its problem lasts.
fn refile_record(state: &State) -> Option<Edits> {
    let records = &state.alerts.records;
    let (name, own_name, record) = records.iter().find_map(|(name, record)| {
        let expected = record_name(record.problem.kind, &record.problem.subject);
        let own_name = refiled_problem_record(name, &expected)?;
        (record.problem.kind != ProblemKind::Unknown).then_some((name, own_name, record))
    })?;

    let mut edits = Edits::from([(name.clone(), None)]);
    if records.get(&own_name).is_none_or(|own| own.notice == Notice::Unsent) {
        edits.insert(own_name, Some(ProblemRecord::clone(record)));
    }
    Some(edits)
}

impl Pass<'_> {
    fn update_records(&mut self, term: &mut Term) -> Edits {
        let records = &self.state.alerts.records;
        let mut edits = Edits::new();
        for (name, stored) in records {
            let updated = self.update_record(name, ProblemRecord::clone(stored), term);
            if updated.as_ref() != Some(&**stored) {
                edits.insert(name.clone(), updated);
            }
        }

        let is_open = |name: &String| records.get(name).is_some_and(|record| record.ended.is_none());
        term.seen.retain(is_open);
        term.seen.extend(self.listed.keys().cloned());

        let mut unrecorded = Vec::from_iter(self.listed.iter().filter(|(name, _)| !records.contains_key(*name)));
        unrecorded.sort_by_key(|(_, problem)| std::cmp::Reverse(problem.severity));
        let mut count = records.len();
        let mut omitted = 0;
        for (name, problem) in unrecorded {
            let limit = match problem.severity {
                Severity::Serious => MAX_RECORDS,
                Severity::Warning => MAX_RECORDS_FOR_WARNINGS,
            };
            if count < limit {
                edits.insert(name.clone(), Some(self.judge.begin(problem)));
                count += 1;
            } else {
                omitted += 1;
            }
        }
        term.omitted = term.omitted.max(omitted);
        edits
    }

    /// The record as it should be; `None` if it should go.
    fn update_record(&mut self, name: &str, record: ProblemRecord, term: &Term) -> Option<ProblemRecord> {
        if let Some(problem) = self.listed.get(name) {
            return Some(self.judge.follow(record, problem));
        }

        let is_over_at = (!term.seen.contains(name)).then_some(term.began + TAKEOVER_SECS);
        let is_crowded = self.state.alerts.records.len() >= MAX_RECORDS_FOR_WARNINGS;
        let has_ended = record.ended.is_some();
        let record = self.judge.follow_unlisted(record, self.list, is_over_at)?;
        let is_expendable = has_ended && record.notice == Notice::Unsent;
        (!(is_crowded && is_expendable)).then_some(record)
    }

    /// The next message, once it is due and the queue has space. `edits` gets what it does to the records.
    fn compose(&mut self, term: &mut Term, edits: &mut Edits) -> Option<Alert> {
        let alerts = &self.state.alerts;
        let mut due = Vec::new();
        for (name, record) in &alerts.records {
            let event = self.judge.due_event(record, self.listed.get(name).copied());
            due.extend(event.map(|event| (name, record, event)));
        }
        if due.is_empty() {
            // The count is kept until its message is known to be queued.
            if term.due_since.take().is_some() {
                term.omitted = 0;
            }
            return None;
        }

        let due_since = term.due_since.map_or(self.now, |since| since.min(self.now));
        term.due_since = Some(due_since);
        if !self.judge.has_reached(due_since + GATHER_SECS) || alerts.messages.len() >= MAX_MESSAGES {
            return None;
        }

        due.sort_by_key(|(_, record, event)| {
            let problem = &record.value.problem;
            let is_end = *event == AlertEvent::Ended;
            (
                is_end,
                std::cmp::Reverse(problem.severity),
                problem.kind,
                &problem.subject,
            )
        });
        let mut problems = Vec::new();
        for (name, stored, event) in due.into_iter().take(MAX_RECORDS_PER_WRITE) {
            let mut record = ProblemRecord::clone(stored);
            problems.push(Judge::mark_sent(&mut record, self.listed.get(name).copied(), event));
            edits.insert(name.clone(), (event != AlertEvent::Ended).then_some(record));
        }

        Some(Alert {
            id: format!("{}-{}", self.now, self.state.index),
            time: self.now,
            problems,
            omitted: term.omitted,
        })
    }
}
