//! Explains whether containers reach each other through the cluster network.

use std::collections::BTreeSet;

use berth_wire::network::NetworkReport;
use tokio::time::timeout;

use super::engine::{ContainerLookup, ENGINE_TIMEOUT};
use super::explain::DiscoveryEvidence;
use crate::args::{GlobalFlags, Output};
use crate::docker::cluster_network::local_note;
use crate::docker::containers::engine_client;
use crate::exit::{FAILED, Outcome};
use crate::terminal::{escape_as_single_line, print, print_line};

/// Runs `berth why TO --from FROM`. Exits with 1 if there is an obstacle.
pub(super) async fn explain_path(global: &GlobalFlags, to: &str, from: &str) -> Outcome {
    let path = engine_client(global)?.network_path(to, from).await?;
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&path)?)?,
        Output::Text => print(&escape_as_single_line(&path.message))?,
    }
    Ok(if path.reachable { 0 } else { FAILED })
}

/// The state of the network; `None` if no engine reports it in time.
pub(super) async fn fetch_report(global: &GlobalFlags) -> Option<NetworkReport> {
    let client = engine_client(global).ok()?;
    timeout(ENGINE_TIMEOUT, client.network_report(false)).await.ok()?.ok()
}

/// One note for each of the explained containers that only its own host reaches.
pub(super) fn local_notes(report: &NetworkReport, evidence: &DiscoveryEvidence) -> Vec<String> {
    let mut names: BTreeSet<&String> = evidence.instances.iter().map(|instance| &instance.name).collect();
    if let ContainerLookup::Found(container) = &evidence.container {
        names.insert(&container.name);
    }
    let notes = report.hosts.iter().flat_map(|host| {
        let local = host.local_containers.iter().filter(|name| names.contains(name));
        local.map(move |name| local_note(host, name))
    });
    notes.collect()
}
