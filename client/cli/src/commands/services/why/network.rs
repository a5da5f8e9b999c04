//! Explains whether containers reach each other through the cluster network.

use std::collections::BTreeSet;

use berth_services::announce::{InstanceDocument, STATE_HEALTHY};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::network::{HostReport, NetworkReport, PathReport};
use tokio::time::timeout;

use super::engine::{ContainerLookup, ENGINE_TIMEOUT, find_container};
use super::explain::{DiscoveryEvidence, matches_name, short_name};
use super::services::Catalog;
use crate::args::{GlobalFlags, Output};
use crate::commands::docker::cluster_network::local_note;
use crate::commands::docker::containers::engine_client;
use crate::plumbing::exit::{FAILED, Outcome};
use crate::plumbing::terminal::{print, print_line, report_line};

/// Runs `berth why TO --from FROM`. Exits with 1 if there is an obstacle.
pub(super) async fn explain_path(
    global: &GlobalFlags,
    to: &str,
    from: &str,
    instances: &[InstanceDocument],
) -> Outcome {
    let client = engine_client(global)?;
    let catalog = Catalog::fetch(global).await;
    let from = container_name(global, &catalog, from).await;
    let is_placed = false;
    let project = match find_container(global, from.as_deref().unwrap_or_default(), is_placed).await {
        ContainerLookup::Found(container) => container.project,
        ContainerLookup::Missing | ContainerLookup::Incomplete => None,
    };

    let target = target_container(global, &catalog, to, project.as_ref(), instances).await;
    let mut path = match (target, from) {
        (Ok(to), Ok(from)) => client.network_path(to, from).await?,
        (Err(problem), _) | (_, Err(problem)) => PathReport {
            reachable: false,
            remedies: problem.remedies().into(),
            message: problem.into_text(),
        },
    };

    // Only an ID is unique among all hosts, but people know the name.
    let is_mentioned = |instance: &&InstanceDocument| {
        !instance.id.is_empty() && instance.id != to && path.message.contains(&format!(" {}", instance.id))
    };
    let mut message = path.remedies.message(&path.message);
    if let Some(instance) = instances.iter().find(is_mentioned) {
        let name = short_name(&instance.name, &instance.id);
        message = message.replace(&format!(" {}", instance.id), &format!(" {name}"));
    }
    message.text().clone_into(&mut path.message);
    path.remedies = message.remedies().into();

    match global.output {
        Output::Json => print_line(&serde_json::to_string(&path)?)?,
        Output::Text => print(&report_line(message))?,
    }
    Ok(if path.reachable { 0 } else { FAILED })
}

/// The container that a caller in `project` means by `name`, preferably a healthy instance.
async fn target_container<'a>(
    global: &GlobalFlags,
    catalog: &'a Catalog,
    name: &'a str,
    project: Option<&String>,
    instances: &'a [InstanceDocument],
) -> Result<&'a str, Message> {
    let find_id = |matches: &dyn Fn(&InstanceDocument) -> bool| {
        let candidates = instances.iter().filter(|instance| matches(instance));
        let best = candidates.min_by_key(|instance| instance.state != STATE_HEALTHY)?;
        Some(best.id.as_str())
    };

    // As in its lookups, the caller's project comes first.
    if let Some(id) = find_id(&|instance| instance.service == name && Some(&instance.project) == project) {
        return Ok(id);
    }
    if catalog.named(name).is_empty() && !is_container(global, name).await {
        return Ok(find_id(&|instance| matches_name(instance, name)).unwrap_or(name));
    }
    container_name(global, catalog, name).await
}

async fn is_container(global: &GlobalFlags, name: &str) -> bool {
    matches!(find_container(global, name, false).await, ContainerLookup::Found(_))
}

/// The container that stands for `name`. A container of that name comes before a service.
async fn container_name<'a>(global: &GlobalFlags, catalog: &'a Catalog, name: &'a str) -> Result<&'a str, Message> {
    if catalog.named(name).is_empty() || is_container(global, name).await {
        return Ok(name);
    }
    catalog.replica(name)
}

/// The state of the network, which is off without an engine in a cluster; `None` if the response is late.
pub(super) async fn fetch_report(global: &GlobalFlags) -> Option<NetworkReport> {
    let report = async { engine_client(global).ok()?.network_report(false).await.ok() };
    Some(timeout(ENGINE_TIMEOUT, report).await.ok()?.unwrap_or_default())
}

/// Notes on the explained containers that only their own host reaches, or whose host the mesh avoids.
pub(super) fn local_notes(report: &NetworkReport, evidence: &DiscoveryEvidence) -> Vec<Message> {
    let mut names: BTreeSet<&String> = evidence.instances.iter().map(|instance| &instance.name).collect();
    if let ContainerLookup::Found(container) = &evidence.container {
        names.insert(&container.name);
    }
    let notes = report.hosts.iter().flat_map(|host| {
        let local = host.local_containers.iter().filter(|name| names.contains(name));
        local.map(move |name| local_note(host, name))
    });
    let has_instance = |host: &&HostReport| evidence.instances.iter().any(|instance| instance.host == host.name);
    let avoided = report.hosts.iter().filter(has_instance).filter_map(|host| {
        let is_missed = report.hosts.iter().any(|other| other.unreachable.contains(&host.name));
        (is_missed || host.problem.is_some()).then(|| {
            message!(
                "lookups on other hosts omit {}, unless no instance would remain. See why: {}",
                host.name,
                Remedy::new("berth network check")
            )
        })
    });
    notes.chain(avoided).collect()
}
