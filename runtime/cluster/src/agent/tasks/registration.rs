//! Keeps a replacement in the state `starting` until it has registered itself, if its service's other tasks have.
//! An app takes a while to do so, and an update would meanwhile stop all the instances that clients can find.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_scheduler::services::agent::LocalTasks;
use berth_scheduler::services::{Change, Phase, Service, Switch, Task, TaskState};
use berth_scheduler::{RunState, State, StoredStatus};
use tokio::time::{Instant, sleep};

/// After this long a healthy task fails if it [`must_register`], and otherwise counts as running.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A registration alone does not wake the task agent.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Since when each of this host's tasks has been held back, by ID; `None` after the timeout.
#[derive(Debug, Default)]
pub(super) struct AwaitedRegistrations(BTreeMap<String, Option<Instant>>);

impl AwaitedRegistrations {
    /// Marks the healthy containers whose registration is missing as starting. `registered` has the short IDs of
    /// this host's containers that have one, which a view that is behind may not show.
    pub(super) fn hold_back(&mut self, state: &State, registered: &BTreeSet<String>, local: &mut LocalTasks) {
        let mut known = std::mem::take(&mut self.0);
        for (id, task) in local {
            if let Some(container) = &mut task.container
                && container.run_state == RunState::Running
                && !container.is_starting
                && !registered.contains(StoredStatus::short_id(id))
                && should_register(state, &task.record)
            {
                let mut since = known.remove(id).unwrap_or_else(|| Some(Instant::now()));
                if since.take_if(|since| since.elapsed() >= REGISTRATION_TIMEOUT).is_some() {
                    tracing::warn!(
                        task = StoredStatus::short_id(id),
                        "a new task has not registered itself as the others did"
                    );
                }
                if since.is_none() && must_register(state, &task.record) {
                    container.problem = format!(
                        "it has not registered itself within {} s, as the old tasks did: give a slow app a health \
                         check, or set the service label {}=true",
                        REGISTRATION_TIMEOUT.as_secs(),
                        Switch::OptionalRegistration.label()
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
            .tasks_of(&task.service)
            .filter(|other| has_registered(state, other.task))
            .any(|other| other.is_serving() && !other.is_on_lost_host(state))
}

/// Only an update that is under way fails, and only on evidence that the service has no standby: all its other tasks
/// have registered. A revision that has registered in another task is merely slow, and one that a rollback returns to
/// is known to work.
fn must_register(state: &State, task: &Task) -> bool {
    let services = &state.services;
    let registered = services.tasks_where(|other| other.revision == task.revision && has_registered(state, other));
    let mut others = services
        .tasks_of(&task.service)
        .filter(|other| other.task.id != task.id);
    let is_updating = |service: &Service| {
        let phase = services.status(service).map(|status| status.phase).unwrap_or_default();
        service.change == Change::Update && phase == Phase::Deploying && !Switch::OptionalRegistration.is_on(service)
    };
    registered.is_empty()
        && others.all(|other| !other.is_serving() || other.is_on_lost_host(state) || has_registered(state, other.task))
        && services
            .all
            .get(&task.service)
            .is_some_and(|service| is_updating(service))
}

fn has_registered(state: &State, task: &Task) -> bool {
    let (status, id) = (state.status.get(&task.host), StoredStatus::short_id(&task.id));
    status.is_some_and(|status| status.monitoring.self_registered.contains(id))
}

#[cfg(test)]
mod tests {
    use berth_scheduler::keys::document_key;
    use berth_scheduler::services::agent::Observed;
    use berth_scheduler::services::{Desired, ServiceStatus, TaskReport, keys};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_new_revision_fails_for_not_registering() {
        let task = |id: &str, revision: &str| Task {
            id: id.to_owned(),
            service: "s".to_owned(),
            host: "a".to_owned(),
            revision: revision.to_owned(),
            desired: Desired::Running,
            is_planned: true,
            ..Task::default()
        };
        for (revision, is_optional, registered, other, fails) in [
            ("2", "false", "old", "", true),
            ("2", "false", "new", "", false),
            ("2", "true", "old", "", false),
            ("1", "false", "old", "", false),
            ("2", "false", "old", "standby", false),
            ("2", "false", "old", "paused", false),
        ] {
            let (mut state, mut service, mut local) = (State::default(), Service::default(), LocalTasks::new());
            let spec = json!({ "Labels": { "berth.optional-registration": is_optional } });
            (service.change, service.current.spec) = (Change::Update, spec.try_into().unwrap());
            service.id = "s".to_owned();
            let report = TaskReport {
                state: TaskState::Running,
                ..TaskReport::default()
            };
            for (key, document) in [
                (document_key("hosts", "a"), json!({ "id": "a" })),
                (document_key("leases", "a"), json!(1)),
                (
                    document_key("status", "a"),
                    json!({ "monitoring": { "self_registered": ["old"] } }),
                ),
                (keys::service("s"), json!(service)),
                (keys::task("old"), json!(task("old", "1"))),
                (keys::report("old"), json!(report)),
                (keys::task("new"), json!(task("new", revision))),
            ] {
                state.apply(&key, Some(&document.to_string()), state.index + 1);
            }
            let more = match other {
                "standby" => vec![
                    (keys::task(other), json!(task(other, "1"))),
                    (keys::report(other), json!(report)),
                ],
                "paused" => vec![(
                    keys::status("s"),
                    json!(ServiceStatus {
                        phase: Phase::Paused,
                        ..ServiceStatus::default()
                    }),
                )],
                _ => Vec::new(),
            };
            for (key, document) in more {
                state.apply(&key, Some(&document.to_string()), state.index + 1);
            }
            let new = local.entry("new".to_owned()).or_default();
            new.record = task("new", revision);
            new.container = Some(Observed {
                run_state: RunState::Running,
                ..Observed::default()
            });
            let registered = BTreeSet::from([registered.to_owned()]);
            AwaitedRegistrations([("new".to_owned(), None)].into()).hold_back(&state, &registered, &mut local);
            let problem = &local["new"].container.as_ref().unwrap().problem;
            assert_eq!(!problem.is_empty(), fails, "{revision} {is_optional} {other}");
        }
    }
}
