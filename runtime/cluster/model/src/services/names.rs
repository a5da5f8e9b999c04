//! The names that outlast a task: `web.2`, `web.HOST` in global mode, and Compose's `shop-web-2`.

use berth_wire::ids::HostId;
use berth_wire::labels::COMPOSE_PROJECT_LABEL;

use crate::schema::State;
pub(crate) use crate::schema::services::task_names::{SLOT_PLACEHOLDER, alias_pattern, expand_alias, slot_name};
use crate::services::{Desired, Task, TaskState};

/// The name that reports and messages show for a task's host, which is empty while it has none.
pub(crate) fn host_name_or_empty<'a>(state: &'a State, host: Option<&'a HostId>) -> &'a str {
    host.map_or("", |host| state.host_name(host))
}

/// Whether `berth compose` runs this project as services.
#[must_use]
pub fn is_compose_stack(state: &State, project: &str) -> bool {
    let stacked = state.services.live().filter(|service| alias_pattern(service).is_some());
    let mut projects = stacked.filter_map(|service| service.container().labels.get(COMPOSE_PROJECT_LABEL));
    projects.any(|deployed| deployed == project)
}

/// The task that a slot's name or alias means now: the one that serves, or else the newest that has a container.
#[must_use]
pub fn find_slot_task<'a>(state: &'a State, name: &str) -> Option<&'a Task> {
    state.services.live().find_map(|service| {
        let pattern = alias_pattern(service);
        let alias_prefix = pattern.and_then(|pattern| pattern.split(SLOT_PLACEHOLDER).next());

        // This saves building the names of all tasks of the other services.
        let may_match = name.starts_with(&service.name) || alias_prefix.is_some_and(|prefix| name.starts_with(prefix));
        if !may_match {
            return None;
        }

        let has_name = |task: &Task| {
            slot_name(state, service, task) == name
                || pattern.is_some_and(|pattern| expand_alias(state, pattern, task) == name)
        };
        let mut tasks = state
            .services
            .tasks_where(|task| task.service == service.id && task.desired != Desired::Remove && has_name(task));
        tasks.retain(|task| task.report.is_some() && task.state() != TaskState::Rejected);

        let best = tasks.into_iter().max_by_key(|stored| {
            let serves = stored.is_serving() && !stored.is_on_lost_host(state);
            (serves, stored.task.sequence)
        })?;
        Some(&*best.task.value)
    })
}
