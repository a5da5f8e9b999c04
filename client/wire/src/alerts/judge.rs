//! The one rule for when a problem is sent, for the cluster's alerts and for `berth notify`.
//!
//! A problem is sent once it has lasted, again if it turns serious or has a further incident, and then its end. Times
//! are Unix seconds.

use std::collections::BTreeSet;

use super::record::{Notice, ProblemRecord, abridge};
use super::{ALERT_DELAY_SECS, AlertEntry, AlertEvent, QUIET_SECS};
use crate::problems::{Problem, ProblemKind, ProblemList, Severity};

/// The spells of a problem that flaps add up to its delay, except those shorter than this many seconds.
const MIN_SPELL_SECS: i64 = 10;
/// A host has been silent for at least this many seconds when its lease expires.
const SILENCE_BEFORE_LOSS_SECS: i64 = 6;
/// Keeps a record small. Further incidents of one problem cause no message of their own.
const MAX_INCIDENTS: usize = 200;

/// How long alerts wait, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// From a problem's beginning to its alert.
    pub delay: i64,
    /// From its end to that alert.
    pub quiet: i64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            delay: ALERT_DELAY_SECS,
            quiet: QUIET_SECS,
        }
    }
}

/// Judges records at one moment.
#[derive(Debug)]
pub struct Judge {
    timing: Timing,
    has_receiver: bool,
    now: i64,
    wakeup: Option<i64>,
}

impl Judge {
    /// Without a receiver, records only say when problems began and ended.
    #[must_use]
    pub fn new(timing: Timing, has_receiver: bool, now: i64) -> Self {
        Self {
            timing,
            has_receiver,
            now,
            wakeup: None,
        }
    }

