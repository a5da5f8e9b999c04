//! Chooses the beginnings and ends of problems to report, by the rule of the cluster's own alerts. No I/O.

use std::collections::BTreeMap;

use berth_wire::alerts::{AlertEntry, AlertEvent, Judge, Notice, ProblemRecord, Timing};
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Severity, Subject, SubjectKind};

use crate::commands::problems::is_workload_named;

/// Reports each problem once while it lasts, and then its end.
#[derive(Debug)]
pub(crate) struct ProblemTracker {
    /// The services to track; empty means all.
    service_filter: Vec<String>,
    records: BTreeMap<(ProblemKind, Subject), ProblemRecord>,
    /// The recorded problems of the last list.
    lasting: Vec<Problem>,
}

impl ProblemTracker {
    pub(crate) fn new(service_filter: Vec<String>) -> Self {
        Self {
            service_filter,
            records: BTreeMap::new(),
            lasting: Vec::new(),
        }
    }

    /// Takes the list at `now`, in Unix seconds, and returns what to report.
    pub(crate) fn update(&mut self, list: &ProblemList, now: i64) -> Vec<AlertEntry> {
        let has_receiver = true;
        let mut judge = Judge::new(Timing::default(), has_receiver, now);
        let mut earlier = std::mem::take(&mut self.records);
        let mut entries = Vec::new();

        self.lasting.clear();
        for problem in &list.problems {
            let key = (problem.kind, problem.subject.clone());
            let first = || self.is_wanted(problem).then(|| judge.begin(problem));
            let Some(record) = earlier.remove(&key).or_else(first) else {
                continue;
            };

            let mut record = judge.follow(record, problem);
            if let Some(event) = judge.due_event(&record, Some(problem)) {
                // No store limits the size of a notice, so it has the whole problem.
                let entry = AlertEntry {
                    problem: problem.clone().without_details(),
                    ..Judge::mark_sent(&mut record, Some(problem), event)
                };
                entries.extend((!has_own_notice(problem)).then_some(entry));
            }
            self.records.insert(key, record);
            self.lasting.push(problem.clone());
        }

        // What a host without quorum does not list may well last.
        if !list.is_complete {
            self.records.extend(earlier);
            return entries;
        }
        for (key, record) in earlier {
            let Some(mut record) = judge.follow_unlisted(record, list, None) else {
                continue;
            };
            let event = judge.due_event(&record, None);
            entries.extend(event.map(|event| Judge::mark_sent(&mut record, None, event)));
            if event != Some(AlertEvent::Ended) {
                self.records.insert(key, record);
            }
        }
        entries
    }

    /// Whether this service's outage or failed deploy has had its notice, and lasts. Another warning may be old, and
    /// says nothing of a task that goes now.
    pub(super) fn has_reported_trouble_of(&self, service: &str) -> bool {
        use ProblemKind::{DeployFailed, HostLost, HostStopped, ServiceDown};

        let is_service = |subject: &Subject| subject.kind == SubjectKind::Service && subject.name == service;
        let mut problems = self.lasting.iter().filter(|problem| problem.concerns(is_service));
        problems.any(|problem| {
            let record = self.records.get(&(problem.kind, problem.subject.clone()));
            matches!(
                (problem.kind, record.map(|record| record.notice)),
                (
                    ServiceDown | HostLost | HostStopped,
                    Some(Notice::Sent(Severity::Serious))
                ) | (DeployFailed, Some(Notice::Sent(_)))
            )
        })
    }

    fn is_wanted(&self, problem: &Problem) -> bool {
        // The filter does not hold back those other notices, so their ends must pass too.
        let is_named = |name: &String| problem.concerns(|subject| is_workload_named(subject, name));
        self.service_filter.is_empty() || has_own_notice(problem) || self.service_filter.iter().any(is_named)
    }
}

/// Whether a notice `store`, `backup` or `https` always reports its beginning, with fields that scripts rely on.
pub(crate) fn has_own_notice(problem: &Problem) -> bool {
    use ProblemKind::{BackupFailing, BackupWarning, HttpsWarning, NoQuorum};
    let is_proxy = problem.kind == HttpsWarning && problem.subject.kind == SubjectKind::Host;
    is_proxy || matches!(problem.kind, NoQuorum | BackupFailing | BackupWarning)
}

