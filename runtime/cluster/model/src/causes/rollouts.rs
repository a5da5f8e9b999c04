//! Words why the scheduler gives up on a deploy.

use super::Cause;
use berth_wire::message;

causes! {
    /// Why a deploy has failed, apart from a failed task.
    RolloutCause {
        /// `holdup` is what a slot waits for, or how its task has failed.
        NoProgress { seconds: u64, holdup: Option<Cause> } => (
            "no progress for {seconds}s{}", holdup.as_ref().map(|holdup| message!(": {}", holdup))
        ),
        RollbackRefused { failure: Cause, error: Cause } => ("{}; cannot roll back: {}", failure, error),
        InvalidSchedule { error: String } => ("invalid berth.cron: {error}"),
    }
}
