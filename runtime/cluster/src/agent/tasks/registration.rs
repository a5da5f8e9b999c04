//! Keeps the replacement of a registered task in the state `starting` until it is registered too. An app that registers
//! itself takes a while to do so, and an update would meanwhile stop all the instances that clients can find.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_scheduler::services::agent::LocalTasks;
use berth_scheduler::services::{Task, TaskState};
use berth_scheduler::{RunState, State, StoredStatus};
use tokio::time::{Instant, sleep};

use crate::agent::AgentState;

/// After this long a healthy task counts as running anyway, since its new version may not register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The tasks of this host that are expected to register, by ID.
#[derive(Debug, Default)]
pub(super) struct AwaitedRegistrations(BTreeMap<String, Awaited>);

#[derive(Debug)]
struct Awaited {
    /// The predecessor's exposed ports. A task with fewer may have nothing to register.
    ports: usize,
    healthy_since: Option<Instant>,
    is_held: bool,
}

impl AwaitedRegistrations {
    /// Marks the containers whose registration is missing as starting.
    pub(super) fn hold_back(&mut self, agent: &AgentState, state: &State, local: &mut LocalTasks) {
        let mut known = std::mem::take(&mut self.0);
        for (id, task) in local {
            let is_new = state
                .services
                .task(id)
                .is_some_and(|stored| stored.state() < TaskState::Running);
            if !is_new || !task.record.is_planned {
                continue;
            }
            let Some(mut awaited) = known.remove(id).or_else(|| expect_registration(state, &task.record)) else {
                continue;
            };
            awaited.is_held = false;
            if let Some(container) = &mut task.container
                && container.run_state == RunState::Running
                && !container.is_starting
            {
                let registered = agent.registered.borrow();
                let names = registered.as_ref().and_then(|all| all.get(StoredStatus::short_id(id)));
                awaited.is_held = names.is_none_or(BTreeSet::is_empty)
                    && exposed_ports(state, &task.record).is_none_or(|ports| ports >= awaited.ports)
                    && awaited.healthy_since.get_or_insert_with(Instant::now).elapsed() < REGISTRATION_TIMEOUT;
                container.is_starting = awaited.is_held;
            }
            self.0.insert(id.clone(), awaited);
        }
    }

    /// Waits until the tasks that are held back should be checked again; `None` if there are none.
    pub(super) async fn next_check(&self) -> Option<()> {
        self.0.values().find(|awaited| awaited.is_held)?;
        sleep(POLL_INTERVAL).await;
        Some(())
    }
}

/// In either order of an update, a task is created while its predecessor still runs.
fn expect_registration(state: &State, task: &Task) -> Option<Awaited> {
    let is_predecessor = |old: &Task| {
        old.service == task.service
            && old.slot == task.slot
            && (task.slot != 0 || old.home == task.home)
            && old.sequence < task.sequence
    };
    state.services.tasks_where(is_predecessor).into_iter().find_map(|old| {
        let registered = &state.status.get(&old.task.host)?.monitoring.services;
        registered.get(StoredStatus::short_id(&old.task.id))?;
        Some(Awaited {
            ports: exposed_ports(state, old.task)?,
            healthy_since: None,
            is_held: false,
        })
    })
}

/// `None` until the task's host has reported that its container runs.
fn exposed_ports(state: &State, task: &Task) -> Option<usize> {
    let mut containers = state.status.get(&task.host)?.containers.iter();
    let container = containers.find(|one| one.id == task.id && one.state == "running")?;
    Some(container.ports.len())
}
