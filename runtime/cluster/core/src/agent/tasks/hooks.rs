//! Runs the `post_start` and `pre_stop` of tasks, which needs no quorum. They are read from the spec and never from the
//! container, which also has the labels of its image.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::services::agent::LocalTasks;
use berth_cluster_model::services::restore::SavedServices;
use berth_cluster_model::services::{Revision, Task};
use berth_futures::boxed;
use berth_wire::docker::ContainerInspect;
use berth_wire::hooks::{EXIT_DELAY, Hook, Hooks, Stage};
use berth_wire::ids::TaskId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::publish_fences;
use super::records::{read_documents, write_document};
use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::identity::local_host::ClusterDir;

const HOOKS_DIR: &str = "hooks";

/// A task's `pre_stop` has its `stop_grace_period`, but at least this long. Then it gets its stop signal regardless.
const MIN_PRE_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a host that shuts down waits for all `pre_stop`. The init system's limit must also cover the stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Which hooks need not run again.
#[derive(Debug)]
pub(super) struct HookRecords {
    dir: ClusterDir,
    contents: Mutex<HookContents>,
}

#[derive(Debug)]
struct HookContents {
    /// By task, the `StartedAt` of the start whose `post_start` has succeeded. Containers outlive the daemon, so this
    /// is on disk too.
    started: BTreeMap<TaskId, String>,
    /// The tasks whose `pre_stop` has begun since their last start.
    stopping: BTreeSet<TaskId>,
}

impl HookRecords {
    pub(super) fn open(cluster: &ClusterDir) -> Result<Self, ClusterError> {
        let dir = cluster.subdir(HOOKS_DIR);
        let contents = Mutex::new(HookContents {
            started: read_documents(&dir, TaskId::new)?,
            stopping: BTreeSet::new(),
        });
        Ok(Self { dir, contents })
    }

    fn lock(&self) -> MutexGuard<'_, HookContents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the task must not be found yet.
    pub(super) fn awaits_post_start(&self, saved: &SavedServices, state: &State, task: &Task) -> bool {
        !hooks_of(saved, state, task).post_start.is_empty() && !self.lock().started.contains_key(&task.id)
    }

    async fn set_started(&self, id: &TaskId, started_at: Option<String>) {
        let old = match started_at.clone() {
            Some(time) => self.lock().started.insert(id.clone(), time),
            None => self.lock().started.remove(id),
        };
        if old != started_at
            && let Err(error) = write_document(&self.dir, id.as_str(), started_at).await
        {
            tracing::warn!(task = id.as_str(), reason = %error, "cannot update the record of a post_start");
        }
    }

    pub(super) async fn remove(&self, id: &TaskId) {
        self.lock().stopping.remove(id);
        self.set_started(id, None).await;
    }
}

fn revision_of<'a>(saved: &'a SavedServices, state: &'a State, task: &Task) -> Option<&'a Revision> {
    let kept = saved
        .get(&task.service)
        .and_then(|one| one.revisions.get(&task.revision));
    state.services.revision(&task.revision).or(kept.map(|kept| &**kept))
}

/// The deploy has already refused an invalid label.
fn hooks_of(saved: &SavedServices, state: &State, task: &Task) -> Hooks {
    let labels = revision_of(saved, state, task).map(|revision| &revision.spec.template.container_spec.labels);
    labels
        .and_then(|labels| Hooks::from_labels(labels).ok())
        .unwrap_or_default()
}

/// One start of a task's container.
#[derive(Debug)]
struct Run {
    started_at: String,
    has_begun: bool,
    /// Why its `post_start` has failed.
    failure: Option<String>,
}

/// The `post_start` of the tasks that run.
#[derive(Debug, Default)]
pub(super) struct PostStarts {
    runs: BTreeMap<TaskId, Run>,
    running: JoinSet<EndedPostStart>,
}

#[derive(Debug)]
struct EndedPostStart {
    task: TaskId,
    /// That of the [`Run`].
    started_at: String,
    failure: Option<String>,
}

impl PostStarts {
    /// Takes in the new state of a task's container.
    pub(super) fn note(&mut self, agent: &AgentState, id: &TaskId, inspected: Option<&ContainerInspect>) {
        let Some(inspected) = inspected.filter(|one| one.state.running) else {
            self.runs.remove(id);
            return;
        };
        let started_at = &inspected.state.started_at;
        if self.runs.get(id).is_none_or(|run| run.started_at != *started_at) {
            agent.tasks.hooks.lock().stopping.remove(id);
            let run = Run {
                started_at: started_at.clone(),
                has_begun: false,
                failure: None,
            };
            self.runs.insert(id.clone(), run);
        }
    }

