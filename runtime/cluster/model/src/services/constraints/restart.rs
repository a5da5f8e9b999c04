//! The restart policy: whether an ended task is replaced, and after which delay.

use berth_wire::message::Message;

use crate::causes::TaskCause;
use crate::causes::tasks::EXITED_WITH_ZERO;
use crate::schema::Stored;
use crate::services::jobs::time_limit::has_timed_out;
use crate::services::{RestartCondition, Service, Settings, TaskRef, TaskState, swarm_id};

/// A run of this many milliseconds ends a crash loop.
pub(crate) const STABLE_RUN_MS: u64 = 60_000;
/// The failures in a row that get the configured delay. Each further one doubles it.
const FAILURES_BEFORE_BACKOFF: u32 = 3;
/// The least delay to double, so that a crash loop without a configured delay slows down too.
const MIN_BACKOFF_MS: u64 = 100;
/// Where the doubling stops, so that a task recovers soon after its cause of failure is gone.
const MAX_BACKOFF_MS: u64 = 60_000;
/// How often in a row a slot tries again, on another host if one fits, before a host's failure fails the deploy.
const MAX_HOST_RETRIES: u32 = 2;
const NANOS_PER_MILLI: u64 = 1_000_000;

/// The counters of a replacement, as in [`crate::services::Task`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Restart {
    pub(crate) attempts: u64,
    pub(crate) failures: u32,
}

impl Restart {
    /// For a task that is replaced through no fault of its own, after `attempts`.
    pub(crate) fn blameless(attempts: u64) -> Self {
        Self { attempts, failures: 0 }
    }
}

/// The restart that an active task gets; `None` if it has not ended or has given up.
pub(crate) fn next_restart(service: &Stored<Service>, task: TaskRef<'_>) -> Option<Restart> {
    if let Some(restart) = restart_by_policy(service, task) {
        return Some(restart);
    }

    // A deploy gives a failed slot another chance. A job gets that with its next run.
    let is_redeployed = service.current.settings.job.is_none() && ended_before_deploy(service, task);
    (is_redeployed && !has_succeeded(service, task)).then(Restart::default)
}

/// The counters for the replacement of a task, if the service's restart policy asks for one. `None` if the task has not
/// ended, or gets no replacement. `attempts` counts towards the policy's limit, and `failures`, the short runs in a
/// row, sets the delay of the start.
pub(crate) fn restart_by_policy(service: &Service, task: TaskRef<'_>) -> Option<Restart> {
    // A retry would let the run outlast its time limit.
    if !task.has_ended() || has_timed_out(task) {
        return None;
    }
    let state = task.report?.state;
    if state == TaskState::Shutdown {
        return Some(Restart::blameless(task.task.attempts));
    }

    // If the host could not create or start the container, the retry uses up no attempt. A job gets only a few such
    // retries: once its client has seen it fail, it must not run at some later time.
    let settings = &service.current.settings;
    let is_job = settings.job.is_some();
    if has_host_failed(task) && (!is_job || is_excused(task)) {
        return Some(Restart {
            attempts: task.task.attempts,
            failures: task.task.failures.saturating_add(1),
        });
    }

    // A run that was long enough starts the counts again. A window or a limit of 0 means none.
    let policy = settings.restart;
    let run_ms = run_time_ms(task).unwrap_or(0);
    let outlasted_window = policy.window_ms > 0 && run_ms >= policy.window_ms;
    let attempts = if outlasted_window {
        1
    } else {
        task.task.attempts.saturating_add(1)
    };
    let failures = if run_ms >= STABLE_RUN_MS {
        1
    } else {
        task.task.failures.saturating_add(1)
    };

    let has_failed = state != TaskState::Complete;
    let has_attempts_left = policy.max_attempts == 0 || attempts <= policy.max_attempts;
    (covers_exit(settings, has_failed) && has_attempts_left).then_some(Restart { attempts, failures })
}

/// Whether the task's host could not create or start it, so that the application never ran.
pub(crate) fn has_host_failed(task: TaskRef<'_>) -> bool {
    task.report
        .is_some_and(|report| report.state == TaskState::Rejected || report.is_host_failure)
}

/// Whether a task's failure says nothing about its deploy yet.
pub(crate) fn is_excused(task: TaskRef<'_>) -> bool {
    has_host_failed(task) && task.task.failures < MAX_HOST_RETRIES
}

