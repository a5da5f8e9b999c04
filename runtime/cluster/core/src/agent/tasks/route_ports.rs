//! Keeps a replacement in the state `starting` until it listens on the port of its HTTPS routes. An update would
//! otherwise stop all the tasks that the proxies can reach. A health check cannot show that, since it runs inside.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_cluster_model::services::agent::{LocalTasks, Observed};
use berth_cluster_model::services::{Change, Phase, TaskState};
use berth_cluster_model::{RunState, State};
use berth_wire::ids::TaskId;
use tokio::time::{Instant, sleep_until};

use super::drain::{Listener, listener_on, read_sockets};

/// After this long, a task that listens only on loopback fails its update, and a healthy one that does not listen at
/// all counts as running.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The engine does not report a new listener. Short, because each batch of an update waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What is expected of a task that has not served yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Expectation {
    port: u16,
    /// Whether an update depends on it. A rollback or a drain has no better version to keep, and so never fails.
    is_strict: bool,
}

impl Expectation {
    /// `None` unless the task has a route, and replaces another one or belongs to an update.
    fn of(state: &State, id: &TaskId) -> Option<Self> {
        let stored = state.services.task(id).filter(|one| one.state() < TaskState::Running)?;
        let task = stored.task;
        let service = state.services.all.get(&task.service)?;
        let port = service.https_of(task)?.port;

        // A paused update counts too: its slot keeps restarting the new version, which must not take over.
        let status = state.services.status(service);
        let is_updating =
            service.change == Change::Update && status.is_none_or(|status| status.phase != Phase::Completed);
        let is_strict = is_updating && task.revision == service.current.revision;
        (is_strict || task.is_planned).then_some(Self { port, is_strict })
    }
}

/// The wait for one task's port.
#[derive(Debug, Default)]
struct Wait {
    /// Since when nothing but the port keeps it from serving.
    healthy_since: Option<Instant>,
    /// Since when it has listened only on loopback.
    loopback_since: Option<Instant>,
}

impl Wait {
    /// Marks a container that the proxies cannot reach as starting, or as failed.
    fn judge(&mut self, container: &mut Observed, expected: Expectation, listener: Listener, now: Instant) {
        self.healthy_since = (!container.is_starting).then(|| self.healthy_since.unwrap_or(now));
        self.loopback_since = (listener == Listener::Loopback).then(|| self.loopback_since.unwrap_or(now));
        let is_overdue = |since: Option<Instant>| since.is_some_and(|since| now - since >= LISTEN_TIMEOUT);

        match listener {
            Listener::Reachable => {}
            Listener::Loopback if expected.is_strict => {
                container.is_starting = true;
                if is_overdue(self.loopback_since) {
                    container.problem = format!(
                        "it listens on port {} only on localhost, which its route cannot reach: make it listen on \
                         0.0.0.0, or correct berth.https.port",
                        expected.port
                    );
                }
            }
            Listener::Loopback | Listener::Absent => container.is_starting |= !is_overdue(self.healthy_since),
        }
    }
}

/// This host's new tasks that cannot be reached on the port of their routes.
#[derive(Debug, Default)]
pub(super) struct RoutePorts {
    waits: BTreeMap<TaskId, Wait>,
    /// When their sockets must be read again.
    next_poll: Option<Instant>,
}

impl RoutePorts {
    /// Reads the sockets of the new tasks with a route, and marks those in `local` that cannot be reached.
    pub(super) async fn hold_back(&mut self, state: &State, local: &mut LocalTasks) {
        let mut earlier = std::mem::take(&mut self.waits);
        for (id, task) in local {
            let Some(container) = &mut task.container else { continue };
            if container.run_state != RunState::Running || !container.problem.is_empty() {
                continue;
            }
            let Some(expected) = Expectation::of(state, id) else {
                continue;
            };

            let listener = listener_on(&read_sockets(container.pid).await.unwrap_or_default(), expected.port);
            if listener != Listener::Reachable {
                let mut wait = earlier.remove(id).unwrap_or_default();
                wait.judge(container, expected, listener, Instant::now());
                self.waits.insert(id.clone(), wait);
            }
        }
        self.next_poll = (!self.waits.is_empty()).then(|| Instant::now() + POLL_INTERVAL);
    }

