//! Explains whether containers reach each other through the cluster network.

use std::collections::BTreeSet;

use berth_wire::network::{HostReport, NetworkReport, PathReport};
use tokio::time::timeout;

use super::engine::{ContainerLookup, ENGINE_TIMEOUT, find_container};
use super::explain::DiscoveryEvidence;
use super::services::Catalog;
use crate::args::{GlobalFlags, Output};
use crate::docker::cluster_network::local_note;
use crate::docker::containers::engine_client;
use crate::exit::{FAILED, Outcome};
use crate::terminal::{escape_as_single_line, print, print_line};

/// Runs `berth why TO --from FROM`. Exits with 1 if there is an obstacle.
pub(super) async fn explain_path(global: &GlobalFlags, to: &str, from: &str) -> Outcome {
    let client = engine_client(global)?;
    let catalog = Catalog::fetch(global).await;
    let to = container_name(global, &catalog, to).await;
    let path = match (to, container_name(global, &catalog, from).await) {
        (Ok(to), Ok(from)) => client.network_path(to, from).await?,
        (Err(message), _) | (_, Err(message)) => PathReport {
            reachable: false,
            message,
        },
    };
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&path)?)?,
        Output::Text => print(&escape_as_single_line(&path.message))?,
    }
    Ok(if path.reachable { 0 } else { FAILED })
}

/// The container that stands for `name`. A container of that name comes before a service.
async fn container_name<'a>(global: &GlobalFlags, catalog: &'a Catalog, name: &'a str) -> Result<&'a str, String> {
    if catalog.named(name).is_empty() || matches!(find_container(global, name, false).await, ContainerLookup::Found(_))
    {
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
pub(super) fn local_notes(report: &NetworkReport, evidence: &DiscoveryEvidence) -> Vec<String> {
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
            format!(
                "lookups on other hosts omit {}, unless no instance would remain: see berth network check",
                host.name
            )
        })
    });
    notes.chain(avoided).collect()
}