/// Whether the restart condition applies to an exit. A job that has succeeded is done under any condition.
pub(crate) fn covers_exit(settings: &Settings, has_failed: bool) -> bool {
    match settings.restart.condition {
        RestartCondition::Any => has_failed || settings.job.is_none(),
        RestartCondition::OnFailure => has_failed,
        RestartCondition::Never => false,
    }
}

/// Whether a task has exited with 0, and is not a server that exited right after an update.
pub(crate) fn has_succeeded(service: &Service, task: TaskRef<'_>) -> bool {
    let is_early = run_time_ms(task).is_none_or(|run_ms| run_ms < service.current.settings.update.monitor_ms);
    task.state() == TaskState::Complete && !(task.task.must_keep_running && is_early)
}

/// Whether a task had already ended when the service's current generation was written, stopped or started.
pub(crate) fn ended_before_deploy(service: &Stored<Service>, task: TaskRef<'_>) -> bool {
    let may_predate_change = task.task.generation < service.generation || service.switched.is_some();
    task.has_ended() && may_predate_change && task.report.is_some_and(|report| report.index < service.index)
}

/// Whether an active task has ended and gets no restart.
pub(crate) fn has_given_up(service: &Stored<Service>, task: TaskRef<'_>) -> bool {
    task.has_ended() && next_restart(service, task).is_none()
}

/// How long a task had served at its last report; `None` if it never did.
pub(crate) fn run_time_ms(task: TaskRef<'_>) -> Option<u64> {
    let report = task.report.filter(|report| report.running_since != 0)?;
    let nanos = report.time.saturating_sub(report.running_since);
    Some(u64::try_from(nanos).unwrap_or(0) / NANOS_PER_MILLI)
}

/// Why a task stops or has stopped by itself.
pub(crate) fn exit_reason(task: TaskRef<'_>) -> Option<&str> {
    if task.error().is_empty() {
        (task.state() == TaskState::Complete).then_some(EXITED_WITH_ZERO)
    } else {
        Some(task.error())
    }
}

/// The [`exit_reason`], with the remedies that it advises.
pub(crate) fn exit_message(task: TaskRef<'_>) -> Option<Message> {
    Some(Message::received(exit_reason(task)?, &task.report?.remedies))
}

/// The [`exit_message`] with the task's ID.
pub(crate) fn describe_failure(task: TaskRef<'_>) -> Option<Message> {
    let error = exit_message(task)?;
    let short_task_id = swarm_id(&task.task.id).to_owned();
    Some(TaskCause::TaskFailed { short_task_id, error }.into())
}

/// The crashes of a slot's current loop, given its tasks; both are oldest first. A long or successful run ends a loop,
/// and the crash of another revision begins a new one.
fn crash_loop<'a>(slot: &[TaskRef<'a>]) -> Vec<TaskRef<'a>> {
    let mut crashes: Vec<TaskRef<'a>> = Vec::new();
    for &ended in slot.iter().filter(|task| task.has_ended()) {
        let was_stable = run_time_ms(ended).is_some_and(|run_ms| run_ms >= STABLE_RUN_MS);
        if ended.state() == TaskState::Complete || was_stable {
            crashes.clear();
        }
        if ended.state() == TaskState::Failed && !has_host_failed(ended) {
            crashes.retain(|earlier| earlier.task.revision == ended.task.revision);
            crashes.push(ended);
        }
    }
    crashes
}

/// The first crash of such a loop, once others have followed that may only be its effects.
pub(crate) fn first_crash<'a>(slot: &[TaskRef<'a>]) -> Option<TaskRef<'a>> {
    match crash_loop(slot)[..] {
        [first, _, ..] => Some(first),
        [] | [_] => None,
    }
}

/// How long a slot waits for its next start after `failures` short runs in a row.
pub(crate) fn restart_delay_ms(service: &Service, failures: u32) -> u64 {
    let delay = service.current.settings.restart.delay_ms;
    match failures {
        0 => 0,
        1..=FAILURES_BEFORE_BACKOFF => delay,
        _ => {
            let factor = 2_u64.saturating_pow(failures - FAILURES_BEFORE_BACKOFF);
            let backoff = delay.max(MIN_BACKOFF_MS).saturating_mul(factor);
            backoff.min(delay.max(MAX_BACKOFF_MS))
        }
    }
}