#[cfg(test)]
mod tests {
    use berth_wire::alerts::ALERT_DELAY_SECS;

    use super::*;

    /// The events of polls that are 10 s apart, each with its second. A poll lists the problem as a `w`arning or as
    /// `s`erious, has a `c`rash loop instead, lacks it (`.`), is incomplete (`?`), or has its service under a lost
    /// `h`ost. Then all is well.
    fn events(kind: ProblemKind, polls: &str) -> Vec<(i64, AlertEvent)> {
        let web = Subject::new(SubjectKind::Service, "web");
        let lost_host = Problem {
            affected: vec![web.clone()],
            ..Problem::new(
                ProblemKind::HostLost,
                Subject::new(SubjectKind::Host, "b"),
                Severity::Serious,
                "lost",
            )
        };

        let mut tracker = ProblemTracker::new(Vec::new());
        let mut events = Vec::new();
        for (now, poll) in (0..1000).step_by(10).zip(polls.chars().chain(std::iter::repeat('.'))) {
            let problems = match poll {
                'w' => vec![Problem::new(kind, web.clone(), Severity::Warning, "")],
                's' => vec![Problem::new(kind, web.clone(), Severity::Serious, "")],
                'c' => vec![Problem::new(ProblemKind::CrashLoop, web.clone(), Severity::Serious, "")],
                'h' => vec![lost_host.clone()],
                _ => Vec::new(),
            };
            let list = ProblemList {
                problems,
                is_complete: poll != '?',
                notes: Vec::new(),
            };
            let entries = tracker.update(&list, now).into_iter();
            events.extend(
                entries
                    .filter(|entry| entry.problem.subject == web)
                    .map(|entry| (now, entry.event)),
            );
        }
        events
    }

    #[test]
    fn only_an_outage_or_a_failed_deploy_stands_for_a_lost_task() {
        for (kind, severity, expected) in [
            (ProblemKind::ServiceDown, Severity::Serious, true),
            (ProblemKind::DeployFailed, Severity::Warning, true),
            (ProblemKind::ServiceDegraded, Severity::Warning, false),
        ] {
            let web = Subject::new(SubjectKind::Service, "web");
            let list = ProblemList {
                problems: vec![Problem::new(kind, web, severity, "")],
                ..ProblemList::default()
            };
            let mut tracker = ProblemTracker::new(Vec::new());
            tracker.update(&list, 0);
            tracker.update(&list, ALERT_DELAY_SECS);
            assert_eq!(tracker.has_reported_trouble_of("web"), expected, "{kind:?}");
        }
    }

    #[test]
    fn notices_have_the_delays_of_the_alerts() {
        use AlertEvent::{Began, Ended, Worsened};
        use ProblemKind::{BackupFailing, JobFailed, ServiceDown};
        let [without_quorum, under_host] = ["?", "h"].map(|poll| format!("ssss{}", poll.repeat(40)));
        let relapse = format!("ssss{}ssss", "w".repeat(31));
        for (kind, polls, expected) in [
            (ServiceDown, "sss", &[][..]),
            (ServiceDown, "ssss", &[(30, Began), (340, Ended)]),
            (ServiceDown, "ss.ss.ss.ss", &[(40, Began), (410, Ended)]),
            (ServiceDown, "wwwwsswssss", &[(30, Began), (80, Worsened), (410, Ended)]),
            (ServiceDown, &without_quorum, &[(30, Began), (740, Ended)]),
            (ServiceDown, &under_host, &[(30, Began), (740, Ended)]),
            (
                ServiceDown,
                "sssscccc",
                &[(30, Began), (40, Began), (340, Ended), (380, Ended)],
            ),
            (ServiceDown, &relapse, &[(30, Began), (380, Worsened), (690, Ended)]),
            (JobFailed, "s", &[(0, Began), (310, Ended)]),
            (BackupFailing, "ssss", &[(340, Ended)]),
        ] {
            assert_eq!(events(kind, polls), expected, "{kind:?} {polls}");
        }
    }
}
