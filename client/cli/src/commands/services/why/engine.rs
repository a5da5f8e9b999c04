//! Queries the engine, if one is running, about a container.

use std::time::Duration;

use berth_sdk::{Endpoint, EngineClient};
use berth_wire::causes;
use berth_wire::docker::ContainerInspect;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, STACK_LABEL};
use berth_wire::message::{Message, Remedies};
use serde::Serialize;
use tokio::time::timeout;

use super::explain::MIN_ID_PREFIX_LEN;
use crate::args::GlobalFlags;
use crate::commands::docker::containers;

/// Timeout for engine requests. If it expires, `berth why` reports only the store's information.
pub(super) const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);

/// A container's status according to its engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ContainerDiagnosis {
    pub(super) name: String,
    /// The short container ID.
    pub(super) id: String,
    /// Why the container is missing from service discovery; `None` if its state in the engine does not explain it.
    pub(super) reason: Option<String>,
    /// Why it does not work, if the engine knows of a failure.
    pub(super) failure: Option<String>,
    /// Its stack or Compose project.
    #[serde(skip)]
    pub(super) project: Option<String>,
    /// What the engine advises in `reason` and `failure`.
    #[serde(skip)]
    remedies: Remedies,
}

impl ContainerDiagnosis {
    /// Its reason or failure, with the remedies that it advises.
    pub(super) fn message(&self, text: &str) -> Message {
        self.remedies.message(text)
    }
}

/// The result of looking up a container by name, on this host and across the cluster.
#[derive(Debug, Default)]
pub(super) enum ContainerLookup {
    /// No engine is running on this host, or the container was not found on any host.
    #[default]
    Missing,
    /// A host that may have the container did not respond in time.
    Incomplete,
    Found(ContainerDiagnosis),
}

/// Looks up a container by name, first in the local engine and then in the cluster. `is_placed` means that
/// the cluster has scheduled a container with this name, which then takes precedence.
pub(super) async fn find_container(global: &GlobalFlags, name: &str, is_placed: bool) -> ContainerLookup {
    let Ok(engine) = containers::engine_client(global) else {
        return ContainerLookup::Missing;
    };
    if name.is_empty() || name.contains('/') {
        return ContainerLookup::Missing;
    }

    let cluster = if let Endpoint::Unix(socket) = engine.endpoint() {
        Some(EngineClient::unix(&socket.with_file_name(berth_wire::cluster::SOCKET)))
    } else {
        None
    };
    let engine = (!is_placed || cluster.is_none()).then_some(engine);
    for client in engine.into_iter().chain(cluster) {
        match timeout(ENGINE_TIMEOUT, client.inspect(name)).await {
            // Ignore a match by ID prefix: a short name such as `db` may also start an unrelated container's ID.
            Ok(Ok(container)) if is_accidental_id_match(&container, name) => {}
            Ok(Ok(container)) => return ContainerLookup::Found(diagnose(&container)),
            Ok(Err(error)) if error.engine_status().is_none_or(|status| status < 500) => {}
            Ok(Err(_)) | Err(_) => return ContainerLookup::Incomplete,
        }
    }
    ContainerLookup::Missing
}

/// The names of the cluster's hosts that do not respond.
pub(super) async fn unresponsive_hosts(global: &GlobalFlags) -> Vec<String> {
    let hosts = async { containers::engine_client(global).ok()?.hosts().await.ok() };
    let hosts = timeout(ENGINE_TIMEOUT, hosts).await.ok().flatten().unwrap_or_default();
    let silent = hosts.into_iter().filter(|row| row.silent.is_some());
    silent.map(|row| row.host.name).collect()
}

fn is_accidental_id_match(container: &ContainerInspect, name: &str) -> bool {
    name.len() < MIN_ID_PREFIX_LEN && container.id.starts_with(name) && container.name.trim_start_matches('/') != name
}

fn diagnose(container: &ContainerInspect) -> ContainerDiagnosis {
    ContainerDiagnosis {
        name: container.name.trim_start_matches('/').to_owned(),
        id: container.id.chars().take(12).collect(),
        reason: undiscoverable_reason(container),
        failure: causes::describe(&container.state),
        project: [STACK_LABEL, COMPOSE_PROJECT_LABEL]
            .into_iter()
            .find_map(|label| container.config.labels.get(label).cloned()),
        remedies: container.remedies.clone(),
    }
}

/// The first thing in a container's state or configuration that keeps it out of service discovery, if any.
fn undiscoverable_reason(container: &ContainerInspect) -> Option<String> {
    let state = &container.state;
    if state.paused {
        return Some("it is paused".to_owned());
    }
    if !state.running || state.restarting {
        let code = state.exit_code;
        return Some(match state.status.as_str() {
            _ if !state.error.is_empty() => causes::describe(state)?,
            "created" => "it was never started".to_owned(),
            status => format!(
                "it is {status}, with exit code {code}{}",
                causes::exit_suffix(code, causes::ended_for_memory(state))
            ),
        });
    }
    if let Some(cause) = causes::describe(state) {
        return Some(cause);
    }

    let config = &container.config;
    if config.exposed_ports.is_empty() && container.host_config.port_bindings.is_empty() {
        return Some("it has no ports: publish one with -p, name one with --expose, or let it register one".to_owned());
    }
    if container.host_config.network_mode == "none" {
        return Some("it has no network".to_owned());
    }

    let sets_ignore = |variable: &String| {
        let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
        name == "SERVICE_IGNORE" && !value.is_empty()
    };
    let is_ignored = config.env.iter().any(sets_ignore) || config.labels.contains_key("SERVICE_IGNORE");
    is_ignored.then(|| "SERVICE_IGNORE is set".to_owned())
}
