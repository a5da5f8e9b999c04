//! The problems that no cluster records, because this host has none, or cannot write to its store.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_cluster_model::alerts::record_name;
use berth_history::{Query, RETENTION_SECONDS, Span};
use berth_wire::history::{Entry, EntryKind};
use berth_wire::problems::{Problem, ProblemKind, ProblemList};
use tokio::time::{Instant, sleep_until};

use super::timeline::MAX_ENTRIES;
use super::{Contact, beginning_id, problem_began, problem_ended};
use crate::cluster::Cluster;
use crate::identity::machine::now;

/// Begins the IDs of these entries.
pub(super) const ID_PREFIX: &str = "seen/";

/// A beginning or end counts once it has lasted this long, so that a restart or an election leaves no entries.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// After this long, the problems from before the start are recorded as new ones.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A beginning or end that has not lasted long enough yet.
#[derive(Debug)]
struct Change {
    /// When it was noticed, in Unix seconds.
    time: i64,
    settles: Instant,
}

/// Problems are known by their [`record_name`].
#[derive(Debug, Default)]
struct Tracker {
    /// The beginnings that have no end yet.
    open: BTreeMap<String, Entry>,
    changes: BTreeMap<String, Change>,
}

impl Tracker {
    /// Continues from a history, whose entries come in any order.
    fn resume(entries: Vec<Entry>) -> Self {
        let own = entries.into_iter().filter(|entry| entry.id.starts_with(ID_PREFIX));
        let (beginnings, ends): (Vec<Entry>, Vec<Entry>) = own.partition(|entry| entry.kind == EntryKind::ProblemBegan);

        let mut tracker = Self::default();
        for began in beginnings {
            if let Some(kind) = began.problem
                && !ends.iter().any(|end| beginning_id(end) == Some(&began.id))
            {
                tracker.open.insert(record_name(kind, &began.subject), began);
            }
        }
        tracker
    }

    /// Returns the entries that have settled. `begin` makes the entry of a new problem from its name and time, unless
    /// it is not this host's to record.
    fn advance(
        &mut self,
        list: &ProblemList,
        begin: &dyn Fn(&Problem, &str, i64) -> Option<Entry>,
        (time, instant): (i64, Instant),
    ) -> Vec<Entry> {
        let mut present = BTreeMap::new();
        // A kill for memory has an entry of its own.
        for problem in list.problems.iter().filter(|one| one.kind != ProblemKind::OutOfMemory) {
            present.insert(record_name(problem.kind, &problem.subject), problem);
        }
        let new = present.keys().filter(|name| !self.open.contains_key(*name));
        let gone = self.open.keys().filter(|name| !present.contains_key(*name));
        let changed = Vec::from_iter(new.chain(gone).cloned());

        let (mut earlier, mut entries) = (std::mem::take(&mut self.changes), Vec::new());
        for name in changed {
            let settles = instant + SETTLE_TIME;
            let change = earlier.remove(&name).unwrap_or(Change { time, settles });
            let entry = match present.get(&name) {
                Some(problem) => begin(problem, &name, change.time),
                None => self.open.get(&name).map(|began| problem_ended(began, change.time)),
            };
            let Some(entry) = entry else { continue };
            if instant < change.settles {
                self.changes.insert(name, change);
                continue;
            }

            if self.open.remove(&name).is_none() {
                self.open.insert(name, entry.clone());
            }
            entries.push(entry);
        }
        entries
    }
}

