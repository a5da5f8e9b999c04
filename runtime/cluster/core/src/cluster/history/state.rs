//! The entries that lead from one state of the cluster to the next. A step costs as much as its changes.

use std::collections::{BTreeMap, BTreeSet};

use berth_cluster_model::services::Service;
use berth_cluster_model::{Changes, State};
use berth_wire::history::{Entry, EntryKind};
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::network::changed_keys;
use berth_wire::problems::ProblemKind;
use berth_wire::releases::ReleaseOutcome;

use super::operations::{container_move_entries, undated_entries};
use super::services::{deploy_entries, latest_run, release_entries, run_entry};
use super::{host_subject, new_entry, problem_began, problem_ended};

#[derive(Debug, Default)]
pub(super) struct Observer {
    last: State,
    /// The generations of Compose services that no release stands for.
    changed_by_hand: BTreeMap<ServiceId, u64>,
}

impl Observer {
    /// Also returns what the first state says of earlier times.
    pub(super) fn start(state: &State, now: i64) -> (Self, Vec<Entry>) {
        let mut observer = Self::default();
        let entries = observer.dated_entries(state, now);
        (observer, entries)
    }

    pub(super) fn advance(&mut self, new: &State, now: i64) -> Vec<Entry> {
        let mut entries = undated_entries(&self.last, new, now);
        entries.extend(self.dated_entries(new, now));
        entries
    }

    /// Moves on to the new state, and returns the entries whose times that has.
    fn dated_entries(&mut self, new: &State, now: i64) -> Vec<Entry> {
        let old = &std::mem::replace(&mut self.last, new.clone());
        let mut entries = Vec::new();
        for id in changed_keys(&old.hosts, &new.hosts) {
            entries.extend(host_entry(old, new, id, now));
        }
        for id in changed_keys(&old.status, &new.status) {
            entries.extend(container_move_entries(old, new, id));
        }
        for stack in changed_keys(&old.services.histories, &new.services.histories) {
            entries.extend(added(old, new, &|state| release_entries(state, stack)));
        }
        for name in changed_keys(&old.alerts.records, &new.alerts.records) {
            entries.extend(added(old, new, &|state| problem_entries(state, name)));
        }

        let deploys = Changes::between(old, new).deploys();
        for id in &deploys {
            entries.extend(self.deploy_entries(old, new, id));
        }

        let ended_attempts = services_with_ended_attempts(old, new);
        for id in deploys.union(&ended_attempts) {
            entries.extend(job_entries(old, new, id, ended_attempts.contains(id)));
        }
        entries
    }

    fn deploy_entries(&mut self, old: &State, new: &State, id: &ServiceId) -> Vec<Entry> {
        let Some(service) = new.services.all.get(id) else {
            self.changed_by_hand.remove(id);
            return Vec::new();
        };

        if let Some(stack) = service.compose_project() {
            let before = old.services.all.get(id);
            if before.is_some_and(|before| before.generation != service.generation) && !is_deploying(old, new, stack) {
                self.changed_by_hand.insert(id.clone(), service.generation);
            }
            if self.changed_by_hand.get(id) != Some(&service.generation) {
                return Vec::new();
            }
        }

        added(old, new, &|state| {
            let service = state.services.all.get(id);
            service.map_or_else(Vec::new, |service| deploy_entries(state, service))
        })
    }
}

/// The entries of the new state that the old one lacks.
fn added(old: &State, new: &State, entries_of: &dyn Fn(&State) -> Vec<Entry>) -> Vec<Entry> {
    let (known, mut entries) = (entries_of(old), entries_of(new));
    entries.retain(|entry| known.iter().all(|other| other.id != entry.id));
    entries
}

/// Whether a release of the stack was under way at some time between the states.
fn is_deploying(old: &State, new: &State, stack: &str) -> bool {
    let [before, after] = [old, new].map(|state| state.services.histories.get(stack));
    let Some(last) = after.and_then(|history| history.releases.last()) else {
        return false;
    };
    before != after || last.outcome == ReleaseOutcome::Unfinished
}

