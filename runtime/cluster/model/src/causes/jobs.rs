//! Words how the runs of a job stand, and why one cannot begin.

use std::time::Duration;

use berth_wire::duration;
use berth_wire::jobs::{JobRun, RunState};

causes! {
    /// What is wrong with a run of a job.
    JobCause {
        NoSchedule { name: String } => ("service {name} has no schedule: an update runs such a job again"),
        Stopped { name: String } => ("job {name} is stopped: start it first"),
        Restored { name: String } => ("job {name} may still run from before the store was restored: try again shortly"),
        UnderWay { name: String } => ("job {name} has a run under way: wait for its end, or stop the job first"),
        TimedOut => ("the job has failed: it ran longer than its berth.timeout"),
    }
}

/// A run that `began` at this local time, with its result. Its error is left out, since not everybody may see that.
pub(crate) fn describe_run(run: &JobRun, began: &str) -> String {
    let seconds = run.ended.and_then(|ended| u64::try_from(ended - run.began).ok());
    let after = seconds.map_or_else(String::new, |seconds| {
        format!(" after {}", duration::exact(Duration::from_secs(seconds)))
    });
    match run.state {
        RunState::Pending => format!("the run of {began} is pending"),
        RunState::Running => format!("running since {began}"),
        RunState::Retrying => format!("the run of {began} is retrying"),
        RunState::Succeeded => format!("last run {began} succeeded{after}"),
        RunState::Failed => format!("last run {began} failed{after}"),
        RunState::Interrupted => format!("last run {began} was interrupted"),
    }
}
