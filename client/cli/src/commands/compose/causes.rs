//! Finds out why containers of a project do not work, which a container list does not say.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_compose::stack::StackStatus;
use berth_compose::{has_unknown_state, remedies, service_name_of};
use berth_sdk::EngineClient;
use berth_wire::causes::{describe, ended_for_memory, exit_suffix};
use berth_wire::docker::{ContainerState, ContainerSummary};
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::problems::ProblemKind;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::state::list_containers;
use crate::commands::problems;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::terminal::{as_single_line, print_diagnostic};

/// After this time, a container is shown without a cause.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Each takes a connection. Further containers are shown without a cause.
const MAX_INSPECTED: usize = 64;

/// Extracts health and exit code from a status string, as in `(healthy)` or `Exited (1)`.
pub(super) fn parse_health_and_exit_code(status: &str) -> (&str, i64) {
    let inside = status.split_once('(').and_then(|(_, rest)| rest.split_once(')'));
    let inside = inside.map_or("", |(inside, _)| inside);
    let health = inside.strip_prefix("health: ").unwrap_or(inside);
    let is_health = ["healthy", "unhealthy", "starting"].contains(&health);
    (if is_health { health } else { "" }, inside.parse().unwrap_or_default())
}

/// One line for each of `rows` that has failed, by container ID.
pub(super) async fn find(
    client: &EngineClient,
    stack: &StackStatus,
    rows: &[&ContainerSummary],
) -> BTreeMap<String, Message> {
    let (mut causes, mut calls) = (Vec::new(), JoinSet::new());
    for row in rows.iter().filter(|row| !row.id.is_empty() && !has_unknown_state(row)) {
        let (health, code) = parse_health_and_exit_code(&row.status);
        let may_have_failed = code != 0 || row.state == "created" || ["unhealthy", "starting"].contains(&health);
        // The engine does not know why the cluster has ended a task.
        match stack.task_outcome(&row.id) {
            None if may_have_failed && calls.len() < MAX_INSPECTED => {
                let (client, id) = (client.clone(), row.id.clone());
                calls.spawn(async move {
                    let inspected = timeout(INSPECT_TIMEOUT, client.inspect(&id)).await.ok()?.ok()?;
                    Some((id, inspected.remedies.message(&beyond_exit_code(&inspected.state)?)))
                });
            }
            None | Some("") => {}
            Some(error) => causes.push((row.id.clone(), stack.message(error))),
        }
    }
    causes.extend(calls.join_all().await.into_iter().flatten());
    let escaped = causes.into_iter().map(|(id, cause)| (id, as_single_line(cause)));
    escaped.collect_map()
}

/// The cause without the exit code, which a status has already.
fn beyond_exit_code(state: &ContainerState) -> Option<String> {
    if state.running && !state.restarting || !state.error.is_empty() {
        return describe(state);
    }
    exit_suffix(state.exit_code, ended_for_memory(state))
        .strip_prefix(": ")
        .map(str::to_owned)
}

/// Prints what the containers of a stack's `named` services, or of all, do not show.
pub(super) fn report_services(stack: &StackStatus, named: &[String]) {
    for service in stack.services() {
        let name = service.compose_name();
        if !named.is_empty() && !named.iter().any(|other| other == name) {
            continue;
        }
        if let Some(schedule) = &service.schedule {
            print_diagnostic(as_single_line(message!("job {name}: {}", schedule.summary)));
        }
        if service.is_stopped {
            print_diagnostic(message!(
                "service {name} is stopped. To start it: {}",
                remedies::start(name)
            ));
        } else if let Some(problem) = service.unlisted_problem(now_unix_seconds()) {
            print_diagnostic(message!("service {name}: {}", as_single_line(problem)));
        }
    }
}

/// A line for each of a stack's `named` services, or of all, in which the kernel has killed a process for memory. Its
/// container may have lived on, and then looks well.
pub(super) async fn memory_kills(client: &EngineClient, stack: &StackStatus, named: &[String]) -> Vec<Message> {
    let is_wanted = |name: &str| named.is_empty() || named.iter().any(|other| other == name);
    let services = Vec::from_iter(stack.services().filter(|service| is_wanted(service.compose_name())));
    if services.is_empty() {
        return Vec::new();
    }

    let list = problems::fetch(client).await.unwrap_or_default();
    let kills = list
        .problems
        .iter()
        .filter(|problem| problem.kind == ProblemKind::OutOfMemory);
    let lines = kills.filter_map(|kill| {
        let service = services.iter().find(|service| service.name == kill.subject.name)?;
        Some(as_single_line(message!(
            "service {}: {}",
            service.compose_name(),
            kill.cause
        )))
    });
    lines.collect()
}

/// After a wait has failed, prints the output of the health checks that have neither passed nor used up their retries.
pub(super) async fn report_open_checks(client: &EngineClient, project: &str) {
    let Ok(Ok(mut rows)) = timeout(INSPECT_TIMEOUT, list_containers(client, project)).await else {
        return;
    };
    rows.retain(|row| parse_health_and_exit_code(&row.status).0 == "starting");
    let causes = find(client, &StackStatus::default(), &Vec::from_iter(&rows)).await;
    let by_service = rows
        .iter()
        .filter_map(|row| Some((service_name_of(row), causes.get(&row.id)?)));
    for (service, cause) in by_service.collect_map() {
        print_diagnostic(message!("service {service}: {}", cause));
    }
}
