//! What must hold once the faults are over: the outcome of a restore (invariant 9) and the state at rest (10).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;

use berth_cluster_model::State;
use berth_cluster_model::report::docker::task_document;
use berth_cluster_model::services::{Desired, Phase, RestartCondition, Service, TaskRef, TaskState};
use berth_wire::cluster::Availability;
use berth_wire::ids::ServiceId;

use super::Workload;
use super::engine::is_running;
use super::invariants::{check_revision_is_stored, slots_of, used_revisions};
use super::jobs::check_job_at_rest;
use super::world::{Host, World};
use crate::invariants::{CheckResult, check_invariant};

/// The number of retired tasks that a slot may keep for their logs.
const MAX_RETIRED_TASKS: usize = 4;

/// The names of the slots that must have a task. All constraints in the simulation concern the label `disk`.
fn required_slots(state: &State, service: &Service) -> Vec<String> {
    let settings = &service.current.settings;
    if let Some(replicas) = settings.replicas {
        return (1..=replicas).map(|slot| slot.to_string()).collect();
    }
    let eligible = state.hosts.iter().filter(|(id, host)| {
        let mut constraints = settings.constraints.iter();
        state.is_host_ready(id)
            && state.availability(id) == Availability::Active
            && constraints.all(|one| (host.labels["disk"] == one.value) != one.is_negated)
    });
    eligible.map(|(id, _)| id.to_string()).collect()
}

/// Whether an active task serves, has rightly given up, or shows clients why it waits.
fn is_settled(state: &State, service: &Service, one: TaskRef<'_>) -> bool {
    if one.task.host.is_none() || one.is_on_lost_host(state) {
        let document = task_document(state, one);
        return one.has_ended()
            || document["Status"]["Err"]
                .as_str()
                .is_some_and(|reason| !reason.is_empty());
    }
    let policy = service.current.settings.restart;
    let is_final = match policy.condition {
        RestartCondition::Any => false,
        RestartCondition::OnFailure => one.state() == TaskState::Complete,
        RestartCondition::Never => true,
    };
    let is_out_of_attempts = policy.max_attempts > 0 && one.task.attempts >= policy.max_attempts;
    one.is_serving() || one.has_ended() && one.state() != TaskState::Shutdown && (is_final || is_out_of_attempts)
}

fn check_service(state: &State, service: &Service) -> CheckResult {
    if service.current.settings.job.is_some() {
        return check_job_at_rest(state, service, &required_slots(state, service));
    }
    let id = &service.id;
    let status = state.services.status(service);
    let has_ended = status.is_some_and(|status| status.phase != Phase::Deploying || !status.failure.is_empty());
    check_invariant(has_ended, 10, || {
        format!("service {id} is still being deployed: {status:?}")
    })?;
    let mut active = slots_of(state, service, |task| !task.is_retired());
    for slot in required_slots(state, service) {
        let tasks = active.remove(&slot).unwrap_or_default();
        let holds = tasks.iter().any(|one| is_settled(state, service, *one));
        check_invariant(holds, 10, || format!("slot {slot} of service {id} is stuck: {tasks:?}"))?;
    }
    // A global service also keeps its tasks on paused and lost hosts.
    let is_global = service.current.settings.replicas.is_none();
    check_invariant(is_global || active.is_empty(), 10, || {
        format!("service {id} has unwanted slots: {active:?}")
    })
}

fn check_history(state: &State, service: &Service) -> CheckResult {
    let id = &service.id;
    let retired = slots_of(state, service, |task| {
        task.desired == Desired::Shutdown && task.host.as_ref().is_some_and(|host| !state.is_host_lost(host))
    });
    retired.iter().try_for_each(|(slot, tasks)| {
        check_invariant(tasks.len() <= MAX_RETIRED_TASKS, 10, || {
            format!("slot {slot} of service {id} keeps {} retired tasks", tasks.len())
        })
    })
}

fn check_none_left<'a, Id: Display + 'a>(
    kind: &str,
    mut ids: impl Iterator<Item = &'a Id>,
    is_needed: impl Fn(&Id) -> bool,
) -> CheckResult {
    let left = ids.find(|id| !is_needed(id));
    left.map_or(Ok(()), |id| Err((10, format!("{kind} {id} is left over"))))
}

