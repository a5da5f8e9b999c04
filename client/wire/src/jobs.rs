//! The runs of scheduled jobs, as `/berth/stacks` reports them. Times are Unix seconds.

use serde::{Deserialize, Serialize};

/// The service label with the time for which a task of a job may run.
pub const TIMEOUT_LABEL: &str = "berth.timeout";

/// What a schedule has done, and does next.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleStatus {
    /// The latest run and, while its tasks are kept, the one before it. Newest first.
    pub last_runs: Vec<JobRun>,
    /// When the next run is due; `None` while the job is stopped.
    pub next_run: Option<i64>,
    /// The last result and the next run in words, with the times of `zone`.
    pub summary: String,
    /// The time zone of the schedule, such as `Europe/Berlin`.
    pub zone: String,
}

/// One run of a scheduled job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobRun {
    /// When it began.
    pub began: i64,
    /// When its last task ended; `None` while it lasts, or if none has reported its end.
    pub ended: Option<i64>,
    /// The last error of a slot that has not succeeded; otherwise empty.
    pub error: String,
    /// Docker's `JobIteration`. A later run has a higher one.
    pub iteration: u64,
    /// How it stands.
    pub state: RunState,
}

/// How a run stands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// None of its tasks runs, but one is about to.
    #[default]
    Pending,
    /// A task runs, and no slot is failing.
    Running,
    /// A task has failed, and the run goes on.
    Retrying,
    /// Each slot has exited with 0.
    Succeeded,
    /// It is over, and a slot has failed.
    Failed,
    /// It is over without a result, as after a stop.
    Interrupted,
}

/// The response of `/berth/services/ID/run`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BegunRun {
    /// The [`JobRun::iteration`] of the new run.
    pub iteration: u64,
}
