//! The entries that a state has for a service's deploy, a job's run and a stack's releases.

use std::collections::BTreeSet;

use berth_cluster_model::State;
use berth_cluster_model::services::{Change, Phase, Release, Service, TaskRef, TaskState};
use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::duration;
use berth_wire::history::{Entry, EntryKind};
use berth_wire::labels::STACK_LABEL;
use berth_wire::problems::{Severity, Subject, SubjectKind};
use berth_wire::releases::ReleaseOutcome;

use super::new_entry;

fn subject_of(service: &Service) -> Subject {
    let stack = service.current.spec.labels.get(STACK_LABEL).map(String::as_str);
    Subject {
        stack: stack.or(service.compose_project()).map(str::to_owned),
        ..Subject::new(SubjectKind::Service, &service.name)
    }
}

/// The releases of a stack that have ended, or were overtaken by another. Each has the time of its beginning.
pub(super) fn release_entries(state: &State, stack: &str) -> Vec<Entry> {
    let Some(history) = state.services.histories.get(stack) else {
        return Vec::new();
    };
    let last = history.releases.last().map(|release| release.number);
    let releases = history.releases.iter();
    releases
        .filter(|release| release.outcome != ReleaseOutcome::Unfinished || Some(release.number) != last)
        .filter_map(|release| release_entry(stack, release))
        .collect()
}

fn release_entry(stack: &str, release: &Release) -> Option<Entry> {
    let (outcome, severity) = match release.outcome {
        // No client has made these. They record the services as a later deploy has found them.
        ReleaseOutcome::Found => return None,
        ReleaseOutcome::Partial if release.who.is_empty() => return None,
        ReleaseOutcome::Succeeded => ("succeeded", None),
        ReleaseOutcome::Partial => ("succeeded in part", Some(Severity::Warning)),
        ReleaseOutcome::Failed => ("failed", Some(Severity::Warning)),
        ReleaseOutcome::Unfinished => ("was not finished", None),
    };
    let number = release.number;
    let (kind, mut text) = match release.restores {
        Some(target) => (
            EntryKind::Rollback,
            format!("rollback to release {target} {outcome}, as release {number}"),
        ),
        None => (EntryKind::Deploy, format!("deploy of release {number} {outcome}")),
    };
    if !release.commit.is_empty() {
        text = format!("{text} (commit {})", release.commit);
    }

    let id = format!("release/{stack}/{}/{}", release.time, release.outcome.as_str());
    let subject = Subject {
        stack: Some(stack.to_owned()),
        ..Subject::new(SubjectKind::Stack, stack)
    };
    Some(Entry {
        severity,
        release: Some(number),
        details: Vec::from_iter((!release.who.is_empty()).then(|| format!("by {}", release.who))),
        ..new_entry(id, release.time / NANOS_PER_SECOND, kind, subject, text)
    })
}

/// What the service's current generation has come to.
pub(super) fn deploy_entries(state: &State, service: &Service) -> Vec<Entry> {
    let is_rollback = service.change == Change::Rollback;
    let entry = |outcome: &str, nanos: i64, text: &str| {
        let id = format!("service/{}/{}/{outcome}", service.id, service.generation);
        let kind = if is_rollback {
            EntryKind::Rollback
        } else {
            EntryKind::Deploy
        };
        new_entry(id, nanos / NANOS_PER_SECOND, kind, subject_of(service), text)
    };
    let failure = |outcome: &str, text: &str, cause: &str| Entry {
        severity: Some(Severity::Warning),
        details: vec![cause.to_owned()],
        ..entry(outcome, service.updated, text)
    };

    let settings = &service.current.settings;
    let action = match service.change {
        Change::Remove => return vec![entry("removed", service.updated, "removed")],
        Change::Unchanged => return Vec::new(),
        // Its deploy is its run.
        _ if settings.job.as_ref().is_some_and(|job| job.cron.is_none()) => return Vec::new(),
        Change::Create => "first deploy".to_owned(),
        Change::Update => "update".to_owned(),
        Change::Rollback => "rollback".to_owned(),
        Change::Scale => format!("scaling to {}", settings.replicas.unwrap_or(0)),
    };

    let mut entries = Vec::new();
    // The failed generation is replaced in the round in which it fails, so no host sees its status.
    if is_rollback && !service.rollback_cause.is_empty() {
        entries.push(failure(
            "begun",
            "update failed, and is rolled back",
            &service.rollback_cause,
        ));
    }
    match state.services.status(service) {
        Some(status) if !status.failure.is_empty() => {
            entries.push(failure("failed", &format!("{action} failed"), &status.failure));
        }
        Some(status) if status.phase == Phase::Completed => {
            entries.push(entry("succeeded", status.completed, &format!("{action} succeeded")));
        }
        Some(_) | None => {}
    }
    entries
}

/// A job's latest run, as its tasks have it in `iteration`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) iteration: u64,
    /// Whether the scheduler starts no further first attempt.
    pub(super) is_over: bool,
}

pub(super) fn latest_run(state: &State, service: &Service) -> Option<Run> {
    if service.current.settings.job.as_ref()?.cron.is_some() {
        // The next generation inherits the run.
        let status = state.services.statuses.get(&service.id)?;
        let (iteration, is_over) = (status.cron_run?, status.has_finished_tasks);
        return Some(Run { iteration, is_over });
    }

    let status = state.services.status(service);
    Some(Run {
        iteration: service.generation,
        is_over: status.is_some_and(|status| status.phase == Phase::Completed || !status.failure.is_empty()),
    })
}

/// The outcome of a run that is over; `None` if it has neither succeeded nor failed. A retry may still make a failed
/// run succeed, which is another entry.
pub(super) fn run_entry(state: &State, service: &Service, iteration: u64) -> Option<Entry> {
    let tasks = state.services.tasks_of(&service.id);
    let tasks = Vec::from_iter(tasks.filter(|task| task.task.iteration == Some(iteration)));
    let completed = || tasks.iter().filter(|task| task.state() == TaskState::Complete);
    let completed_slots = BTreeSet::from_iter(completed().map(|task| task.task.slot_name()));
    let unfinished = Vec::from_iter(
        tasks
            .iter()
            .filter(|task| !completed_slots.contains(&task.task.slot_name())),
    );

    let seconds_of =
        |task: &TaskRef<'_>| task.report.map_or(task.task.created, |report| report.time) / NANOS_PER_SECOND;
    let entry = |outcome: &str, time: i64, text: String| {
        let id = format!("job/{}/{iteration}/{outcome}", service.id);
        new_entry(id, time, EntryKind::JobRun, subject_of(service), text)
    };
    if unfinished.is_empty() {
        let ended = completed().map(seconds_of).max()?;
        let began = tasks.iter().map(|task| task.task.created).min()? / NANOS_PER_SECOND;
        let text = format!("run succeeded after {}", duration::rough(ended - began));
        return Some(entry("succeeded", ended, text));
    }

    let failed = unfinished.into_iter().filter(|task| task.state() >= TaskState::Failed);
    let first = failed.min_by_key(|task| seconds_of(task))?;
    let text = match first.report.map_or(0, |report| report.exit_code) {
        code @ 1.. => format!("run failed: exited with {code}"),
        _ => "run failed".to_owned(),
    };
    Some(Entry {
        severity: Some(Severity::Serious),
        details: Vec::from_iter((!first.error().is_empty()).then(|| first.error().to_owned())),
        ..entry("failed", seconds_of(first), text)
    })
}
