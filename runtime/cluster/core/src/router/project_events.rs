//! The events at a project socket. A proxy lists containers only after an event, so a container that enters or leaves
//! the list while it keeps running gets a `start` or `die` as well.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use berth_cluster_model::services::{TaskRef, TaskState};
use berth_wire::docker::{ContainerSummary, EventActor, EventMessage};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::labels::has_label;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::Router;
use super::lists::{is_evicted_or_moved, parse_filters};
use super::project::Caller;
use super::request_head::RequestHead;
use crate::identity::machine::now_nanos;
use crate::state::view::View;

/// A proxy subscribes after it has listed and inspected, which takes longer across hosts. Other hosts replay this
/// much, so that it misses no start in between.
const REPLAY_DURATION: Duration = Duration::from_secs(2);
/// The least time between two comparisons, each of which reads the containers of all hosts.
const COMPARE_INTERVAL: Duration = Duration::from_millis(100);
/// How often silent hosts are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The attribute that marks an event as a change of the list, with `true` or `false`.
const LISTED_ATTRIBUTE: &str = "berth.listed";

pub(super) fn asks_for_container_events(head: &RequestHead) -> bool {
    let has_containers = |kinds: &Vec<String>| kinds.is_empty() || kinds.iter().any(|kind| kind == "container");
    head.method == "GET" && head.segments() == ["events"] && parse_filters(head).get("type").is_none_or(has_containers)
}

/// The request for another host, which reports only the project's containers.
pub(super) fn remote_request(head: &RequestHead, caller: &Caller) -> RequestHead {
    let mut remote = head.clone();
    let mut filters = caller.filters(head);
    filters.insert("type".to_owned(), vec!["container".to_owned()]);
    remote.target = head.with_parameter("filters", &json!(filters).to_string());
    if ["since", "until"]
        .iter()
        .all(|name| head.parameter(name).unwrap_or_default().is_empty())
    {
        let since = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(REPLAY_DURATION);
        remote.target = remote.with_parameter("since", &since.as_secs().to_string());
    }
    remote
}

/// A list entry for a running task of the project.
fn task_row(view: &View, task: TaskRef<'_>, caller: &Caller) -> Option<ContainerSummary> {
    let labels = &view
        .services
        .revision(&task.task.revision)?
        .spec
        .template
        .container_spec
        .labels;
    (task.state() == TaskState::Running && caller.shares_project(labels)).then(|| ContainerSummary {
        id: task.task.id.to_string(),
        labels: labels.clone(),
        state: "running".to_owned(),
        ..ContainerSummary::default()
    })
}

/// The event for a container that has entered the list, or has left it.
fn list_event(row: ContainerSummary, is_listed: bool) -> EventMessage {
    let action = if is_listed { "start" } else { "die" };
    let now = now_nanos();
    let name = row.names.first().map_or("", |name| name.trim_start_matches('/'));
    let mut attributes = row.labels;
    attributes.insert("name".to_owned(), name.to_owned());
    attributes.insert("image".to_owned(), row.image.clone());
    attributes.insert(LISTED_ATTRIBUTE.to_owned(), is_listed.to_string());
    EventMessage {
        status: action.to_owned(),
        id: row.id.clone(),
        from: row.image,
        kind: "container".to_owned(),
        action: action.to_owned(),
        actor: EventActor { id: row.id, attributes },
        scope: "local".to_owned(),
        time: now / 1_000_000_000,
        time_nano: now,
    }
}

/// A client that follows particular objects gets only their own events.
fn is_wanted(event: &EventMessage, filters: &BTreeMap<String, Vec<String>>) -> bool {
    filters
        .iter()
        .filter(|(_, values)| !values.is_empty())
        .all(|(kind, values)| match kind.as_str() {
            "type" => values.contains(&event.kind),
            "event" => values.contains(&event.action),
            "scope" => values.contains(&event.scope),
            "label" => values.iter().all(|label| has_label(&event.actor.attributes, label)),
            _ => false,
        })
}

impl Router {
    /// The project's running containers by host and ID, each with whether a list has it.
    fn running_project_containers(
        &self,
        view: &View,
        caller: &Caller,
    ) -> BTreeMap<(HostId, ContainerId), (ContainerSummary, bool)> {
        let mut containers = BTreeMap::new();
        for host in view.hosts.keys() {
            let responds =
                *host == self.identity.id || !view.is_host_lost(host) && !self.lock_silent_hosts().contains(host);
            let rows = view.containers_listed_on(host);
            let rows = rows.filter(|row| row.state == "running" && caller.shares_project(&row.labels));
            // A host may be lost after it has reported a task, and before it has listed the container.
            let tasks = view
                .services
                .tasks_on(host)
                .filter_map(|task| task_row(view, task, caller));
            for row in tasks.chain(rows.cloned()) {
                let id = ContainerId::new(&row.id);
                let is_listed =
                    responds && !caller.should_hide_draining_task(view, &row) && !is_evicted_or_moved(view, host, &id);
                containers.insert((host.clone(), id), (row, is_listed));
            }
        }
        containers
    }

    /// Sends a synthetic event whenever a running container enters or leaves `docker ps` at the project socket of
    /// `caller` without any engine reporting it: a host stops responding or returns, a task begins to drain, or a
    /// container is replaced by one on another host. Runs until the client disconnects.
    pub(super) async fn report_list_changes(
        self: Arc<Self>,
        head: RequestHead,
        caller: Caller,
        events: mpsc::Sender<String>,
    ) {
        let filters = parse_filters(&head);
        let mut views = self.store.view.clone();
        let mut view = self.store.snapshot();
        let mut previous = self.running_project_containers(&view, &caller);

        loop {
            // Also compare after a timeout, since the silent hosts are not part of the cluster state.
            if let Ok(Err(_closed)) = timeout(POLL_INTERVAL, views.changed()).await {
                return;
            }
            let was_synced = view.is_synced;
            view = self.store.snapshot();
            let containers = self.running_project_containers(&view, &caller);

            for (key, (row, is_listed)) in &containers {
                let was_listed = match previous.get(key) {
                    Some((_, was_listed)) => *was_listed,
                    // Normally this is a new container, which its engine has announced, so it counts as listed. But if
                    // the cluster state has only just been loaded, it is an old one that the client's list has lacked.
                    None => was_synced,
                };
                if was_listed == *is_listed {
                    continue;
                }

                let event = list_event(view.complete_row(row), *is_listed);
                let line = format!("{}\n", json!(event));
                if is_wanted(&event, &filters) && events.send(line).await.is_err() {
                    return;
                }
            }
            previous = containers;

            // Ping the hosts that have stopped responding. A response takes a host out of that set, so that the next
            // round lists its containers again.
            let silent_hosts = self.lock_silent_hosts().clone();
            for host in &silent_hosts {
                self.read_from_live_host(host, "/_ping").await;
            }
            sleep(COMPARE_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_the_list_pass_the_filters_of_proxies() {
        let event = list_event(ContainerSummary::default(), false);
        for (filters, expected) in [
            (
                json!({ "type": ["service", "container"], "scope": ["swarm", "local"] }),
                true,
            ),
            (json!({ "event": ["start", "die"], "image": [] }), true),
            (json!({ "event": ["start"] }), false),
            (json!({ "label": ["traefik.enable"] }), false),
            (json!({ "container": ["web"] }), false),
        ] {
            assert_eq!(
                is_wanted(&event, &serde_json::from_value(filters.clone()).unwrap()),
                expected,
                "{filters}"
            );
        }
    }
}
