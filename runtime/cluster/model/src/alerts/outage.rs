//! The alert about a store that takes no writes, which therefore cannot be recorded or queued.
//!
//! The hosts that still see each other ask each other what they have done, and the first by ID sends. Once the store is
//! back, they leave a record in it, from which the end is sent like any other.

use berth_wire::alerts::{Alert, AlertEntry, AlertEvent};
use berth_wire::ids::HostId;
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Severity};
use berth_wire::transaction::Transaction;
use serde::{Deserialize, Serialize};

use super::{Attempt, Notice, ProblemRecord, Timing, abridge, queue, record_name};
use crate::schema::alerts::record_key;
use crate::schema::{State, TransactionBuilder};

/// After this many seconds, a host no longer waits for one whose turn comes first.
const TURN_TIMEOUT_SECS: i64 = 60;
/// A host may notice that it is cut off this many seconds after the others have recorded its loss.
const NOTICE_SECS: i64 = 5;

/// What a host has done about an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutageStep {
    /// It has quorum.
    None,
    /// It has not tried to send.
    Waiting,
    /// It has tried in vain.
    Failed,
    /// The receiver knows, from this host or another.
    Sent,
}

/// An outage as one host sees it. The host saves it, so that its restart repeats no alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    problem: Problem,
    began: i64,
    /// What this host has done.
    pub step: OutageStep,
}

/// The problem that best explains why this host cannot write to the store. Of a full disk that the receiver knows
/// already, only the lost quorum is news.
#[must_use]
pub fn blocker<'a>(state: &State, list: &'a ProblemList, timing: Timing, now: i64) -> Option<&'a Problem> {
    let is_news = |problem: &&Problem| problem.kind == ProblemKind::NoQuorum || !is_known(state, problem, timing, now);
    let blockers = list.problems.iter().filter(|problem| rank(problem).is_some());
    blockers.filter(is_news).min_by_key(|problem| rank(problem))
}

/// How well the problem explains an outage, with 0 as the best; `None` if it explains none.
fn rank(problem: &Problem) -> Option<usize> {
    if problem.severity != Severity::Serious {
        return None;
    }

    // While all hosts respond, a lost quorum only says that writes fail.
    let has_silent_hosts = !problem.affected.is_empty();
    let explanations = [
        problem.kind == ProblemKind::NoQuorum && has_silent_hosts,
        problem.kind == ProblemKind::StoreFull,
        problem.kind == ProblemKind::DiskFull,
        problem.kind == ProblemKind::NoQuorum,
    ];
    explanations.iter().position(|applies| *applies)
}

/// Whether the receiver has got the problem, and surely not its end.
fn is_known(state: &State, problem: &Problem, timing: Timing, now: i64) -> bool {
    let name = record_name(problem.kind, &problem.subject);
    state.alerts.records.get(&name).is_some_and(|record| {
        let may_have_ended = record.ended.is_some_and(|ended| ended + timing.quiet <= now);
        record.notice == Notice::Sent(problem.severity) && !may_have_ended && !queue::is_waiting(state, &name)
    })
}

impl Outage {
    /// `state` is the last that the host has seen.
    #[must_use]
    pub fn begin(state: &State, problem: &Problem, timing: Timing, now: i64) -> Self {
        Self {
            problem: abridge(problem, Some(problem.since.unwrap_or(now))),
            began: now,
            step: if is_known(state, problem, timing, now) {
                OutageStep::Sent
            } else {
                OutageStep::Waiting
            },
        }
    }

    /// Whether `blocker` explains more than this outage's problem, and so begins another.
    #[must_use]
    pub fn is_superseded_by(&self, blocker: &Problem) -> bool {
        // Only this outage leads to the end of a lost quorum that may have been sent.
        let is_owed_an_end = self.problem.kind == ProblemKind::NoQuorum && self.step != OutageStep::Waiting;
        blocker.kind != self.problem.kind && rank(blocker) < rank(&self.problem) && !is_owed_an_end
    }

    /// Whether it has lasted long enough for an alert, and has had none.
    pub fn is_due(&mut self, timing: Timing, now: i64) -> bool {
        self.began = self.began.min(now);
        self.step != OutageStep::Sent && now >= self.began + timing.delay
    }

    /// The message that `host` should send now, given the steps of the other hosts that respond.
    pub fn take_turn(
        &mut self,
        host: &HostId,
        peers: &[(HostId, OutageStep)],
        timing: Timing,
        now: i64,
    ) -> Option<Alert> {
        let has_peer_at = |wanted| peers.iter().any(|(_, step)| *step == wanted);
        if has_peer_at(OutageStep::Sent) {
            self.step = OutageStep::Sent;
        }

        // The cluster works without this host, and reports it as lost.
        let is_left_behind = self.problem.kind == ProblemKind::NoQuorum && has_peer_at(OutageStep::None);
        let is_preceded = peers.iter().any(|(id, step)| id < host && *step == OutageStep::Waiting);
        let has_waited = now >= self.began + timing.delay + TURN_TIMEOUT_SECS;
        if !self.is_due(timing, now) || is_left_behind || (is_preceded && !has_waited) {
            return None;
        }

        let entry = AlertEntry {
            event: AlertEvent::Began,
            problem: self.problem.clone(),
            ended: None,
        };
        Some(Alert {
            id: format!("{}-{}", self.began, host.as_str()),
            time: now,
            problems: vec![entry],
            omitted: 0,
        })
    }

    /// Takes the outcome of this host's own attempt.
    pub fn note(&mut self, attempt: &Attempt) {
        if attempt.is_too_large() {
            queue::shorten(&mut self.problem);
        }
        self.step = if attempt.is_accepted() {
            OutageStep::Sent
        } else {
            OutageStep::Failed
        };
    }

    /// Records the outage once the store takes writes again; `None` if nothing more is to be sent about it.
    #[must_use]
    pub fn hand_over(&self, state: &State, host: &HostId, now: i64) -> Option<Transaction> {
        let name = record_name(self.problem.kind, &self.problem.subject);
        let stored = state.alerts.records.get(&name);
        let was_reported_lost = state.alerts.records.values().any(|record| {
            let is_own = record.problem.subject.id.as_deref() == Some(host.as_str());
            let is_meanwhile = record.problem.since >= Some(self.began - NOTICE_SECS);
            is_own && is_meanwhile && record.problem.kind == ProblemKind::HostLost && record.notice != Notice::Unsent
        });
        let notice = match self.step {
            OutageStep::Sent => Notice::Sent(self.problem.severity),
            OutageStep::Failed if stored.is_none() && !was_reported_lost => Notice::Owed,
            OutageStep::Failed | OutageStep::Waiting | OutageStep::None => return None,
        };

        let record = match stored {
            Some(stored) => ProblemRecord {
                ended: stored.ended.map(|_| now),
                notice,
                ..ProblemRecord::clone(stored)
            },
            None => ProblemRecord {
                ended: Some(now),
                ..ProblemRecord::new(self.problem.clone(), self.began, notice)
            },
        };
        let mut writes = TransactionBuilder::default();
        Some(writes.replace(record_key(&name), stored, Some(&record)).build())
    }
}