/// Only a lost host, which has yet to remove its tasks, may delay a deletion.
fn check_cleanup(state: &State) -> CheckResult {
    let services = &state.services;
    let is_live = |id: &ServiceId| services.live().any(|service| service.id == *id);
    check_none_left("task", services.tasks.keys(), |id| {
        let task = &services.tasks[id];
        let awaits_host = task
            .host
            .as_ref()
            .is_some_and(|host| state.hosts.contains_key(host) && state.is_host_lost(host));
        awaits_host || task.desired != Desired::Remove && is_live(&task.service)
    })?;
    check_none_left("report", services.reports.keys(), |id| services.tasks.contains_key(id))?;
    check_none_left("service", services.all.keys(), |id| {
        is_live(id) || services.tasks.values().any(|task| task.service == *id)
    })?;
    check_none_left("status", services.statuses.keys(), |id| services.all.contains_key(id))?;
    let used = used_revisions(state, |_| true);
    check_none_left("revision", services.revisions.keys(), |id| used.contains(id.as_str()))?;
    check_none_left("secret version", services.secret_data.keys(), |version| {
        let mut files = services.revisions.values().flat_map(|revision| &revision.spec.files);
        files.any(|file| file.version == *version) || services.secrets.values().any(|secret| secret.version == *version)
    })
}

impl World {
    pub(super) fn check_final_state(&mut self) {
        let state = Rc::clone(&self.keyspace.head);
        for service in state.services.live() {
            self.record(check_service(&state, service));
            self.record(check_history(&state, service));
        }
        self.record(check_cleanup(&state));
        if self.workload == Workload::Backups {
            self.record(self.check_restores_at_rest());
        }
        if self.workload.moves_volumes() {
            self.record(self.check_volumes_at_rest());
        }
        let result = self
            .hosts
            .iter()
            .filter(|host| !host.is_gone())
            .try_for_each(|host| self.check_host(host));
        self.record(result);
    }

    /// The store, the engine and the registrations must agree on what runs, and the disk holds nothing else.
    fn check_host(&self, host: &Host) -> CheckResult {
        let (state, local) = (&self.keyspace.head, &host.engine.tasks);
        let own = state.services.tasks_where(|task| task.is_on(&host.id));
        let serving: BTreeSet<_> = own
            .iter()
            .filter(|one| one.is_serving())
            .map(|one| one.task.id.container())
            .collect();
        let running: BTreeSet<_> = local
            .values()
            .filter(|task| is_running(task))
            .map(|task| task.record.id.container())
            .collect();
        let registered: BTreeSet<_> = self
            .keyspace
            .registered_by
            .get(&host.id)
            .into_iter()
            .flatten()
            .collect();
        check_invariant(serving == running && serving == registered, 10, || {
            format!(
                "{} should run {serving:?}, runs {running:?} and registers {registered:?}",
                host.id
            )
        })?;
        for id in running {
            check_revision_is_stored(state, &local[id.as_str()].record.revision)?;
        }
        check_none_left("record", local.keys(), |id| own.iter().any(|one| one.task.id == *id))?;
        check_none_left("saved service", host.saved.keys(), |id| {
            let mut stopped = state
                .services
                .live()
                .filter(|one| one.current.settings.replicas == Some(0));
            own.iter().any(|one| one.task.service == *id) || stopped.any(|one| one.id == *id)
        })
    }

    /// Notes, just before a restore, which services the hosts must bring back.
    pub(super) fn remember_survivors(&mut self) {
        let services = &self.keyspace.head.services;
        for (index, host) in self.hosts.iter().enumerate() {
            for (id, task) in &host.engine.tasks {
                if is_running(task)
                    && services.task(id).is_some_and(TaskRef::is_serving)
                    && services.live().any(|service| service.id == task.record.service)
                    && let Some(saved) = host.saved.get(&task.record.service)
                {
                    self.history.survivors.push((index, Arc::clone(&saved.service)));
                }
            }
        }
    }

    pub(super) fn check_survivors(&self) -> CheckResult {
        self.history.survivors.iter().try_for_each(|(host, saved)| {
            let stored = self.keyspace.head.services.all.get(&saved.id);
            let holds = self.hosts[*host].is_gone() || stored.is_some_and(|stored| stored.updated >= saved.updated);
            check_invariant(holds, 9, || {
                let generation = stored.map(|stored| stored.generation);
                format!(
                    "service {} ran in generation {} on h{host}, but the store has {generation:?}",
                    saved.id, saved.generation
                )
            })
        })
    }
}
