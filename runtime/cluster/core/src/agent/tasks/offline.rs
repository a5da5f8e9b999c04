//! Restarts tasks in place while this host has no quorum. With quorum, an exit is reported long before its restart is
//! due, which cancels the restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::services::agent::LocalTasks;
use berth_cluster_model::services::offline::tasks_to_restart;
use berth_cluster_model::services::{RestartPolicy, Task};
use berth_cluster_model::{State, Stored};
use berth_wire::ids::TaskId;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::agent::AgentState;
use crate::error::ClusterError;

/// How long an exit may stay unreported before the task restarts in place. An election takes far less.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The exited tasks that may have to restart in place.
#[derive(Debug, Default)]
pub(super) struct OfflineRestarts {
    /// Each returns its task's ID once the restart is due.
    timers: JoinSet<TaskId>,
    /// By task; `None` if it has no attempts left.
    waiting: BTreeMap<TaskId, Option<AbortHandle>>,
    attempts: BTreeMap<TaskId, Attempts>,
}

/// The restart attempts that a slot has used, including those in place.
#[derive(Debug)]
struct Attempts {
    used: u64,
    /// When the task was restarted in place, until its next exit.
    running_since: Option<Instant>,
}

impl Attempts {
    /// Records an exit, and returns whether the policy has another attempt.
    fn remain_after_exit(&mut self, policy: RestartPolicy, now: Instant) -> bool {
        let window = Duration::from_millis(policy.window_ms);
        if self
            .running_since
            .take()
            .is_some_and(|since| !window.is_zero() && now - since >= window)
        {
            self.used = 0;
        }
        policy.max_attempts == 0 || self.used < policy.max_attempts
    }
}

impl OfflineRestarts {
    /// Starts a timer for each new exit, and cancels those of tasks that must no longer restart.
    pub(super) fn track(&mut self, agent: &Arc<AgentState>, state: &State, local: &LocalTasks) {
        let saved = agent.tasks.services.snapshot();
        let mut earlier = std::mem::take(&mut self.waiting);
        self.attempts.retain(|id, _| local.contains_key(id));
        for id in tasks_to_restart(state, local, &saved) {
            let timer = earlier.remove(&id).unwrap_or_else(|| {
                let task = local.get(&id)?;
                let policy = saved.get(&task.record.service)?.service.current.settings.restart;
                let attempts = self.attempts.entry(id.clone()).or_insert(Attempts {
                    used: task.record.attempts,
                    running_since: None,
                });
                // A reboot or a client's stop is no failure of the task.
                let delay_ms = if task.was_interrupted || task.was_stopped {
                    0
                } else {
                    attempts
                        .remain_after_exit(policy, Instant::now())
                        .then_some(policy.delay_ms)?
                };
                let due = wait_until_due(Arc::clone(agent), task.record.clone(), Duration::from_millis(delay_ms));
                Some(self.timers.spawn(due))
            });
            self.waiting.insert(id, timer);
        }
        for timer in earlier.into_values().flatten() {
            timer.abort();
        }
    }

    /// Waits for a task whose restart is due; `None` if none waits. Cancel safe.
    pub(super) async fn next_due(&mut self) -> Option<TaskId> {
        loop {
            if let Ok(id) = self.timers.join_next().await? {
                return Some(id);
            }
        }
    }

    /// Starts a task, unless the view has caught up. After an error, [`Self::track`] schedules it again.
    pub(super) async fn restart(&mut self, agent: &AgentState, id: &TaskId) {
        self.waiting.remove(id);
        let (view, saved) = (agent.store.snapshot(), agent.tasks.services.snapshot());
        let wanted = tasks_to_restart(&view, &agent.tasks.records.lock(), &saved);
        if !wanted.contains(id) || agent.identity.is_cloned_host() {
            return;
        }
        if let Err(error) = agent.engines.local().start(id.container()).await {
            tracing::warn!(task = id.as_str(), reason = %error, "cannot restart a task without quorum");
            return;
        }
        tracing::info!(
            task = id.as_str(),
            "restarted a task in place, since this host has no quorum for writes"
        );
        agent.tasks.records.update(id, |local| {
            let was_interrupted = std::mem::take(&mut local.was_interrupted) | std::mem::take(&mut local.was_stopped);
            if let Some(attempts) = self.attempts.get_mut(id) {
                attempts.used += u64::from(!was_interrupted);
                attempts.running_since = Some(Instant::now());
            }
        });
    }
}

/// Returns the task's ID once its delay has passed, it is ready to start, and this host cannot write to the store.
async fn wait_until_due(agent: Arc<AgentState>, task: Task, delay: Duration) -> TaskId {
    sleep(delay.saturating_sub(REPORT_TIMEOUT)).await;
    loop {
        sleep(REPORT_TIMEOUT).await;
        agent.wait_for_aborted_moves().await;
        if let Err(error) = write_saved_files(&agent, &task).await {
            tracing::warn!(task = task.id.as_str(), reason = %error, "cannot restart a task without quorum");
        } else if !agent.store.is_writable_now().await {
            return task.id;
        }
    }
}

/// Writes the task's secrets and configs from the service's record, since the view is empty after a reboot.
async fn write_saved_files(agent: &AgentState, task: &Task) -> Result<(), ClusterError> {
    let all = agent.tasks.services.snapshot();
    let missing = || ClusterError::unavailable(format!("this host has no record of revision {}", task.revision));
    let saved = all.get(&task.service).ok_or_else(missing)?;
    let revision = saved.revisions.get(&task.revision).ok_or_else(missing)?;
    let mut state = State::default();
    for (version, value) in saved.data.clone() {
        state.services.secret_data.insert(version, Stored { index: 0, value });
    }
    agent.tasks.files.write(&state, &task.id, &revision.spec).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_run_out_unless_a_run_outlasts_the_window() {
        let start = Instant::now();
        for (max_attempts, window_ms, remain) in [
            (0, 0, true),
            (3, 0, true),
            (2, 0, false),
            (2, 1_001, false),
            (2, 1_000, true),
        ] {
            let policy = RestartPolicy {
                max_attempts,
                window_ms,
                ..RestartPolicy::default()
            };
            let mut attempts = Attempts {
                used: 2,
                running_since: Some(start),
            };
            assert_eq!(
                attempts.remain_after_exit(policy, start + Duration::from_secs(1)),
                remain,
                "{policy:?}"
            );
        }
    }
}
