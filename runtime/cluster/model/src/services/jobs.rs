//! The progress of a job. A slot is remembered by its ended task, which stays active until the next run.

pub mod runs;
pub mod time_limit;

use std::collections::BTreeSet;

use berth_wire::message::Message;

use super::constraints::restart::{describe_failure, restart_by_policy};
use super::constraints::{SlotId, wanted_slots};
use super::{Service, ServiceStatus, Task, TaskRef, TaskState};
use crate::schema::State;

/// The retries of a slot that a schedule lets finish. The next run replaces a later one.
pub(crate) const MAX_AWAITED_RETRIES: u64 = 3;

/// How far a job's current run is.
#[derive(Debug, Clone, Default)]
pub struct JobProgress {
    /// Identifies the run; `None` before a schedule's first.
    pub iteration: Option<u64>,
    /// The slots of the run.
    pub total: usize,
    /// Those whose task runs.
    pub running: usize,
    /// Those whose task has succeeded.
    pub completed: usize,
    /// `task ID failed: ERR` if a slot has given up; otherwise empty.
    pub failure: Message,
}

/// The schedule of a job that has one.
pub(crate) fn cron_of(service: &Service) -> Option<&str> {
    service.current.settings.job.as_ref()?.cron.as_deref()
}

/// Identifies a job's current run. `status` may be that of an earlier generation.
pub(crate) fn current_iteration(service: &Service, status: Option<&ServiceStatus>) -> Option<u64> {
    match service.current.settings.job.as_ref()?.cron {
        Some(_) => status?.cron_run,
        None => Some(service.generation),
    }
}

/// Whether a schedule's last run is over, so that further hosts and slots wait for the next one.
pub(crate) fn is_run_over(service: &Service, status: &ServiceStatus) -> bool {
    cron_of(service).is_some() && status.cron_run.is_some() && status.has_finished_tasks
}

/// Counts the slots of a job's current run, given all its tasks. A slot counts if the run wants it or has had a task in
/// it, unless that task is unfinished on a lost host.
#[must_use]
pub fn job_progress(state: &State, service: &Service, tasks: &[TaskRef<'_>]) -> JobProgress {
    let status = state.services.statuses.get(&service.id).map(|status| &*status.value);
    let iteration = current_iteration(service, status);
    let is_of_run = |task: &Task| !task.is_retired() && iteration.is_some() && task.iteration == iteration;

    // Hosts and slots that were added after the end of a run belong to the next one.
    let mut slots = if status.is_some_and(|status| is_run_over(service, status)) {
        BTreeSet::new()
    } else {
        wanted_slots(state, service, tasks)
    };

    let mut running = BTreeSet::new();
    let mut completed = BTreeSet::new();
    let mut first_failure = None;
    for &stored in tasks.iter().filter(|stored| is_of_run(stored.task)) {
        let slot = SlotId::of(stored.task);
        if stored.state() == TaskState::Complete {
            completed.insert(slot);
        } else if stored.has_ended() && restart_by_policy(service, stored).is_none() {
            // The task gets no further attempt, so its slot has failed.
            first_failure = first_failure.or_else(|| describe_failure(stored));
        } else if stored.is_on_lost_host(state) {
            continue;
        } else if matches!(stored.state(), TaskState::Starting | TaskState::Running) {
            running.insert(slot);
        }
        slots.insert(slot);
    }

    JobProgress {
        iteration,
        total: slots.len(),
        running: running.len(),
        completed: completed.len(),
        failure: first_failure.unwrap_or_default(),
    }
}
