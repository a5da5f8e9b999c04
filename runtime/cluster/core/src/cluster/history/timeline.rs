//! Merges the histories of the hosts that respond.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_futures::boxed;
use berth_history::{DAY_SECONDS, Loss, LossCause, Query, RETENTION_SECONDS, Span};
use berth_wire::grants::Projects;
use berth_wire::history::{Entry, Gap, Timeline, TimelineQuery};
use berth_wire::problems::SubjectKind;

use super::beginning_id;
use super::own_problems::ID_PREFIX;
use crate::cluster::Cluster;
use crate::cluster::all_hosts::Question;
use crate::identity::machine::now;
use crate::transport::http::BufferedResponse;
use crate::transport::http::url_encode;

/// The route of one host's part of the timeline.
const LOCAL_HISTORY_PATH: &str = "/berth/history/local";

/// Older entries are left out of a response. Each has at most a few KiB.
pub(super) const MAX_ENTRIES: usize = 2_000;
/// Further timelines wait.
pub(super) const MAX_MERGES: usize = 4;
/// After this long, a host responds with only its queue, and a gap.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A host that has not responded by then is named as missing.
const MERGE_TIMEOUT: Duration = Duration::from_secs(3);
/// A problem of a host or the cluster that has ended sooner is left out.
const MIN_HOST_PROBLEM_SECONDS: i64 = 10;

impl Cluster {
    /// What has happened on all hosts that respond. With `projects`, only to those.
    pub async fn timeline(&self, query: TimelineQuery, shows_details: bool, projects: Option<&Projects>) -> Timeline {
        let _permit = self.history.merges.acquire().await;
        let visible = projects.map(|projects| url_encode(&projects.to_string()));
        let question = Question {
            target: format!(
                "{LOCAL_HISTORY_PATH}?{}&projects={}",
                query.to_query(),
                visible.unwrap_or_default()
            ),
            timeout: MERGE_TIMEOUT,
            concerns: &|_| true,
        };
        let mut timeline = Timeline::default();
        let mut receive = |_: &str, response: BufferedResponse| {
            let part = response.json().ok();
            part.map(|part| merge(&mut timeline, part))
        };
        let others = boxed(self.ask_other_hosts(question, &mut receive));
        let (own, missing_hosts) = tokio::join!(boxed(self.own_timeline(query, projects.cloned())), others);

        timeline.missing_hosts = missing_hosts;
        merge(&mut timeline, own);
        timeline.entries = without_second_sightings(without_brief_host_problems(timeline.entries));
        timeline.missing_hosts.sort();
        timeline
            .gaps
            .sort_by(|one, other| (one.from, &one.host, &one.cause).cmp(&(other.from, &other.host, &other.cause)));
        if !shows_details {
            timeline.entries.iter_mut().for_each(|entry| entry.details.clear());
        }
        timeline
    }

    /// What this host remembers, with details.
    pub(crate) async fn own_timeline(&self, wanted: TimelineQuery, projects: Option<Projects>) -> Timeline {
        // Another host's clock may be ahead. What a wrong clock has dated even later would always come last.
        let latest = now().saturating_add(DAY_SECONDS);
        let query = Query {
            span: Span {
                from: wanted.since.max(now() - RETENTION_SECONDS),
                until: wanted.until.unwrap_or(latest).min(latest),
            },
            is_sparse: wanted.sparse,
            projects,
            membership: self.host_id(),
            // The further one shows that there are more.
            limit: MAX_ENTRIES + 1,
        };
        let (page, host) = (self.history.stored.read(query, READ_TIMEOUT).await, self.own_name());

        let part = Timeline {
            is_truncated: page.records.len() > MAX_ENTRIES,
            entries: page.records.into_iter().map(|record| record.entry).collect(),
            gaps: page.losses.iter().map(|loss| gap_of(loss, &host)).collect(),
            missing_hosts: Vec::new(),
        };
        let mut timeline = Timeline::default();
        merge(&mut timeline, part);
        timeline
    }
}

