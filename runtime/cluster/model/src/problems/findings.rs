//! What the examination of one part finds, and how the findings of all parts become one list.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::ids::HostId;
use berth_wire::message::{Fragment, Message};
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Severity, Subject, SubjectKind};

use super::{Observations, Standing};
use crate::causes::problems::{Advice, HostProblem};
use crate::causes::text_of;
use crate::schema::State;

/// The wall clock in Unix seconds. It remembers the first moment at which one of its responses would differ.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    pub(super) now: i64,
    pub(super) next_change: Option<i64>,
}

impl Clock {
    pub(super) fn at(now: i64) -> Self {
        Self { now, next_change: None }
    }

    pub(super) fn has_reached(&mut self, time: i64) -> bool {
        self.wake_at(time);
        time <= self.now
    }

    /// Has no effect for a time that is over.
    pub(super) fn wake_at(&mut self, time: i64) {
        if time > self.now && self.next_change.is_none_or(|next| time < next) {
            self.next_change = Some(time);
        }
    }
}

/// Converts Unix nanoseconds.
pub(super) fn seconds(nanos: i64) -> i64 {
    nanos / NANOS_PER_SECOND
}

/// Something that suffers from a host that is lost or stopped. It counts only while that host is a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Consequence {
    pub(super) host: HostId,
    pub(super) subject: Subject,
    pub(super) severity: Severity,
}

#[derive(Debug)]
pub(super) struct Findings {
    pub(super) problems: Vec<Problem>,
    pub(super) consequences: Vec<Consequence>,
    /// The hosts whose absence is no problem, unless something suffers from it.
    pub(super) excused_hosts: Vec<HostId>,
    pub(super) notes: Vec<Message>,
    pub(super) clock: Clock,
}

impl Findings {
    pub(super) fn at(now: i64) -> Self {
        Self {
            problems: Vec::new(),
            consequences: Vec::new(),
            excused_hosts: Vec::new(),
            notes: Vec::new(),
            clock: Clock::at(now),
        }
    }

    /// Returns the problem, for the caller to complete.
    pub(super) fn add(
        &mut self,
        kind: ProblemKind,
        subject: Subject,
        severity: Severity,
        cause: impl Fragment,
    ) -> Draft<'_> {
        let index = self.problems.len();
        self.problems
            .push(Problem::new(kind, subject, severity, text_of(cause)));
        Draft(&mut self.problems[index])
    }

    pub(super) fn blame_host(&mut self, host: &HostId, subject: Subject, severity: Severity) {
        let host = host.clone();
        self.consequences.push(Consequence {
            host,
            subject,
            severity,
        });
    }

    /// Whether both add the same to the list.
    pub(super) fn has_same_content(&self, other: &Self) -> bool {
        self.problems == other.problems
            && self.consequences == other.consequences
            && self.excused_hosts == other.excused_hosts
            && self.notes == other.notes
    }
}

/// A problem that is being completed.
pub(super) struct Draft<'a>(pub(super) &'a mut Problem);

impl Draft<'_> {
    /// `time` is in Unix seconds.
    pub(super) fn since(self, time: Option<i64>) -> Self {
        self.0.since = time;
        self
    }

    /// Adds text that may hold secrets, unless it is empty.
    pub(super) fn quote(self, text: &str) -> Self {
        if !text.is_empty() && !self.0.details.iter().any(|line| line == text) {
            self.0.details.push(text.to_owned());
        }
        self
    }

    pub(super) fn advise<'b>(self, advice: impl IntoIterator<Item = Advice<'b>>) -> Self {
        self.0.remedies.extend(advice.into_iter().map(Into::into));
        self
    }

    /// See [`Problem::incidents`].
    pub(super) fn incident(self, name: String) -> Self {
        self.0.incidents.insert(name);
        self
    }

    pub(super) fn affects(self, subjects: impl IntoIterator<Item = Subject>) -> Self {
        self.0.affected.extend(subjects);
        self
    }
}

pub(super) fn serious_if(condition: bool) -> Severity {
    if condition {
        Severity::Serious
    } else {
        Severity::Warning
    }
}