    /// Waits until tasks should be checked again; `None` if there are none. Cancel safe.
    pub(super) async fn next_poll(&mut self) -> Option<Vec<TaskId>> {
        sleep_until(self.next_poll?).await;
        self.next_poll = None;
        Some(self.waits.keys().cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::services::https::Https;
    use berth_cluster_model::services::{Service, ServiceStatus, Task, TaskReport, keys};
    use berth_wire::ids::ServiceId;
    use serde_json::json;

    use super::Listener::{Absent, Loopback, Reachable};
    use super::*;

    #[test]
    fn a_route_port_is_awaited_and_only_loopback_fails() {
        // Each observation has its second, whether the check has passed, the listener, and the outcome.
        let late = [(0, true, Absent, "starting"), (29, true, Reachable, "running")];
        let never = [
            (0, false, Absent, "starting"),
            (60, true, Absent, "starting"),
            (89, true, Absent, "starting"),
            (90, true, Absent, "running"),
        ];
        let late_on_loopback = [
            (0, true, Absent, "starting"),
            (20, true, Loopback, "starting"),
            (49, true, Loopback, "starting"),
            (50, true, Loopback, "failed"),
        ];
        let unchecked = [(0, false, Loopback, "starting"), (30, false, Loopback, "failed")];
        let interrupted = [
            (0, false, Loopback, "starting"),
            (20, false, Absent, "starting"),
            (40, true, Loopback, "starting"),
            (41, true, Reachable, "running"),
        ];
        let rolled_back = [(0, true, Loopback, "starting"), (30, true, Loopback, "running")];

        for (is_strict, observations) in [
            (true, &late[..]),
            (true, &never[..]),
            (true, &late_on_loopback[..]),
            (true, &unchecked[..]),
            (true, &interrupted[..]),
            (false, &rolled_back[..]),
        ] {
            let (mut wait, start) = (Wait::default(), Instant::now());
            for &(second, is_healthy, listener, expected) in observations {
                let mut container = Observed {
                    is_starting: !is_healthy,
                    ..Observed::default()
                };
                let now = start + Duration::from_secs(second);
                wait.judge(&mut container, Expectation { port: 80, is_strict }, listener, now);
                let outcome = match (container.problem.is_empty(), container.is_starting) {
                    (false, _) => "failed",
                    (true, true) => "starting",
                    (true, false) => "running",
                };
                assert_eq!(outcome, expected, "at {second} s of {observations:?}");
            }
        }
    }

    #[test]
    fn a_route_port_is_strict_only_for_the_new_tasks_of_an_unfinished_update() {
        for (change, phase, description, is_strict) in [
            (Change::Update, Phase::Deploying, "routed planned", Some(true)),
            (Change::Update, Phase::Deploying, "routed", Some(true)),
            (Change::Update, Phase::Paused, "routed planned", Some(true)),
            (Change::Update, Phase::Completed, "routed planned", Some(false)),
            (Change::Rollback, Phase::Deploying, "routed planned", Some(false)),
            (Change::Update, Phase::Deploying, "routed outdated", None),
            (Change::Update, Phase::Deploying, "routed planned running", None),
            (Change::Update, Phase::Deploying, "planned", None),
            (Change::Create, Phase::Deploying, "routed", None),
        ] {
            let (id, mut service) = (TaskId::new("t"), Service::new(ServiceId::new("s")));
            service.change = change;
            service.current.settings.https = description.contains("routed").then(Https::default);
            let status = ServiceStatus {
                generation: service.generation,
                phase,
                ..ServiceStatus::default()
            };
            let mut task = Task::new(id.clone(), service.id.clone());
            task.is_planned = description.contains("planned");
            if description.contains("outdated") {
                task.revision = "old".to_owned();
            }
            let mut report = TaskReport::default();
            if description.contains("running") {
                report.state = TaskState::Running;
            }

            let mut state = State::default();
            for (key, document) in [
                (keys::service(&service.id), json!(service)),
                (keys::status(&service.id), json!(status)),
                (keys::task(&id), json!(task)),
                (keys::report(&id), json!(report)),
            ] {
                state.apply(&key, Some(&document.to_string()), 1);
            }
            let found = Expectation::of(&state, &id).map(|expected| expected.is_strict);
            assert_eq!(found, is_strict, "{change:?} {phase:?} {description}");
        }
    }
}