fn host_entry(old: &State, new: &State, id: &HostId, now: i64) -> Option<Entry> {
    let (host, time, kind, verb) = match (old.hosts.get(id), new.hosts.get(id)) {
        (None, Some(host)) => (host, host.since, EntryKind::HostJoined, "joined"),
        (Some(host), None) => (host, now, EntryKind::HostLeft, "left"),
        (Some(_), Some(_)) | (None, None) => return None,
    };
    let subject = host_subject(id, &host.name);
    let text = format!("{verb} the cluster");
    Some(new_entry(format!("host/{id}/{verb}"), time, kind, subject, text))
}

/// The latest beginning of a recorded problem, and its end.
fn problem_entries(state: &State, name: &str) -> Vec<Entry> {
    // The hosts record these themselves: a lost quorum while the store cannot, and each kill for memory.
    let has_own_entries = |kind| matches!(kind, ProblemKind::NoQuorum | ProblemKind::OutOfMemory);
    let record = state.alerts.records.get(name);
    let Some(record) = record.filter(|record| !has_own_entries(record.problem.kind)) else {
        return Vec::new();
    };
    let Some(since) = record.problem.since else {
        return Vec::new();
    };

    let began = problem_began(&format!("problem/{name}"), &record.problem, since);
    let ended = record.ended.map(|time| problem_ended(&began, time));
    std::iter::once(began).chain(ended).collect()
}

/// The jobs of which a task has ended between the states.
fn services_with_ended_attempts<'a>(old: &'a State, new: &'a State) -> BTreeSet<&'a ServiceId> {
    let mut services = BTreeSet::new();
    for id in changed_keys(&old.services.reports, &new.services.reports) {
        if let Some(task) = new.services.task(id)
            && task.task.iteration.is_some()
            && task.has_ended()
            && !old.services.task(id).is_some_and(|before| before.has_ended())
        {
            services.insert(&task.task.value.service);
        }
    }
    services
}

