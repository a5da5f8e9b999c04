//! Fails a task that `docker network disconnect` has cut off, since it would count as running but get no traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_cluster_model::services::TaskSpec;
use berth_cluster_model::services::agent::{LocalTasks, Observed};
use berth_cluster_model::{RunState, State};
use berth_wire::ids::TaskId;
use tokio::time::{Instant, sleep_until};

/// A script may disconnect a task only to connect it again, as with another alias. After this time, the task fails.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The tasks that lack a network of their spec.
#[derive(Debug, Default)]
pub(super) struct Disconnects {
    /// When each of them fails, by its ID. One that has failed has `None`.
    deadlines: BTreeMap<TaskId, Option<Instant>>,
}

impl Disconnects {
    /// Waits until a task is due to fail, and returns its ID; `None` if there is no such task. Cancel safe.
    pub(super) async fn next_due(&self) -> Option<TaskId> {
        let pending = self.deadlines.iter().filter_map(|(id, due)| Some(((*due)?, id)));
        let (due, id) = pending.min()?;

        sleep_until(due).await;
        Some(id.clone())
    }

    /// Gives a problem to each task whose time is up. The containers must still have all their addresses.
    pub(super) fn fail_overdue(&mut self, state: &State, tasks: &mut LocalTasks, now: Instant) {
        let earlier = std::mem::take(&mut self.deadlines);

        for (id, local) in tasks {
            // A job has no clients, and its exit code shows whether it has missed the network.
            let service = state.services.all.get(&local.record.service);
            if service.is_some_and(|service| service.current.settings.job.is_some()) {
                continue;
            }

            let revision = state.services.revision(&local.record.revision);
            let Some((container, revision)) = local.container.as_mut().zip(revision) else {
                continue;
            };
            let Some(network) = missing_network(container, &revision.spec) else {
                continue;
            };

            let deadline = earlier.get(id).copied().unwrap_or(Some(now + RECONNECT_TIMEOUT));
            let pending = deadline.filter(|deadline| now < *deadline);
            if pending.is_none() {
                let overlay = state.network.overlays.get(network);
                let name = overlay.map_or(network, |overlay| overlay.name.as_str());
                container.problem = format!("its container was disconnected from network {name}");
            }
            self.deadlines.insert(id.clone(), pending);
        }
    }
}

/// The ID or name of a network that a running container needs and lacks.
fn missing_network<'a>(container: &Observed, spec: &'a TaskSpec) -> Option<&'a str> {
    // Between two runs, a container has neither a process nor addresses.
    if container.run_state != RunState::Running || container.pid == 0 {
        return None;
    }

    if let Some(overlay) = spec.overlays.keys().find(|id| !container.addresses.contains_key(*id)) {
        return Some(overlay);
    }

    // Any other network can stand in for the default one, except for the routing mesh.
    let has_left_bridge = spec.network_mode == "bridge" && container.mesh_address.is_none();
    let needs_bridge = container.addresses.is_empty() || !spec.ingress_targets.is_empty();
    (has_left_bridge && needs_bridge).then_some("bridge")
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use berth_cluster_model::services::agent::LocalTask;
    use berth_cluster_model::services::{Revision, Task, keys};
    use berth_wire::ids::ServiceId;
    use berth_wire::network::Transport;

    use super::*;

    /// The first word is the network mode, and the others are overlays or `ingress`.
    fn spec(description: &str) -> TaskSpec {
        let mut spec = TaskSpec::default();
        for word in description.split(' ') {
            match word {
                "ingress" => spec.ingress_targets.extend([(80, Transport::Tcp)]),
                "bridge" | "host" | "none" => {}
                overlay => spec.overlays.extend([(overlay.to_owned(), Vec::new())]),
            }
        }
        spec.network_mode = description.split(' ').next().unwrap().to_owned();
        spec
    }

    fn running(spec: &TaskSpec, networks: &[&str]) -> Observed {
        let address = Ipv4Addr::LOCALHOST;
        Observed {
            run_state: RunState::Running,
            pid: 7,
            addresses: networks.iter().map(|id| ((*id).to_owned(), address)).collect(),
            mesh_address: networks.contains(&spec.network_mode.as_str()).then_some(address),
            ..Observed::default()
        }
    }

    #[test]
    fn a_task_needs_the_networks_of_its_spec() {
        let rows: [(&str, &[&str], Option<&str>); 9] = [
            ("front back", &["front", "back", "side"], None),
            ("front back", &["front"], Some("back")),
            ("front", &["side"], Some("front")),
            ("bridge ingress", &["bridge"], None),
            ("bridge ingress", &["side"], Some("bridge")),
            ("bridge", &["side"], None),
            ("bridge", &[], Some("bridge")),
            ("host", &[], None),
            ("none", &[], None),
        ];
        for (description, networks, expected) in rows {
            let spec = spec(description);
            let mut container = running(&spec, networks);
            assert_eq!(
                missing_network(&container, &spec),
                expected,
                "{description}: {networks:?}"
            );

            container.pid = 0;
            assert_eq!(missing_network(&container, &spec), None);
        }
    }

    #[test]
    fn a_task_that_is_connected_again_in_time_stays() {
        let revision = Revision {
            spec: spec("front"),
            ..Revision::default()
        };
        let mut state = State::default();
        state.apply(
            &keys::revision("r"),
            Some(&serde_json::to_string(&revision).unwrap()),
            1,
        );

        let (mut disconnects, start) = (Disconnects::default(), Instant::now());
        for (seconds, network, fails) in [
            (0, "side", false),
            (9, "front", false),
            (11, "side", false),
            (20, "side", false),
            (21, "side", true),
            (22, "side", true),
        ] {
            let mut task = LocalTask::new(Task::new(TaskId::new("t"), ServiceId::new("s")));
            task.record.revision = "r".to_owned();
            task.container = Some(running(&revision.spec, &[network]));
            let mut tasks = LocalTasks::from([(task.record.id.clone(), task)]);

            disconnects.fail_overdue(&state, &mut tasks, start + Duration::from_secs(seconds));
            let problem = &tasks["t"].container.as_ref().unwrap().problem;
            assert_eq!(problem.ends_with("network front"), fails, "after {seconds} s");
        }
    }
}
