//! Tables of what is recorded and sent, second by second.

mod refused;

use std::collections::BTreeMap;
use std::ops::Range;

use berth_wire::alerts::Alert;
use berth_wire::cluster::HostDocument;
use berth_wire::problems::ProblemKind::{
    AlertsFailing, CrashLoop, DeployFailed, DiskFull, HostLost, JobFailed, NoQuorum, OutOfMemory, ServiceDegraded,
    ServiceDown,
};
use berth_wire::problems::Severity::{Serious, Warning};
use berth_wire::problems::{Problem, ProblemKind, ProblemList, Severity, Subject, SubjectKind};
use berth_wire::transaction::{Transaction, Write};
use serde_json::json;

use super::recorder::{MAX_MESSAGES, MAX_RECORDS, MAX_RECORDS_FOR_WARNINGS};
use super::*;
use crate::schema::{keys, to_json};

/// A problem, and the seconds in which it is listed.
type Spell = (ProblemKind, &'static str, Severity, Range<i64>);

struct Cluster {
    state: State,
    values: BTreeMap<String, String>,
    recorder: Recorder,
    writes: usize,
    is_receiver_up: bool,
    sent: Vec<String>,
}

fn host(name: &str) -> HostId {
    HostId::new(name)
}

fn response(status: u16) -> Attempt {
    let retry_after = None;
    Attempt::Response { status, retry_after }
}

fn problem(kind: ProblemKind, name: &str, severity: Severity) -> Problem {
    Problem::new(kind, Subject::new(SubjectKind::Service, name), severity, "down")
}

fn setting() -> AlertSetting {
    let url = SealedUrl {
        origin: "https://chat.example".to_owned(),
        sealed: "sealed".to_owned(),
        format: None,
    };
    AlertSetting {
        notify: Some(url),
        ..AlertSetting::default()
    }
}

impl Cluster {
    /// Hosts a, b and c with a URL. The first schedules.
    fn new() -> Self {
        let mut cluster = Self {
            state: State::default(),
            values: BTreeMap::new(),
            recorder: Recorder::new(host("a"), Timing::default()),
            writes: 0,
            is_receiver_up: true,
            sent: Vec::new(),
        };
        for name in ["a", "b", "c"] {
            let document = HostDocument {
                name: name.to_owned(),
                ..HostDocument::default()
            };
            cluster.apply(&Write::set(keys::document_key("hosts", name), to_json(&document)));
            cluster.apply(&Write::set(keys::document_key("leases", name), "1".to_owned()));
        }
        cluster.fail_over("a");
        cluster.commit(&put_setting(&cluster.state, &setting()));
        cluster
    }

    fn fail_over(&mut self, name: &str) {
        let role = json!({ "host": name, "lease": "1" });
        self.apply(&Write::set(keys::active_scheduler(), role.to_string()));
        self.recorder = Recorder::new(host(name), Timing::default());
    }

    fn apply(&mut self, write: &Write) {
        let key = match write {
            Write::Set(set) => {
                self.values.insert(set.key.clone(), set.value.clone());
                &set.key
            }
            Write::Delete(delete) => {
                self.values.remove(&delete.key).unwrap();
                &delete.key
            }
        };
        let value = self.values.get(key).map(String::as_str);
        self.state.apply(key, value, self.state.index + 1);
    }

    fn commit(&mut self, transaction: &Transaction) {
        assert!(transaction.conditions.len() + transaction.writes.len() <= 100);
        self.writes += 1;
        transaction.writes.iter().for_each(|write| self.apply(write));
    }

    /// Returns whether the attempt has led to a write.
    fn attempt(&mut self, name: &str, attempt: &Attempt) -> bool {
        let message = next_message(&self.state).unwrap();
        let transaction = record_attempt(&self.state, &host(name), Some(&message), attempt, 0);
        transaction.inspect(|transaction| self.commit(transaction)).is_some()
    }

    fn step(&mut self, problems: Vec<Problem>, now: i64) {
        let list = ProblemList {
            problems,
            is_complete: true,
            ..ProblemList::default()
        };
        while let Some(transaction) = self.recorder.decide(&self.state, &list, now) {
            self.commit(&transaction);
        }
        while let Some(alert) = next_message(&self.state).filter(|_| self.is_receiver_up) {
            let entries = alert.problems.iter();
            let entries = entries.map(|entry| format!("{:?} {}", entry.event, entry.problem.subject));
            self.sent.push(format!("{now}: {}", Vec::from_iter(entries).join(", ")));
            self.attempt(self.recorder_name().as_str(), &response(200));
        }
    }

    fn recorder_name(&self) -> HostId {
        recording_host(&self.state).unwrap().clone()
    }

    /// Like a host, it decides only when the list has changed or the recorder has asked for it.
    fn run(&mut self, spells: &[Spell], seconds: Range<i64>) {
        let mut last = None;
        for now in seconds {
            let current = spells.iter().filter(|(.., time)| time.contains(&now));
            let problems = Vec::from_iter(current.map(|(kind, name, severity, _)| problem(*kind, name, *severity)));
            if last.as_ref() != Some(&problems) || self.recorder.next_wakeup() == Some(now) {
                self.step(problems.clone(), now);
            }
            last = Some(problems);
        }
    }

    fn turns(&self, now: i64) -> [Option<i64>; 3] {
        ["a", "b", "c"].map(|name| next_turn(&self.state, Channel::Notify, &host(name), now))
    }

    fn queue(&mut self, id: &str) {
        let test = Alert {
            id: id.to_owned(),
            ..Alert::default()
        };
        self.commit(&queue_test(&self.state, &test).unwrap());
    }
}

fn assert_sent(cases: &[(Vec<Spell>, &[&str])]) {
    for (spells, expected) in cases {
        let mut cluster = Cluster::new();
        cluster.run(spells, 0..1_000);
        assert_eq!(cluster.sent, *expected, "{spells:?}");
        assert!(cluster.state.alerts.records.is_empty(), "{spells:?}");
    }
}

#[test]
fn problems_are_sent_when_they_last_and_end_when_they_stay_away() {
    let down = |time| (ServiceDown, "web", Serious, time);
    let cases: [(Vec<Spell>, &[&str]); 9] = [
        (vec![down(0..29)], &[]),
        (vec![down(0..100)], &["32: Began web", "402: Ended web"]),
        (vec![(HostLost, "b", Warning, 0..100)], &["26: Began b", "402: Ended b"]),
        (
            vec![(JobFailed, "job", Serious, 0..1)],
            &["2: Began job", "303: Ended job"],
        ),
        (vec![down(0..40), down(300..340)], &["32: Began web", "642: Ended web"]),
        (vec![down(0..20), down(50..70)], &["62: Began web", "372: Ended web"]),
        (
            Vec::from_iter((0..20).map(|round| down(round * 20..round * 20 + 9))),
            &[],
        ),
        (
            vec![down(0..100), (ServiceDown, "db", Serious, 1..101)],
            &["32: Began db, Began web", "402: Ended db, Ended web"],
        ),
        (
            vec![(ServiceDown, "web", Warning, 0..50), down(50..100)],
            &["32: Began web", "82: Worsened web", "402: Ended web"],
        ),
    ];
    assert_sent(&cases);
}

#[test]
fn each_kind_of_a_subject_is_sent_and_ended_by_itself() {
    let down = |time| (ServiceDown, "web", Serious, time);
    let cases: [(Vec<Spell>, &[&str]); 8] = [
        (
            vec![(CrashLoop, "web", Warning, 0..10), down(10..500)],
            &["2: Began web", "42: Began web", "312: Ended web", "802: Ended web"],
        ),
        (
            vec![down(0..100), (CrashLoop, "web", Warning, 30..100)],
            &["32: Began web, Began web", "402: Ended web, Ended web"],
        ),
        (
            vec![down(0..20), (ServiceDegraded, "web", Warning, 20..100)],
            &["52: Began web", "402: Ended web"],
        ),
        (
            vec![(ServiceDegraded, "web", Warning, 0..50), down(50..500)],
            &["32: Began web", "82: Began web", "802: Ended web, Ended web"],
        ),
        (
            vec![
                (ServiceDegraded, "web", Warning, 0..5),
                down(5..100),
                (ServiceDegraded, "web", Warning, 100..105),
            ],
            &["37: Began web", "402: Ended web"],
        ),
        (
            vec![(DeployFailed, "web", Warning, 0..600), down(50..100), down(450..500)],
            &[
                "2: Began web",
                "82: Began web",
                "402: Ended web",
                "482: Began web",
                "802: Ended web",
                "902: Ended web",
            ],
        ),
        (
            vec![
                (DeployFailed, "web", Warning, 0..600),
                (ServiceDegraded, "web", Warning, 50..100),
            ],
            &["2: Began web", "82: Began web", "402: Ended web", "902: Ended web"],
        ),
        (
            vec![(OutOfMemory, "web", Warning, 0..500), down(50..100)],
            &["32: Began web", "82: Began web", "402: Ended web", "802: Ended web"],
        ),
    ];
    assert_sent(&cases);
}

#[test]
fn an_outage_does_not_end_by_moving_under_a_lost_host() {
    let down = problem(ServiceDown, "web", Serious);
    let lost_host = Problem {
        affected: vec![down.subject.clone()],
        ..problem(HostLost, "b", Serious)
    };

    let mut cluster = Cluster::new();
    for now in 0..1_000 {
        let listed = match now {
            ..50 => vec![down.clone()],
            50..500 => vec![lost_host.clone()],
            _ => Vec::new(),
        };
        cluster.step(listed, now);
    }
    assert_eq!(
        cluster.sent,
        ["32: Began web", "76: Began b", "802: Ended b, Ended web"]
    );
}

#[test]
fn each_further_incident_of_a_problem_is_sent() {
    type Incident = (&'static str, Range<i64>);
    let cases: [(ProblemKind, &[Incident], &[&str]); 7] = [
        (
            DeployFailed,
            &[("1", 0..50), ("2", 60..100)],
            &["2: Began x", "62: Began x", "402: Ended x"],
        ),
        (
            DeployFailed,
            &[("1", 0..50), ("2", 50..100)],
            &["2: Began x", "52: Began x", "402: Ended x"],
        ),
        (
            DeployFailed,
            &[("1", 0..50), ("1", 60..100)],
            &["2: Began x", "402: Ended x"],
        ),
        (
            HostLost,
            &[("db", 0..600), ("web", 100..600)],
            &["26: Began x", "132: Worsened x", "902: Ended x"],
        ),
        (
            HostLost,
            &[("db", 0..600), ("web", 100..120)],
            &["26: Began x", "902: Ended x"],
        ),
        (
            HostLost,
            &[("db", 0..600), ("web", 0..100), ("web", 200..300)],
            &["26: Began x", "902: Ended x"],
        ),
        (
            HostLost,
            &[("db", 0..600), ("web", 0..100), ("web", 500..600)],
            &["26: Began x", "532: Worsened x", "902: Ended x"],
        ),
    ];

    for (kind, incidents, expected) in cases {
        let mut cluster = Cluster::new();
        for now in 0..1_000 {
            let current = incidents.iter().filter(|(_, time)| time.contains(&now));
            let listed = Problem {
                incidents: current.map(|(name, _)| (*name).to_owned()).collect(),
                ..problem(kind, "x", Serious)
            };
            cluster.step(Vec::from_iter((!listed.incidents.is_empty()).then_some(listed)), now);
        }
        assert_eq!(cluster.sent, expected, "{kind:?} {incidents:?}");
    }
}

#[test]
fn a_record_of_the_last_release_is_neither_sent_again_nor_ended_early() {
    let looping = problem(CrashLoop, "web", Warning);
    let stored = json!({
        "problem": {
            "kind": "crash_loop", "subject": { "kind": "service", "name": "web" }, "severity": "warning",
            "since": 0, "cause": "keeps crashing",
        },
        "waits_since": 0, "lasted": 0, "notice": { "sent": "warning" },
    });
    let name = record_name(ServiceDown, &looping.subject);

    let mut cluster = Cluster::new();
    cluster.apply(&Write::set(keys::document_key("problems", &name), stored.to_string()));
    cluster.run(&[(CrashLoop, "web", Warning, 0..500)], 10..1_000);
    assert_eq!(cluster.sent, ["802: Ended web"]);
}

#[test]
fn each_spell_has_a_beginning_of_its_own() {
    let crashed_at_five = |kind| Problem {
        since: Some(5),
        ..problem(kind, "web", Warning)
    };

    let mut cluster = Cluster::new();
    cluster.step(vec![crashed_at_five(CrashLoop)], 5);
    cluster.step(Vec::new(), 5);
    cluster.step(vec![crashed_at_five(CrashLoop)], 17);

    let records = cluster.state.alerts.records.values();
    let found = Vec::from_iter(records.map(|record| (record.problem.since, record.ended)));
    assert_eq!(found, [(Some(6), None)]);
}

#[test]
fn a_receiver_does_not_learn_that_nothing_arrives() {
    for status in [503, 400] {
        let mut cluster = Cluster::new();
        let spells = [(AlertsFailing, "alerts", Warning, 0..100)];
        cluster.is_receiver_up = false;
        cluster.queue("1");
        cluster.attempt("a", &response(status));
        cluster.run(&spells, 0..100);

        cluster.is_receiver_up = true;
        cluster.run(&spells, 100..500);
        assert_eq!(cluster.sent, ["100: "], "only the test arrives");
        assert!(cluster.state.alerts.records.is_empty());
    }
}

#[test]
fn an_outage_is_sent_with_its_cause() {
    let (disk, refused) = (problem(DiskFull, "a", Serious), problem(NoQuorum, "", Serious));
    let cut_off = Problem {
        affected: vec![Subject::new(SubjectKind::Host, "b")],
        ..refused.clone()
    };
    let mut knows_disk = Cluster::new();
    knows_disk.run(&[(DiskFull, "a", Serious, 0..50)], 0..50);

    let (fresh, timing) = (State::default(), Timing::default());
    for (state, problems, expected) in [
        (&fresh, [&refused, &disk], &disk),
        (&fresh, [&cut_off, &disk], &cut_off),
        (&fresh, [&refused, &problem(DiskFull, "a", Warning)], &refused),
        (&knows_disk.state, [&refused, &disk], &refused),
    ] {
        let list = ProblemList {
            problems: problems.map(Clone::clone).into(),
            ..ProblemList::default()
        };
        assert_eq!(blocker(state, &list, timing, 50), Some(expected));
    }

    for (first, step, second, is_superseded) in [
        (&refused, OutageStep::Waiting, &disk, true),
        (&refused, OutageStep::Sent, &disk, false),
        (&refused, OutageStep::Waiting, &cut_off, false),
        (&disk, OutageStep::Sent, &refused, false),
        (&disk, OutageStep::Sent, &cut_off, true),
    ] {
        let mut outage = Outage::begin(&fresh, first, timing, 0);
        outage.step = step;
        assert_eq!(outage.is_superseded_by(second), is_superseded, "{outage:?} {second:?}");
    }
}

#[test]
fn a_record_has_no_details_and_ignores_a_rising_count() {
    let mut cluster = Cluster::new();
    cluster.commit(&put_setting(&cluster.state, &AlertSetting::default()));
    let before = (cluster.writes, cluster.state.clone());
    let mut looping = problem(CrashLoop, "web", Warning);
    looping.details = vec!["password".to_owned()];
    for now in 100..500 {
        looping.cause = format!("{now} times{}", " and so on".repeat(100));
        cluster.step(vec![looping.clone()], now);
    }

    assert_eq!(cluster.writes, before.0 + 1);
    assert_eq!(cluster.state.alerts.since(CrashLoop, &looping.subject), Some(100));
    assert_eq!(cluster.state.alerts.transitions_since(&before.1.alerts).count(), 1);
    let is_harmless = |value: &String| !value.contains("password") && value.len() < 600;
    assert!(cluster.values.values().all(is_harmless));
}

#[test]
fn a_failover_repeats_nothing_and_a_restore_repeats_what_lasts() {
    let spells = [
        (ServiceDown, "web", Serious, 0..900),
        (ServiceDown, "db", Serious, 0..150),
    ];
    let mut cluster = Cluster::new();
    cluster.run(&spells, 0..20);
    cluster.fail_over("b");
    cluster.run(&spells, 20..50);
    cluster.fail_over("c");
    cluster.run(&spells, 50..100);
    assert_eq!(cluster.sent, ["32: Began db, Began web"]);

    for write in crate::writes_after_restore(&cluster.values) {
        cluster.apply(&write);
    }
    cluster.fail_over("a");
    cluster.run(&spells, 200..600);
    assert_eq!(cluster.sent[1..], ["232: Began web", "512: Ended db"]);
}

#[test]
fn a_clock_that_is_set_back_delays_no_alert() {
    let spells = [(ServiceDown, "web", Serious, 0..9_000)];
    let mut cluster = Cluster::new();
    cluster.run(&spells, 8_000..8_010);
    cluster.run(&spells, 0..40);
    assert_eq!(cluster.sent, ["32: Began web"]);
}

#[test]
fn a_full_queue_holds_problems_back_and_counts_those_without_a_record() {
    let mut cluster = Cluster::new();
    cluster.is_receiver_up = false;
    let jobs = |count: usize, severity| (0..count).map(move |job| problem(JobFailed, &job.to_string(), severity));
    for count in 0..30 {
        cluster.step(jobs(count, Warning).collect(), count as i64 * 10);
        cluster.step(jobs(count, Warning).collect(), count as i64 * 10 + 2);
    }
    assert_eq!(cluster.state.alerts.messages.len(), MAX_MESSAGES);
    cluster.step(jobs(300, Warning).collect(), 400);
    assert_eq!(cluster.state.alerts.records.len(), MAX_RECORDS_FOR_WARNINGS);
    cluster.step(jobs(300, Serious).collect(), 401);
    assert_eq!(cluster.state.alerts.records.len(), MAX_RECORDS);

    cluster.is_receiver_up = true;
    cluster.step(Vec::new(), 402);
    cluster.is_receiver_up = false;
    cluster.step(Vec::new(), 403);
    assert_eq!(
        next_message(&cluster.state).unwrap().omitted,
        300 - MAX_RECORDS_FOR_WARNINGS
    );
    cluster.is_receiver_up = true;
    cluster.step(Vec::new(), 404);
    assert_eq!(cluster.sent.concat().matches("Began").count(), MAX_RECORDS);
}

#[test]
fn hosts_try_one_after_the_other_and_then_take_turns_without_writes() {
    let mut cluster = Cluster::new();
    cluster.queue("1");
    assert_eq!(cluster.turns(0), [Some(0), None, None]);
    cluster.attempt("a", &response(429));
    assert_eq!(cluster.turns(0), [Some(0), None, None]);
    cluster.attempt("a", &response(503));
    assert_eq!(cluster.turns(0), [None, Some(0), None]);
    cluster.attempt("b", &Attempt::NoResponse("refuses the connection"));
    cluster.attempt("c", &response(503));
    assert_eq!(cluster.turns(6), [Some(15), Some(6), Some(10)]);
    assert!(!cluster.attempt("a", &response(503)) && !cluster.attempt("b", &response(404)));
    assert_eq!(cluster.state.alerts.failure().unwrap().reason, "responds with 503");

    cluster.attempt("c", &response(204));
    assert!(cluster.state.alerts.messages.is_empty() && cluster.state.alerts.failure().is_none());
    assert_eq!(cluster.turns(0), [None, None, Some(0)]);
    cluster.apply(&Write::delete(keys::document_key("leases", "c")));
    assert_eq!(cluster.turns(0), [Some(0), None, None]);
}

#[test]
fn retries_back_off_and_obey_the_receiver_within_limits() {
    for (failures, retry_after, expected) in [
        (1, None, 2),
        (3, Some(-1), 8),
        (u32::MAX, None, 60),
        (1, Some(90), 90),
        (1, Some(i64::MAX), 600),
    ] {
        let status = 429;
        assert_eq!(
            retry_delay(failures, &Attempt::Response { status, retry_after }),
            expected
        );
    }
}

#[test]
fn one_host_of_a_group_sends_a_lost_quorum() {
    use OutageStep::{Failed, Sent, Waiting};

    for (peers, now, sends) in [
        (vec![], 29, false),
        (vec![], 30, true),
        (vec![("c", Waiting)], 30, true),
        (vec![("a", Waiting)], 30, false),
        (vec![("a", Waiting)], 90, true),
        (vec![("a", Failed)], 30, true),
        (vec![("c", Sent)], 90, false),
        (vec![("c", OutageStep::None)], 90, false),
    ] {
        let mut outage = Outage::begin(&State::default(), &problem(NoQuorum, "", Serious), Timing::default(), 0);
        let peers = Vec::from_iter(peers.into_iter().map(|(name, step)| (host(name), step)));
        let alert = outage.take_turn(&host("b"), &peers, Timing::default(), now);
        assert_eq!(alert.is_some(), sends, "{peers:?} {now}");
    }
}

#[test]
fn the_cluster_finishes_what_a_host_without_quorum_has_begun() {
    let cases: [(_, &[&str]); 3] = [
        (OutageStep::Waiting, &[]),
        (OutageStep::Failed, &["102: Began store", "402: Ended store"]),
        (OutageStep::Sent, &["402: Ended store"]),
    ];
    for (step, expected) in cases {
        let mut cluster = Cluster::new();
        let lost = problem(NoQuorum, "store", Serious);
        let mut outage = Outage::begin(&cluster.state, &lost, Timing::default(), 0);
        outage.step = step;
        for name in ["a", "b"] {
            if let Some(transaction) = outage.hand_over(&cluster.state, &host(name), 100) {
                cluster.commit(&transaction);
            }
        }

        cluster.run(&[], 100..200);
        let again = Outage::begin(&cluster.state, &lost, Timing::default(), 200);
        assert_eq!(again.step == OutageStep::Sent, !expected.is_empty());
        cluster.run(&[], 200..500);
        assert_eq!(cluster.sent, expected);
    }
}