pub(super) async fn run(cluster: &Weak<Cluster>) -> Option<()> {
    let mut tracker = load(cluster).await?;
    let mut contacts = cluster.upgrade()?.history.contact.subscribe();
    loop {
        // A subscription costs the host a list for each change of the cluster.
        if tracker.open.is_empty() {
            tracker.changes.clear();
            contacts.wait_for(|contact| *contact != Contact::Quorum).await.ok()?;
        }

        let mut lists = cluster.upgrade()?.problems.subscribe();
        loop {
            let (contact, list) = (*contacts.borrow_and_update(), lists.borrow_and_update().clone());
            match list {
                Some(list) => observe(&*cluster.upgrade()?, &mut tracker, &list, contact),
                None => tracker.changes.clear(),
            }
            if contact == Contact::Quorum && tracker.open.is_empty() {
                break;
            }

            let next = tracker.changes.values().map(|change| change.settles).min();
            tokio::select! {
                changed = lists.changed() => changed.ok()?,
                changed = contacts.changed() => changed.ok()?,
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            }
        }
    }
}

async fn load(cluster: &Weak<Cluster>) -> Option<Tracker> {
    let stored = Arc::clone(&cluster.upgrade()?.history.stored);
    let query = Query {
        is_sparse: false,
        projects: None,
        span: Span {
            from: now() - RETENTION_SECONDS,
            until: i64::MAX,
        },
        membership: cluster.upgrade()?.host_id(),
        limit: MAX_ENTRIES,
    };
    let records = stored.read(query, LOAD_TIMEOUT).await.records;
    Some(Tracker::resume(
        records.into_iter().map(|record| record.entry).collect(),
    ))
}

fn observe(cluster: &Cluster, tracker: &mut Tracker, list: &ProblemList, contact: Contact) {
    let (host, view) = (
        cluster.own_name(),
        cluster.joined().map(|joined| joined.store.snapshot()),
    );
    // The engine has not responded, so a problem that the list lacks may go on.
    if view.is_none() && !list.is_complete {
        tracker.changes.clear();
        return;
    }

    let begin = |problem: &Problem, name: &str, time: i64| {
        let mut entry = problem_began(&format!("{ID_PREFIX}{host}/{name}"), problem, time);
        if let Some(view) = &view {
            let record = view.alerts.records.get(name).filter(|record| record.ended.is_none());
            let is_recorded = record.is_some_and(|record| record.problem.severity >= problem.severity);
            if contact != Contact::Isolated || is_recorded {
                return None;
            }
            entry.text = format!("{} (seen by host {host})", entry.text);
        }
        Some(entry)
    };

    for entry in tracker.advance(list, &begin, (now(), Instant::now())) {
        cluster.record_history(entry);
    }
}

#[cfg(test)]
mod tests {
    use berth_wire::problems::{Severity, Subject, SubjectKind};

    use super::*;

    #[test]
    fn only_problems_that_last_are_recorded_and_a_restart_repeats_none() {
        let subject = Subject::new(SubjectKind::Container, "web");
        let problem = |kind| Problem::new(kind, subject.clone(), Severity::Warning, "crashes");
        let begin =
            |problem: &Problem, name: &str, time| Some(problem_began(&format!("{ID_PREFIX}{name}"), problem, time));

        for restarts_at in [None, Some(35), Some(80)] {
            let (mut tracker, mut history, start) = (Tracker::default(), Vec::new(), Instant::now());
            for second in 0..100_u8 {
                if restarts_at == Some(second) {
                    tracker = Tracker::resume(history.clone());
                }
                let kind = match second {
                    5..10 | 20..40 | 45..60 => Some(ProblemKind::ContainerFailing),
                    40..45 => Some(ProblemKind::CrashLoop),
                    60..85 => Some(ProblemKind::OutOfMemory),
                    _ => None,
                };
                let list = ProblemList {
                    problems: Vec::from_iter(kind.map(problem)),
                    ..ProblemList::default()
                };
                let clocks = (second.into(), start + Duration::from_secs(second.into()));
                history.extend(tracker.advance(&list, &begin, clocks));
            }

            let lines = Vec::from_iter(history.iter().map(|entry| (entry.time, entry.text.as_str())));
            assert_eq!(lines, [(20, "crashes"), (60, "ended after 40 s: crashes")]);
        }
    }
}
