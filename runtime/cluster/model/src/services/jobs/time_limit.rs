//! `berth.timeout`. A task's own host ends it, by the clock that has dated its start, so a new scheduler changes
//! nothing.

use std::time::Duration;

use berth_wire::duration;
use berth_wire::ids::HostId;
use berth_wire::message::Message;
use berth_wire::reasons::Reason;

use crate::causes::TaskCause;
use crate::schema::State;
use crate::services::{TaskRef, TaskState};

const NANOS_PER_MILLI: i64 = 1_000_000;

/// When the first task on `host` exceeds its limit, in Unix nanoseconds. The agent must plan its steps then.
#[must_use]
pub fn next_expiry(state: &State, host: &HostId) -> Option<i64> {
    let tasks = state.services.tasks_on(host);
    tasks.filter_map(|task| expiry(state, task)).min()
}

/// The error of a running task that has exceeded its limit by `now`.
pub(crate) fn timeout_error(state: &State, task: TaskRef<'_>, now: i64) -> Option<Message> {
    let seconds = limit_ms(state, task)?.div_ceil(1_000);
    (expiry(state, task)? <= now).then(|| {
        TaskCause::TimedOut {
            limit: duration::exact(Duration::from_secs(seconds)),
        }
        .into()
    })
}

/// Whether its limit has ended a task, or is ending it.
pub(crate) fn has_timed_out(task: TaskRef<'_>) -> bool {
    task.report
        .is_some_and(|report| report.error.reason == Some(Reason::TimedOut))
}

fn limit_ms(state: &State, task: TaskRef<'_>) -> Option<u64> {
    let service = state.services.all.get(&task.task.service)?;
    service.current.settings.job.as_ref()?.timeout_ms
}

/// `None` unless the task has a limit, runs, and is not being stopped.
fn expiry(state: &State, task: TaskRef<'_>) -> Option<i64> {
    if task.task.is_retired() || !task.error().is_empty() {
        return None;
    }

    let report = task.report?;
    let started = if report.state == TaskState::Running {
        report.running_since
    } else if report.state == TaskState::Starting {
        // A health check that never passes must not lift the limit.
        report.time
    } else {
        return None;
    };
    let limit = i64::try_from(limit_ms(state, task)?).ok()?;
    started.checked_add(limit.checked_mul(NANOS_PER_MILLI)?)
}