/// Builds the list from findings that are in the order of their parts.
pub(super) fn merge<'a>(
    state: &State,
    observations: &Observations,
    findings: impl Iterator<Item = &'a Findings>,
) -> ProblemList {
    let mut by_key = BTreeMap::new();
    let mut by_host: BTreeMap<&str, Vec<&Consequence>> = BTreeMap::new();
    let mut excused_hosts: Vec<&HostId> = Vec::new();
    let mut notes = Vec::new();
    for found in findings {
        for problem in &found.problems {
            by_key
                .entry((problem.kind, &problem.subject))
                .and_modify(|first| combine(first, problem))
                .or_insert_with(|| problem.clone());
        }
        for consequence in &found.consequences {
            by_host.entry(consequence.host.as_str()).or_default().push(consequence);
        }
        excused_hosts.extend(&found.excused_hosts);
        notes.extend(found.notes.iter().cloned());
    }

    excused_hosts.retain(|host| !by_host.contains_key(host.as_str()));
    for host in excused_hosts {
        by_key.retain(|(kind, subject), _| {
            let is_absence = matches!(kind, ProblemKind::HostLost | ProblemKind::HostStopped);
            !is_absence || subject.id.as_deref() != Some(host.as_str())
        });
    }

    let mut problems = Vec::from_iter(by_key.into_values());
    for problem in &mut problems {
        if matches!(problem.kind, ProblemKind::HostLost | ProblemKind::HostStopped)
            && let Some(consequences) = problem.subject.id.as_deref().and_then(|id| by_host.get(id))
        {
            attach(problem, consequences);
        }

        // The state's own time moves on as tasks are replaced. An old state's records say nothing about the present.
        if observations.standing == Standing::Current {
            let recorded = state.alerts.since(problem.kind, &problem.subject);
            problem.since = problem.since.into_iter().chain(recorded).min();
        }
    }

    drop_repeated_deploys(&mut problems);
    problems.sort_by_key(|problem| Reverse(problem.severity));
    ProblemList {
        problems,
        is_complete: !matches!(observations.standing, Standing::CutOff { .. }),
        notes,
    }
}

/// Makes one problem of two with the same kind and subject. It keeps the words of the more severe one.
fn combine(kept: &mut Problem, other: &Problem) {
    let mut other = other.clone();
    if other.severity > kept.severity {
        std::mem::swap(kept, &mut other);
    }
    other.details.retain(|line| !kept.details.contains(line));
    other.affected.retain(|subject| !kept.affected.contains(subject));
    kept.details.extend(other.details);
    kept.affected.extend(other.affected);
    kept.incidents.extend(other.incidents);
    kept.log = kept.log.take().or(other.log);
}

/// Puts what suffers from a host under its problem.
fn attach(problem: &mut Problem, consequences: &[&Consequence]) {
    let mut severities: BTreeMap<&Subject, Severity> = BTreeMap::new();
    for Consequence { subject, severity, .. } in consequences {
        problem.severity = problem.severity.max(*severity);
        let worst = severities.entry(subject).or_insert(*severity);
        *worst = (*worst).max(*severity);
    }
    problem.affected = severities.keys().copied().cloned().collect();

    severities.retain(|subject, severity| *severity == Severity::Serious && subject.kind != SubjectKind::Volume);
    let down = Vec::from_iter(severities.into_keys().map(|subject| subject.name.clone()));
    problem.incidents.extend(down.iter().cloned());
    if let Some(first) = down.first() {
        problem.remedies.insert(0, Advice::Explain(first).into());
        let cause = std::mem::take(&mut problem.cause);
        problem.cause = text_of(HostProblem::TakesDown { cause, down });
    }
}

/// A failed deploy is one fact, which the problem of a service states more exactly than that of its stack.
fn drop_repeated_deploys(problems: &mut Vec<Problem>) {
    let is_deploy_of =
        |problem: &Problem, kind| problem.kind == ProblemKind::DeployFailed && problem.subject.kind == kind;
    let of_services = problems.iter().filter(|one| is_deploy_of(one, SubjectKind::Service));
    let stacks = Vec::from_iter(of_services.map(|one| one.subject.stack.clone()));
    problems.retain(|one| !(is_deploy_of(one, SubjectKind::Stack) && stacks.contains(&one.subject.stack)));
}
