//! Finds the tasks that have only internal networks, and joined the default network because they publish ports.

use std::collections::BTreeSet;

use berth_wire::docker::HostConfig;
use berth_wire::ids::ContainerId;
use berth_wire::labels::OPTIONS_LABEL;
use berth_wire::network::{SharedMap, Transport, parse_port_key};

use super::Attachments;
use crate::schema::State;
use crate::schema::services::{Service, TaskSpec};

const DEFAULT_NETWORK: &str = "bridge";

type Ports = BTreeSet<(u16, Transport)>;

/// The targets of the published ports of each such local task, as [`berth_wire::network::HostNetwork::confined`] has
/// them.
pub(super) fn confined_tasks(state: &State, local: &Attachments) -> SharedMap<String, Ports> {
    local
        .keys()
        .filter_map(|id| Some((id.to_string(), open_ports(state, id)?)))
        .collect()
}

/// The ports that stay open in a confined task; `None` for any other container.
fn open_ports(state: &State, container: &ContainerId) -> Option<Ports> {
    let task = state.services.tasks.get(container.as_str())?;
    let spec = &state.services.revision(&task.revision)?.spec;
    let service = state.services.all.get(&task.service)?;

    // The revision is the same whether or not the user has named the default network.
    let networks = &service.current.spec.task_template.networks;
    let is_named = networks.iter().any(|network| network.target == DEFAULT_NETWORK);
    if spec.network_mode != DEFAULT_NETWORK || spec.overlays.is_empty() || is_named {
        return None;
    }
    let is_internal = |id: &String| state.network.overlays.get(id).is_none_or(|overlay| overlay.internal);
    if !spec.overlays.keys().all(is_internal) {
        return None;
    }

    Some(target_ports(service, &task.revision, spec)).filter(|ports| !ports.is_empty())
}

/// The container ports behind the ingress ports, host ports and HTTPS route of a task with this revision and spec.
fn target_ports(service: &Service, revision: &str, spec: &TaskSpec) -> Ports {
    let current = &service.current;
    let mut ports = spec.ingress_targets.clone();
    let published = spec.host_ports.iter().chain(&current.settings.ingress);
    ports.extend(published.map(|port| (port.target, port.protocol)));

    // A task stays confined while an update removes its route.
    let deployments = service
        .kept_deployments()
        .filter(|deployment| deployment.revision == revision);
    let routed = deployments
        .chain([current])
        .filter_map(|deployment| deployment.settings.https.as_ref());
    ports.extend(routed.map(|https| (https.port, Transport::Tcp)));

    let options = spec.template.container_spec.labels.get(OPTIONS_LABEL);
    if let Some(options) = options.and_then(|text| berth_wire::json::from_str::<HostConfig>(text).ok()) {
        // A key without a protocol means TCP.
        let keys = options.port_bindings.keys();
        ports.extend(keys.filter_map(|key| parse_port_key(key).or_else(|| Some((key.parse().ok()?, Transport::Tcp)))));
    }
    ports
}