/// Reads a job's tasks only once a run is over, so that each task of a large one costs no more than that of a small one.
fn job_entries(old: &State, new: &State, id: &ServiceId, has_ended_attempt: bool) -> Vec<Entry> {
    let Some(service) = new.services.all.get(id) else {
        return Vec::new();
    };
    let service: &Service = service;
    let before = old.services.all.get(id).and_then(|service| latest_run(old, service));
    let after = latest_run(new, service);

    // A schedule's next run can begin in the round in which the last one is over.
    let is_replaced = before.map(|run| run.iteration) != after.map(|run| run.iteration);
    let replaced = before.filter(|run| is_replaced && (!run.is_over || has_ended_attempt));
    let finished = after.filter(|run| run.is_over && (before != after || has_ended_attempt));

    let mut entries = Vec::new();
    for run in replaced.into_iter().chain(finished) {
        let was_over = before.is_some_and(|before| before.iteration == run.iteration && before.is_over);
        let known = was_over.then(|| run_entry(old, service, run.iteration)).flatten();
        let entry = run_entry(new, service, run.iteration);
        entries.extend(entry.filter(|entry| known.is_none_or(|known| known.id != entry.id)));
    }
    entries
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::services::{
        Change, History, Job, Phase, Release, ServiceStatus, Task, TaskReport, TaskState, keys,
    };
    use berth_wire::clock::NANOS_PER_SECOND;
    use berth_wire::ids::TaskId;
    use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};
    use serde_json::{Value, json};

    use super::*;

    #[derive(Default)]
    struct Host {
        keys: BTreeMap<String, (String, u64)>,
        state: State,
        observer: Observer,
        ids: BTreeSet<String>,
    }

    impl Host {
        /// Returns the texts of the new entries, and checks that neither a reload nor a restart would add any.
        fn write(&mut self, key: String, value: &Value) -> Vec<String> {
            let index = self.keys.values().map(|(_, index)| index + 1).max().unwrap_or(1);
            self.state.apply(&key, Some(&value.to_string()), index);
            self.keys.insert(key, (value.to_string(), index));
            let entries = self.observer.advance(&self.state, 0);
            assert!(entries.iter().all(|entry| self.ids.insert(entry.id.clone())));

            let mut reloaded = State::default();
            for (key, (value, index)) in &self.keys {
                reloaded.apply(key, Some(value), *index);
            }
            assert_eq!(self.observer.advance(&reloaded, 0), []);
            let (_, caught_up) = Observer::start(&reloaded, 0);
            assert!(
                caught_up.iter().all(|entry| self.ids.contains(&entry.id)),
                "{caught_up:?}"
            );

            entries.into_iter().map(|entry| entry.text).collect()
        }

        fn deploy(&mut self, service: &mut Service, change: Change, failure: &str) -> Vec<String> {
            service.generation += 1;
            service.change = change;
            let status = ServiceStatus {
                generation: service.generation,
                phase: if failure.is_empty() {
                    Phase::Completed
                } else {
                    Phase::Paused
                },
                failure: failure.into(),
                ..ServiceStatus::default()
            };
            let mut texts = self.write(keys::service(&service.id), &json!(service));
            texts.extend(self.write(keys::status(&service.id), &json!(status)));
            texts
        }

        fn release(&mut self, outcome: ReleaseOutcome) -> Vec<String> {
            let releases = vec![Release {
                number: 1,
                commit: "abc1234".to_owned(),
                outcome,
                ..Release::default()
            }];
            let key = berth_cluster_model::keys::document_key("service-releases", "shop/history");
            self.write(key, &json!(History { releases }))
        }

        fn schedule(&mut self, run: u64, is_over: bool) -> Vec<String> {
            let status = ServiceStatus {
                cron_run: Some(run),
                has_finished_tasks: is_over,
                ..ServiceStatus::default()
            };
            self.write(keys::status(&ServiceId::new("s")), &json!(status))
        }

        fn attempt(&mut self, run: u64, state: TaskState, exit_code: i64) -> Vec<String> {
            let task = Task {
                slot: 1,
                iteration: Some(run),
                ..Task::new(TaskId::new(&format!("t{}", self.keys.len())), ServiceId::new("s"))
            };
            let report = TaskReport {
                state,
                exit_code,
                time: 5 * NANOS_PER_SECOND,
                ..TaskReport::default()
            };
            let mut texts = self.write(keys::task(&task.id), &json!(task));
            texts.extend(self.write(keys::report(&task.id), &json!(report)));
            texts
        }
    }

    const NOTHING: [&str; 0] = [];

    #[test]
    fn each_outcome_of_a_deploy_is_one_entry() {
        let (mut host, mut service) = (Host::default(), Service::new(ServiceId::new("s")));
        assert_eq!(
            host.deploy(&mut service, Change::Create, ""),
            ["first deploy succeeded"]
        );
        assert_eq!(host.deploy(&mut service, Change::Unchanged, ""), NOTHING);
        assert_eq!(host.deploy(&mut service, Change::Update, "secret"), ["update failed"]);
        service.rollback_cause = "secret".into();
        assert_eq!(
            host.deploy(&mut service, Change::Rollback, ""),
            ["update failed, and is rolled back", "rollback succeeded"]
        );
        assert_eq!(host.deploy(&mut service, Change::Remove, ""), ["removed"]);
    }

    #[test]
    fn a_release_stands_for_its_services_but_not_for_a_change_by_hand() {
        let (mut host, mut service) = (Host::default(), Service::new(ServiceId::new("s")));
        service.name = "shop_web".to_owned();
        let labels = json!({ "Labels": { COMPOSE_PROJECT_LABEL: "shop", COMPOSE_SERVICE_LABEL: "web" } });
        service.current.spec = serde_json::from_value(labels).unwrap();

        assert_eq!(host.release(ReleaseOutcome::Unfinished), NOTHING);
        assert_eq!(host.deploy(&mut service, Change::Create, ""), NOTHING);
        assert_eq!(host.deploy(&mut service, Change::Update, ""), NOTHING);
        assert_eq!(
            host.release(ReleaseOutcome::Succeeded),
            ["deploy of release 1 succeeded (commit abc1234)"]
        );
        assert_eq!(host.deploy(&mut service, Change::Update, ""), ["update succeeded"]);
    }

    #[test]
    fn drains_moves_and_restores_have_one_entry_each() {
        let mut host = Host::default();
        let mut write = |kind: &str, name: &str, value: Value| {
            host.write(berth_cluster_model::keys::document_key(kind, name), &value)
        };
        for name in ["a", "b"] {
            write("hosts", name, json!({ "id": name, "name": name }));
        }

        assert_eq!(write("settings", "a", json!({ "labels": { "zone": "1" } })), NOTHING);
        assert_eq!(write("settings", "a", json!({ "availability": "drain" })), ["drained"]);
        assert_eq!(
            write("settings", "a", json!({ "availability": "active" })),
            ["made active"]
        );

        let moved = |phase: &str| json!({ "id": "m", "source": "a", "target": "b", "volumes": ["db"], "phase": phase });
        assert_eq!(write("volume-moves", "a", moved("copying")), NOTHING);
        assert_eq!(
            write("volume-moves", "a", moved("committed")),
            ["moved from host a to b"]
        );
        assert_eq!(write("volume-moves", "a", moved("arrived")), NOTHING);

        let arrival = json!({ "container": "c1", "generation": 2, "from": "a", "is_failover": true, "time": 9,
            "milliseconds": 1 });
        let status = |load: f64| json!({ "load": load, "monitoring": { "moves": [arrival] } });
        assert_eq!(write("status", "b", status(0.0)), ["moved from lost host a to b"]);
        assert_eq!(write("status", "b", status(1.0)), NOTHING);

        let restore = |phase: &str| json!({ "target": "b", "volumes": { "db": { "time": -7_200 } }, "phase": phase });
        assert_eq!(write("volume-restores", "r1", restore("downloading")), NOTHING);
        assert_eq!(
            write("volume-restores", "r1", restore("arrived")),
            ["restored on host b, from a snapshot 2 h old"]
        );
        assert_eq!(write("volume-restores", "r1", restore("done")), NOTHING);
        assert_eq!(
            write("volume-restores", "r2", restore("failed")),
            ["restore on host b failed"]
        );
    }

    #[test]
    fn each_outcome_of_a_scheduled_run_is_one_entry() {
        let (mut host, mut service) = (Host::default(), Service::new(ServiceId::new("s")));
        service.generation = 1;
        service.current.settings.job = Some(Job {
            cron: Some("* * * * *".to_owned()),
            ..Job::default()
        });
        host.write(keys::service(&service.id), &json!(service));

        assert_eq!(host.schedule(1, false), NOTHING);
        assert_eq!(host.attempt(1, TaskState::Failed, 7), NOTHING);
        assert_eq!(host.schedule(1, true), ["run failed: exited with 7"]);
        assert_eq!(host.attempt(1, TaskState::Failed, 7), NOTHING);
        assert_eq!(host.attempt(1, TaskState::Complete, 0), ["run succeeded after 5 s"]);

        assert_eq!(host.schedule(2, false), NOTHING);
        assert_eq!(host.attempt(2, TaskState::Complete, 0), NOTHING);
        assert_eq!(host.schedule(3, false), ["run succeeded after 5 s"]);
        assert_eq!(host.attempt(3, TaskState::Shutdown, 143), NOTHING);
        assert_eq!(host.schedule(3, true), NOTHING);
    }
}