fn gap_of(loss: &Loss, host: &str) -> Gap {
    let cause = match loss.cause {
        LossCause::Damaged => "its history is damaged",
        LossCause::Dropped => "it had no space for some entries",
        LossCause::Unreadable => "it cannot read its history now",
    };
    Gap {
        host: host.to_owned(),
        from: loss.span.from,
        until: loss.span.until,
        cause: cause.to_owned(),
    }
}

/// Keeps the newest entries. One that hosts have with several times gets the earliest.
fn merge(timeline: &mut Timeline, part: Timeline) {
    timeline.gaps.extend(part.gaps);
    timeline.entries.extend(part.entries);
    timeline.entries.sort_by(|one, other| order(one).cmp(&order(other)));

    let mut ids = BTreeSet::new();
    timeline.entries.retain(|entry| ids.insert(entry.id.clone()));

    let surplus = timeline.entries.len().saturating_sub(MAX_ENTRIES);
    timeline.entries.drain(..surplus);
    timeline.is_truncated |= part.is_truncated || surplus > 0;
}

/// Within a second, what has happened comes first, then the ends of earlier problems, and then the new problems. The ID
/// of an end comes after that of its beginning.
fn order(entry: &Entry) -> (i64, u8, &str) {
    let began = || beginning_id(entry)?.rsplit('/').next()?.parse::<i64>().ok();
    let rank = match entry.problem {
        None => 0,
        Some(_) if began().is_some_and(|began| began < entry.time) => 1,
        Some(_) => 2,
    };
    (entry.time, rank, &entry.id)
}

/// A join or a restart gives the hosts problems for a moment, which a reader would take for an incident.
fn without_brief_host_problems(mut entries: Vec<Entry>) -> Vec<Entry> {
    let (mut beginnings, mut brief) = (BTreeMap::new(), BTreeSet::new());
    let is_about_hosts = |entry: &&Entry| matches!(entry.subject.kind, SubjectKind::Host | SubjectKind::Cluster);
    for entry in entries.iter().filter(is_about_hosts) {
        let Some((episode, _)) = entry.id.rsplit_once("/began/") else {
            continue;
        };
        // One that has turned serious has a second beginning.
        let Some(last_beginning) = beginning_id(entry) else {
            beginnings.entry(episode).or_insert(entry);
            continue;
        };
        if let Some(first) = beginnings.remove(episode)
            && entry.time.saturating_sub(first.time) < MIN_HOST_PROBLEM_SECONDS
        {
            brief.extend([first.id.clone(), last_beginning.to_owned(), entry.id.clone()]);
        }
    }

    entries.retain(|entry| !brief.contains(&entry.id));
    entries
}

/// Each host without quorum records a problem for itself, and the cluster may record it too. Of the beginnings or the
/// ends that follow each other so, the first stays, and one that is more severe. A record that was given another name
/// repeats its beginning too, with the same time.
fn without_second_sightings(mut entries: Vec<Entry>) -> Vec<Entry> {
    let mut latest = BTreeMap::new();
    entries.retain(|entry| {
        let Some(problem) = entry.problem else { return true };
        let is_by_one_host = entry.id.starts_with(ID_PREFIX);
        let sighting = (entry.kind, entry.severity, entry.time, is_by_one_host);
        let earlier = latest.insert((problem, entry.subject.clone()), sighting);
        !earlier.is_some_and(|(kind, severity, time, was_by_one_host)| {
            let is_same_event = is_by_one_host || was_by_one_host || time == entry.time;
            kind == entry.kind && severity >= entry.severity && is_same_event
        })
    });
    entries
}

#[cfg(test)]
mod tests {
    use berth_wire::history::EntryKind;
    use berth_wire::problems::{Problem, ProblemKind, Severity, Subject};

    use super::super::{new_entry, problem_began, problem_ended};
    use super::*;