    /// The earliest time at which the same inputs lead to another decision.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<i64> {
        self.wakeup
    }

    /// Whether `time` has come. If not, it becomes a wakeup.
    pub fn has_reached(&mut self, time: i64) -> bool {
        if time > self.now {
            self.wakeup = Some(self.wakeup.map_or(time, |wakeup| wakeup.min(time)));
        }
        time <= self.now
    }

    /// The record of a problem that has none.
    #[must_use]
    pub fn begin(&self, problem: &Problem) -> ProblemRecord {
        // The wait ignores `since`, which may be old although the problem is listed only for a moment.
        let is_loss = problem.kind == ProblemKind::HostLost;
        let unnoticed = if is_loss { SILENCE_BEFORE_LOSS_SECS } else { 0 };
        let is_owed = is_sent_at_once(problem.kind) && self.has_receiver;
        let notice = if is_owed { Notice::Owed } else { Notice::Unsent };

        let since = problem.since.unwrap_or(self.now).min(self.now);
        ProblemRecord::new(abridge(problem, Some(since)), self.now - unnoticed, notice)
    }

    /// Updates the record of a problem that is listed.
    pub fn follow(&mut self, record: ProblemRecord, problem: &Problem) -> ProblemRecord {
        let mut record = self.reopen(self.corrected(record), problem);
        match problem.severity {
            Severity::Serious => self.follow_serious(&mut record, problem),
            Severity::Warning => self.follow_warning(&mut record, problem),
        }
        self.follow_incidents(&mut record, problem);

        let is_unknown_to_receiver = matches!(record.notice, Notice::Unsent | Notice::Restored);
        if is_unknown_to_receiver && self.may_send(problem.kind) && self.has_waited(&record, problem) {
            record.notice = Notice::Owed;
        }
        record
    }

    /// Updates the record of a problem that a complete `list` lacks; `None` if it should go. A caller that has never
    /// seen the problem passes `is_over_at`, the time from which it trusts the list.
    pub fn follow_unlisted(
        &mut self,
        record: ProblemRecord,
        list: &ProblemList,
        is_over_at: Option<i64>,
    ) -> Option<ProblemRecord> {
        let mut record = self.corrected(record);
        match (record.ended, is_over_at) {
            (None, _) if record.notice != Notice::Unsent && list.implies(&record.problem) => {}
            (None, None) => {
                self.end_spell(&mut record);
                record.ended = Some(self.now);
            }
            (None, Some(time)) => record.ended = self.has_reached(time).then_some(self.now),
            (Some(ended), _) => {
                if record.notice == Notice::Unsent && self.has_reached(ended + self.timing.quiet) {
                    return None;
                }
            }
        }
        Some(record)
    }

    /// What the receiver should learn of a record now. `listed` is its problem, if that lasts.
    pub fn due_event(&mut self, record: &ProblemRecord, listed: Option<&Problem>) -> Option<AlertEvent> {
        match (record.notice, record.ended) {
            (Notice::Unsent, _) | (Notice::Restored, None) => None,
            (Notice::Owed, _) => Some(AlertEvent::Began),
            (Notice::Sent(sent), None) => {
                let problem = listed?;
                let is_more_severe = problem.severity > sent && self.has_waited(record, problem);
                let delay = self.timing.delay;
                let has_spread = record.spread.is_some_and(|since| self.has_reached(since + delay));
                (is_more_severe || has_spread).then_some(AlertEvent::Worsened)
            }
            (Notice::Sent(_) | Notice::Restored, Some(ended)) => {
                self.has_reached(ended + self.timing.quiet).then_some(AlertEvent::Ended)
            }
        }
    }

    /// Notes in a record that its [`Self::due_event`] is sent, and returns that.
    pub fn mark_sent(record: &mut ProblemRecord, listed: Option<&Problem>, event: AlertEvent) -> AlertEntry {
        if let Some(problem) = listed {
            record.problem = abridge(problem, record.problem.since);
            record.sent_incidents = Some(incidents_of(problem));
            (record.eased, record.spread, record.receded) = (None, None, None);
        }
        record.notice = Notice::Sent(record.problem.severity);
        record.lasted = 0;

        AlertEntry {
            event,
            problem: record.problem.clone(),
            ended: record.ended,
        }
    }

    /// Adapts a record to a clock that was set back, which must not hold an alert, and to a receiver that is gone.
    fn corrected(&self, mut record: ProblemRecord) -> ProblemRecord {
        record.waits_since = record.waits_since.min(self.now);
        let times = [
            &mut record.ended,
            &mut record.eased,
            &mut record.spread,
            &mut record.receded,
        ];
        for time in times.into_iter().flatten() {
            *time = self.now.min(*time);
        }

        let is_withdrawn = record.notice == Notice::Owed && !self.may_send(record.problem.kind);
        if is_withdrawn || !self.has_receiver {
            record.notice = Notice::Unsent;
        }
        record
    }

    /// Begins another spell, if the record's last one has ended.
    fn reopen(&self, record: ProblemRecord, problem: &Problem) -> ProblemRecord {
        let Some(ended) = record.ended else {
            return record;
        };
        let earliest = record.problem.since.map(|last_spell| last_spell + 1);
        let mut record = ProblemRecord {
            lasted: record.lasted,
            notice: record.notice,
            sent_incidents: record.sent_incidents,
            ..self.begin(problem)
        };

        // The timeline tells a problem's spells apart by their beginnings.
        if record.problem.since < Some(ended) {
            record.problem.since = Some(self.now);
        }
        record.problem.since = record.problem.since.max(earliest);
        record
    }

    /// Adds the current spell to those that count towards the next message. After a first one, only serious spells do.
    fn end_spell(&self, record: &mut ProblemRecord) {
        let is_serious = record.problem.severity == Severity::Serious && record.eased.is_none();
        let spell = self.now - record.waits_since;
        if spell >= MIN_SPELL_SECS && (is_serious || record.notice == Notice::Unsent) {
            record.lasted += spell;
        }
    }

    fn follow_serious(&self, record: &mut ProblemRecord, problem: &Problem) {
        let was_warning = record.eased.take().is_some() || record.problem.severity == Severity::Warning;
        if was_warning && matches!(record.notice, Notice::Sent(_)) {
            record.waits_since = self.now;
        }
        adopt(record, problem);
    }

    /// A serious problem stays that for the quiet time, so that one which wavers is sent once, and the last steps of a
    /// recovery do not replace its words.
    fn follow_warning(&mut self, record: &mut ProblemRecord, problem: &Problem) {
        let was_sent_as_serious = record.notice == Notice::Sent(Severity::Serious);
        if record.problem.severity == Severity::Serious || was_sent_as_serious {
            if record.notice == Notice::Sent(Severity::Warning) {
                self.end_spell(record);
            }
            let eased = *record.eased.get_or_insert(self.now);
            if !self.has_reached(eased + self.timing.quiet) {
                return;
            }
            record.lasted = 0;
        }

        if was_sent_as_serious {
            record.notice = Notice::Sent(Severity::Warning);
        }
        record.eased = None;
        adopt(record, problem);
    }

    /// An incident that was sent is forgotten only after the quiet time, so that one which wavers is sent once.
    fn follow_incidents(&mut self, record: &mut ProblemRecord, problem: &Problem) {
        if !matches!(record.notice, Notice::Sent(_)) {
            (record.spread, record.receded) = (None, None);
            return;
        }

        let current = incidents_of(problem);
        let sent = record.sent_incidents.get_or_insert_with(|| current.clone());
        let (has_new, lacks_one) = (!current.is_subset(sent), !sent.is_subset(&current));
        record.spread = has_new.then(|| record.spread.unwrap_or(self.now));
        record.receded = lacks_one.then(|| record.receded.unwrap_or(self.now));

        let quiet = self.timing.quiet;
        if record.receded.is_some_and(|since| self.has_reached(since + quiet)) {
            sent.retain(|incident| current.contains(incident));
            record.receded = None;
        }
        if has_new && is_sent_at_once(problem.kind) {
            record.notice = Notice::Owed;
        }
    }

    /// Whether the receiver should learn that a problem of this kind has begun.
    fn may_send(&self, kind: ProblemKind) -> bool {
        // A message that says that alerts do not arrive is refuted by its arrival.
        self.has_receiver && kind != ProblemKind::AlertsFailing
    }

    fn has_waited(&mut self, record: &ProblemRecord, problem: &Problem) -> bool {
        is_sent_at_once(problem.kind) || self.has_reached(record.waits_since + self.timing.delay - record.lasted)
    }
}

/// Whether a wait would add nothing: a failed job or deploy is an event, and the failures of a crash loop
/// [span](crate::crashes) the delay already.
#[must_use]
pub fn is_sent_at_once(kind: ProblemKind) -> bool {
    matches!(
        kind,
        ProblemKind::JobFailed | ProblemKind::CrashLoop | ProblemKind::DeployFailed
    )
}

fn incidents_of(problem: &Problem) -> BTreeSet<String> {
    problem.incidents.iter().take(MAX_INCIDENTS).cloned().collect()
}

/// Gives the record its problem's severity. The cause alone is no reason for a write, since it may count restarts.
fn adopt(record: &mut ProblemRecord, problem: &Problem) {
    if record.problem.severity != problem.severity {
        record.problem = abridge(problem, record.problem.since);
    }
}
