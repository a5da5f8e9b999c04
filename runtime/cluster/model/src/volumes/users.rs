//! The tasks that use a volume, or will once their service runs.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::ids::{HostId, TaskId};
use serde_json::Value;

use super::VolumeMove;
use crate::schema::State;
use crate::services::constraints::{meets_constraints, task_volumes};
use crate::services::render::create_body;
use crate::services::{Revision, Service, Task};

/// A task that a move's target will have to create.
#[derive(Debug)]
pub struct FutureTask<'a> {
    /// The name of its service.
    pub service: &'a str,
    /// What it runs.
    pub revision: &'a Revision,
    /// Its create request, without the files of secrets and configs, which the agent supplies.
    pub body: Value,
    /// The same on the move's source, where a template may name other paths.
    pub body_on_source: Value,
}

/// The tasks that the move's target will create for the slots that use the moved volumes. During an update, a slot may
/// continue with its old or the current revision, so it appears with both.
#[must_use]
pub fn future_tasks<'a>(state: &'a State, moving: &VolumeMove) -> Vec<FutureTask<'a>> {
    let mut tasks = BTreeMap::new();
    for (service, task) in users_of(state, &moving.volumes, Some(&moving.source)) {
        // A service without tasks can have used the source's volumes only if it may run there.
        let is_stand_in = state.services.task(&task.id).is_none();
        let is_excluded = is_stand_in && !meets_constraints(state, service, &moving.source);
        if task.data_host() != Some(&moving.source) || is_excluded {
            continue;
        }

        let on_host = |host: &HostId| Task {
            host: Some(host.clone()),
            ..task.clone()
        };
        for id in [&task.revision, &service.current.revision] {
            let Some(revision) = state.services.revision(id) else {
                continue;
            };
            tasks.entry((id.clone(), task.slot)).or_insert_with(|| {
                let mut without_files = revision.clone();
                without_files.spec.files.clear();
                FutureTask {
                    service: &service.name,
                    revision,
                    body: create_body(state, service, &without_files, &on_host(&moving.target), ""),
                    body_on_source: create_body(state, service, &without_files, &on_host(&moving.source), ""),
                }
            });
        }
    }
    tasks.into_values().collect()
}

/// Stands for a task that the service has yet to get. It is never stored, and `{{.Task.ID}}` expands to nothing for it.
pub(crate) fn stand_in_task(service: &Service) -> Task {
    Task::new(TaskId::new(""), service.id.clone())
}

/// The tasks of replicated, stateful services that mount one of `volumes` and are not retired. A service that has no
/// such task for any volume is represented by a [`stand_in_task`] for its first slot, on `host`.
pub(super) fn users_of<'a>(
    state: &'a State,
    volumes: &BTreeSet<String>,
    host: Option<&HostId>,
) -> Vec<(&'a Service, Task)> {
    let by_service = state.services.tasks_by_service();
    let mut users = Vec::new();
    for stored in state.services.live() {
        let service: &Service = stored;
        let settings = &service.current.settings;
        if settings.is_stateless || settings.replicas.is_none() {
            continue;
        }

        let stand_in = Task {
            slot: 1,
            revision: service.current.revision.clone(),
            home: host.cloned(),
            iteration: settings.job.as_ref().map(|_| 0),
            ..stand_in_task(service)
        };
        let stored_tasks = by_service.get(&service.id).into_iter().flatten();
        let mut tasks: Vec<&Task> = stored_tasks
            .map(|task| &*task.task.value)
            .filter(|task| !task.is_retired())
            .collect();
        if tasks.is_empty() {
            tasks.push(&stand_in);
        }

        tasks.retain(|task| !task_volumes(state, task).is_disjoint(volumes));
        users.extend(tasks.into_iter().map(|task| (service, task.clone())));
    }
    users
}