    fn part(entries: impl IntoIterator<Item = (usize, usize)>) -> Timeline {
        let entry = |(id, time): (usize, usize)| {
            let subject = Subject::new(SubjectKind::Host, "a");
            new_entry(
                id.to_string(),
                time.try_into().unwrap(),
                EntryKind::HostLeft,
                subject,
                "",
            )
        };
        Timeline {
            entries: entries.into_iter().map(entry).collect(),
            ..Timeline::default()
        }
    }

    #[test]
    fn a_merge_has_the_newest_entries_once_with_their_earliest_time() {
        let mut timeline = part([(1, 10), (2, 31)]);
        merge(&mut timeline, part([(2, 30), (3, 20), (1, 10)]));
        assert_eq!(timeline, part([(1, 10), (3, 20), (2, 30)]));

        let many = part((100..100 + MAX_ENTRIES).map(|number| (number, number)));
        merge(&mut timeline, many.clone());
        assert!(timeline.is_truncated && timeline.entries == many.entries);
    }

    #[test]
    fn the_last_word_on_a_lost_host_is_its_loss() {
        let began = |name: &str, kind, time| {
            let problem = Problem::new(kind, Subject::new(SubjectKind::Host, "c"), Severity::Warning, name);
            problem_began(name, &problem, time)
        };
        let (joining, member) = (
            began("joins", ProblemKind::Network, 5),
            began("member", ProblemKind::MemberFailing, 20),
        );
        let (lost, replaced) = (began("lost", ProblemKind::HostLost, 40), problem_ended(&member, 40));
        let mut timeline = Timeline {
            entries: vec![
                problem_ended(&joining, 5),
                joining,
                lost.clone(),
                replaced.clone(),
                member.clone(),
            ],
            ..Timeline::default()
        };

        merge(&mut timeline, Timeline::default());
        assert_eq!(without_brief_host_problems(timeline.entries), [member, replaced, lost]);
    }

    #[test]
    fn a_long_problem_keeps_its_end_although_it_was_serious_only_briefly() {
        let began = |kind, severity, time| {
            let problem = Problem::new(kind, Subject::new(SubjectKind::Host, "c"), severity, "");
            problem_began("c", &problem, time)
        };
        let harmless = began(ProblemKind::HostLost, Severity::Warning, 0);
        let lost = began(ProblemKind::HostLost, Severity::Serious, 100);
        let entries = vec![harmless, lost.clone(), problem_ended(&lost, 101)];
        assert_eq!(
            without_second_sightings(without_brief_host_problems(entries.clone())),
            entries
        );
    }

    #[test]
    fn a_problem_whose_record_is_renamed_begins_once() {
        let subject = Subject::new(SubjectKind::Service, "web");
        let problem = Problem::new(ProblemKind::CrashLoop, subject, Severity::Warning, "keeps crashing");
        let [first, renamed] = ["problem/a", "problem/b"].map(|name| problem_began(name, &problem, 10));
        let ended = problem_ended(&renamed, 50);
        assert_eq!(
            without_second_sightings(vec![first.clone(), renamed, ended.clone()]),
            [first, ended]
        );
    }

    #[test]
    fn an_outage_that_two_hosts_have_seen_shows_once() {
        let subject = Subject::new(SubjectKind::Cluster, "");
        let problem = Problem::new(ProblemKind::NoQuorum, subject, Severity::Serious, "no quorum");
        let mut timeline = Timeline::default();
        for (host, from, until) in [("a", 10, 20), ("b", 11, 21), ("b", 30, 40)] {
            let began = problem_began(&format!("{ID_PREFIX}{host}"), &problem, from);
            let entries = vec![problem_ended(&began, until), began];
            merge(
                &mut timeline,
                Timeline {
                    entries,
                    ..Timeline::default()
                },
            );
        }

        let entries = without_second_sightings(timeline.entries);
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.time)), [10, 20, 30, 40]);
    }
}
