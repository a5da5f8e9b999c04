//! Keeps a replacement in the state `starting` until it has registered itself, if its service's other tasks have.
//! An app takes a while to do so, and an update would meanwhile stop all the instances that clients can find.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_scheduler::services::agent::LocalTasks;
use berth_scheduler::services::{Task, TaskState};
use berth_scheduler::{RunState, State, StoredStatus};
use tokio::time::{Instant, sleep};

/// After this long a healthy task counts as running anyway, since its new version may not register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A registration alone does not change the version of the view.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Since when each of this host's tasks has been held back, by ID; `None` after the timeout.
#[derive(Debug, Default)]
pub(super) struct AwaitedRegistrations(BTreeMap<String, Option<Instant>>);

impl AwaitedRegistrations {
    /// Marks the healthy containers whose registration is missing as starting.
    pub(super) fn hold_back(&mut self, state: &State, local: &mut LocalTasks) {
        let mut known = std::mem::take(&mut self.0);
        for (id, task) in local {
            if let Some(container) = &mut task.container
                && container.run_state == RunState::Running
                && !container.is_starting
                && should_register(state, &task.record)
            {
                let mut since = known.remove(id).unwrap_or_else(|| Some(Instant::now()));
                if since.take_if(|since| since.elapsed() >= REGISTRATION_TIMEOUT).is_some() {
                    tracing::warn!(
                        task = StoredStatus::short_id(id),
                        "a new task has not registered itself as the others did; the update continues"
                    );
                }
                container.is_starting = since.is_some();
                self.0.insert(id.clone(), since);
            }
        }
    }

    /// Waits until the tasks that are held back should be checked again; `None` if there are none.
    pub(super) async fn next_check(&self) -> Option<()> {
        self.0.values().flatten().next()?;
        sleep(POLL_INTERVAL).await;
        Some(())
    }
}

/// A task that is held back gets no requests, so it waits only while another one serves them.
fn should_register(state: &State, task: &Task) -> bool {
    let services = &state.services;
    task.is_planned
        && services
            .task(&task.id)
            .is_some_and(|own| own.state() < TaskState::Running)
        && !has_registered(state, task)
        && services
            .tasks_where(|other| other.service == task.service && has_registered(state, other))
            .iter()
            .any(|other| other.is_serving() && !other.is_on_lost_host(state))
}

fn has_registered(state: &State, task: &Task) -> bool {
    let (status, id) = (state.status.get(&task.host), StoredStatus::short_id(&task.id));
    status.is_some_and(|status| status.monitoring.self_registered.contains(id))
}
