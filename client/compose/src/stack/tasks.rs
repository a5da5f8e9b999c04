//! Presents the tasks of a stack as the containers that a plain project would have.

use std::collections::BTreeMap;

use berth_wire::docker::{ContainerSummary, PortSummary};
use berth_wire::maps::CollectMap as _;

use super::status::{StackService, StackStatus, StackTask};
use crate::names;
use crate::plan::has_unknown_state;

/// The state of a list entry for a slot whose task has not started.
pub const PENDING_STATE: &str = "pending";

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Whether a container belongs to a service of the cluster, which alone may start, stop and remove it.
#[must_use]
pub fn is_task(container: &ContainerSummary) -> bool {
    // An image that was committed from a task passes the label on to other containers.
    let task = container.labels.get("com.docker.swarm.task.id");
    task.is_some_and(|id| !id.is_empty() && container.id.starts_with(id.as_str()))
}

impl StackStatus {
    /// Picks each slot's current container from `listed`, and gives it its alias and its service's ingress ports.
    #[must_use]
    pub fn current_containers(&self, listed: &[ContainerSummary]) -> Vec<ContainerSummary> {
        let listed: BTreeMap<&str, &ContainerSummary> = listed.iter().map(|row| (row.id.as_str(), row)).collect_map();
        let mut rows = Vec::new();
        for service in self.services() {
            for slot in slots(service) {
                let current = slot
                    .into_iter()
                    .filter_map(|task| Some((task, *listed.get(task.id.as_str())?)))
                    .filter(|(task, row)| task.is_active || !has_unknown_state(row))
                    .max_by_key(|(task, row)| {
                        (
                            task.state == "running",
                            row.state != "created",
                            task.is_active,
                            task.time,
                        )
                    });
                rows.extend(current.map(|(task, row)| with_alias_and_ports(service, task, row.clone())));
            }
        }
        rows
    }

    /// Why the task with this ID has failed, which is empty if it has not; `None` unless it has failed or ended.
    #[must_use]
    pub fn task_outcome(&self, id: &str) -> Option<&str> {
        let task = self
            .services()
            .flat_map(|service| &service.tasks)
            .find(|task| task.id == id)?;
        (!task.error.is_empty() || ["complete", "shutdown"].contains(&task.state.as_str()))
            .then_some(task.error.as_str())
    }

    /// Whether the container with this ID belongs to a stopped service.
    #[must_use]
    pub fn is_stopped_task(&self, id: &str) -> bool {
        let stopped = self.services().filter(|service| service.is_stopped);
        stopped.flat_map(|service| &service.tasks).any(|task| task.id == id)
    }

    /// A list entry without an ID for each slot that waits, and has no container in `listed` that may be running.
    #[must_use]
    pub fn pending_slots(&self, listed: &[ContainerSummary]) -> Vec<ContainerSummary> {
        let may_run = |task: &&StackTask| {
            let row = listed.iter().find(|row| row.id == task.id);
            row.is_some_and(|row| row.state == "running" || (task.is_active && has_unknown_state(row)))
        };
        let mut rows = Vec::new();
        for service in self.services().filter(|service| !service.is_stopped) {
            for slot in slots(service) {
                let waits = |task: &&&StackTask| {
                    task.is_active && ["pending", "preparing", "ready", "rejected"].contains(&task.state.as_str())
                };
                if let Some(task) = slot.iter().find(waits)
                    && !slot.iter().any(may_run)
                {
                    rows.push(pending_row(service, task));
                }
            }
        }
        rows
    }
}

fn slots(service: &StackService) -> Vec<Vec<&StackTask>> {
    let mut slots: BTreeMap<&str, Vec<&StackTask>> = BTreeMap::new();
    for task in &service.tasks {
        slots.entry(&task.name).or_default().push(task);
    }
    slots.into_values().collect()
}

fn with_alias_and_ports(service: &StackService, task: &StackTask, mut row: ContainerSummary) -> ContainerSummary {
    if !task.alias.is_empty() {
        row.names = vec![format!("/{}", task.alias)];
    }
    if task.is_up_to_date {
        // A host shows an ID if the tag means another image there.
        row.image.clone_from(&service.image);
    }
    let is_running = row.state == "running";
    for port in service
        .ports
        .iter()
        .filter(|port| is_running && port.publish_mode == "ingress")
    {
        row.ports.retain(|own| {
            own.public_port.is_some() || own.private_port != port.target_port || own.protocol != port.protocol
        });
        row.ports.push(PortSummary {
            ip: "0.0.0.0".to_owned(),
            private_port: port.target_port,
            public_port: port.published_port,
            protocol: port.protocol.clone(),
        });
    }
    row
}

fn pending_row(service: &StackService, task: &StackTask) -> ContainerSummary {
    let mut labels = names::container_labels(service.label(names::PROJECT_LABEL), service.compose_name());
    labels.insert(names::CONTAINER_NUMBER_LABEL.to_owned(), task.slot.max(1).to_string());
    let reason = [task.error.as_str(), service.message.as_str()]
        .into_iter()
        .find(|reason| !reason.is_empty())
        .or(service.early_exit(task));
    ContainerSummary {
        names: vec![format!("/{}", task.alias)],
        image: service.image.clone(),
        created: task.time / NANOS_PER_SECOND,
        labels,
        state: PENDING_STATE.to_owned(),
        status: reason.map_or_else(|| "Pending".to_owned(), |reason| format!("Pending ({reason})")),
        ..ContainerSummary::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn slot_whose_command_returns_at_once_says_so() {
        for (state, is_explained) in [("complete", true), ("shutdown", false)] {
            let tasks = json!([{ "state": state }, { "state": "ready", "is_active": true, "failures": 1 }]);
            let service: StackService = serde_json::from_value(json!({ "tasks": tasks })).unwrap();
            let status = pending_row(&service, &service.tasks[1]).status;
            assert_eq!(status.starts_with("Pending (exited with code 0"), is_explained);
        }
    }
}