    /// Begins the `post_start` hooks that are due. In `local`, marks their tasks as starting until the hooks have
    /// succeeded, and as failed if they have not. A run is one start of a task's container, identified by its
    /// `StartedAt`.
    pub(super) async fn hold_back(&mut self, agent: &Arc<AgentState>, state: &State, local: &mut LocalTasks) {
        let saved = agent.tasks.services.snapshot();
        let records = &agent.tasks.hooks;
        self.runs.retain(|id, _| local.contains_key(id));

        for (id, task) in local {
            let succeeded_for = records.lock().started.get(id).cloned();
            if let Some(started_at) = succeeded_for {
                let is_same_run = self.runs.get(id).is_some_and(|run| run.started_at == started_at);
                if is_same_run {
                    continue;
                }

                // The container has stopped or restarted since. Forget the success, which withdraws the task from
                // service discovery until the hooks succeed again.
                records.set_started(id, None).await;
                publish_fences(agent);
            }

            let hooks = hooks_of(&saved, state, &task.record).post_start;
            if hooks.is_empty() {
                continue;
            }
            let (Some(run), Some(container)) = (self.runs.get_mut(id), &mut task.container) else {
                continue;
            };

            container.is_starting = true;
            if let Some(failure) = &run.failure {
                container.problem.clone_from(failure);
            }

            // Until the cluster state is loaded, the service is known only from this host's disk.
            let stored = state.services.all.get(&task.record.service).map(|stored| &stored.value);
            if !run.has_begun
                && let Some(service) = stored.or(saved.get(&task.record.service).map(|saved| &saved.service))
            {
                run.has_begun = true;
                let limit = Duration::from_millis(service.current.settings.deadline_ms);
                let running = post_start(Arc::clone(agent), id.clone(), run.started_at.clone(), hooks, limit);
                self.running.spawn(boxed(running));
            }
        }
    }

    /// Waits for a task whose hooks have ended; `None` if none run. Cancel safe.
    pub(super) async fn next_ended(&mut self) -> Option<TaskId> {
        loop {
            if let Ok(ended) = self.running.join_next().await? {
                if let Some(run) = self.runs.get_mut(&ended.task)
                    && run.started_at == ended.started_at
                {
                    run.failure = ended.failure;
                }
                return Some(ended.task);
            }
        }
    }
}

/// Runs the `post_start` of one start of a task, and records a success.
async fn post_start(
    agent: Arc<AgentState>,
    task: TaskId,
    started_at: String,
    hooks: Vec<Hook>,
    limit: Duration,
) -> EndedPostStart {
    let failure = run_hooks(&agent, &task, Stage::PostStart, &hooks, limit).await;
    if failure.is_some() {
        // The container's exit may have killed the hook, and is then the failure to report.
        sleep(EXIT_DELAY).await;
    } else {
        agent.tasks.hooks.set_started(&task, Some(started_at.clone())).await;
    }
    EndedPostStart {
        task,
        started_at,
        failure,
    }
}

/// Runs hooks one after another, and returns the first failure. `limit` applies to all of them together.
async fn run_hooks(agent: &AgentState, id: &TaskId, stage: Stage, hooks: &[Hook], limit: Duration) -> Option<String> {
    let deadline = Instant::now() + limit;
    for hook in hooks {
        let config = hook.exec_config();
        let failure = match timeout_at(deadline, agent.engines.local().exec(id.container(), &config)).await {
            Ok(Ok((exit_code, output))) => hook.failure(stage, exit_code, &output),
            Ok(Err(error)) => Some(format!("{} cannot run: {error}", hook.name(stage))),
            Err(_) => Some(format!(
                "{} has not ended after {} s",
                hook.name(stage),
                limit.as_secs()
            )),
        };
        if failure.is_some() {
            return failure;
        }
    }
    None
}

/// Runs the `pre_stop` of a task that runs, once for each start. Whatever happens, the task may then be stopped.
pub(super) async fn pre_stop(agent: &AgentState, id: &TaskId) {
    let (saved, view) = (agent.tasks.services.snapshot(), agent.store.snapshot());
    let Some(task) = agent.tasks.records.lock().get(id).map(|local| local.record.clone()) else {
        return;
    };
    let hooks = hooks_of(&saved, &view, &task).pre_stop;
    if hooks.is_empty() {
        return;
    }

    let inspected = agent.engines.local().container(id.as_str()).await.ok().flatten();
    if !inspected.is_some_and(|one| one.state.running) || !agent.tasks.hooks.lock().stopping.insert(id.clone()) {
        return;
    }

    let grace = revision_of(&saved, &view, &task).and_then(|one| one.spec.template.container_spec.stop_grace_period);
    let limit = Duration::from_nanos(grace.map_or(0, i64::unsigned_abs)).max(MIN_PRE_STOP_TIMEOUT);
    if let Some(reason) = run_hooks(agent, id, Stage::PreStop, &hooks, limit).await {
        tracing::warn!(task = id.as_str(), reason, "stopping a task whose pre_stop has failed");
    }
}

/// Runs the `pre_stop` of all tasks of a host that shuts down.
pub(crate) async fn pre_stop_all(agent: &Arc<AgentState>) {
    let ids: Vec<TaskId> = agent.tasks.records.lock().keys().cloned().collect();
    let mut all = JoinSet::new();
    for id in ids {
        let agent = Arc::clone(agent);
        all.spawn(boxed(async move { pre_stop(&agent, &id).await }));
    }
    drop(timeout(SHUTDOWN_TIMEOUT, all.join_all()).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_successful_post_start_outlives_the_daemon_but_not_its_task() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = ClusterDir::in_data_dir(scratch.path());
        let records = HookRecords::open(&dir).unwrap();
        for id in ["kept", "removed"] {
            records.set_started(&TaskId::new(id), Some("noon".to_owned())).await;
        }
        records.remove(&TaskId::new("removed")).await;
        let started = HookRecords::open(&dir).unwrap().lock().started.clone();
        assert_eq!(started, BTreeMap::from([(TaskId::new("kept"), "noon".to_owned())]));
    }
}
