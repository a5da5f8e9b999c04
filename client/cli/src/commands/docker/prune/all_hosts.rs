//! Prunes the images and the build cache of every host of a cluster, with one request for each host and kind.

use berth_sdk::EngineClient;
use berth_wire::cluster::HostDocument;
use berth_wire::message;
use berth_wire::size;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{PruneKind, confirmation_prompt, remove_unused};
use crate::args::{GlobalFlags, Output, PruneArgs};
use crate::commands::docker::containers::parse_filters;
use crate::commands::documents;
use crate::plumbing::exit::{FAILED, Failure, Outcome, error_message};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{confirm_removal, print, print_diagnostic, print_line};

/// The part of `/info` that only the cluster socket fills.
#[derive(Deserialize)]
struct HostSections {
    #[serde(rename = "SystemStatus")]
    lines: Option<Vec<Value>>,
}

/// What one host has freed.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PrunedHost {
    name: String,
    deleted: Vec<String>,
    /// Bytes; `None` if this kind was not pruned.
    images: Option<u64>,
    build_cache: Option<u64>,
    has_failed: bool,
}

pub(super) async fn is_cluster_socket(client: &EngineClient) -> Result<bool, Failure> {
    let sections: HostSections = documents::get(client, "/info").await?;
    Ok(sections.lines.is_some_and(|lines| !lines.is_empty()))
}

/// Prunes images or build cache. A host that fails is named and makes the exit code 1, but does not stop the others.
pub(super) async fn prune(global: &GlobalFlags, client: &EngineClient, args: &PruneArgs, kind: PruneKind) -> Outcome {
    // The cache keeps the layers of a built image on the disk. It cannot be filtered, so a filter spares it.
    let mut kinds = vec![(kind, args.all)];
    if kind == PruneKind::Images && parse_filters(&args.filter)?.is_empty() {
        kinds.push((PruneKind::BuildCache, args.all));
    }

    let hosts = client.hosts().await?;
    let prompt = confirmation_prompt(&kinds, &args.filter);
    if !args.force && !confirm_removal(&format!("{prompt}It does so on every host of the cluster.\n"))? {
        return Ok(0);
    }

    let mut pruned = Vec::new();
    for row in hosts {
        pruned.push(prune_host(client, &row.host, args, &kinds).await);
    }
    show(global, &pruned)?;
    Ok(if pruned.iter().any(|host| host.has_failed) {
        FAILED
    } else {
        0
    })
}

/// Stops at the host's first error, and prints it.
async fn prune_host(
    client: &EngineClient,
    host: &HostDocument,
    args: &PruneArgs,
    kinds: &[(PruneKind, bool)],
) -> PrunedHost {
    let mut args = args.clone();
    args.filter.push(format!("node={}", host.id));
    let mut pruned = PrunedHost {
        name: host.name.clone(),
        ..PrunedHost::default()
    };

    for &(kind, _) in kinds {
        let removed = match remove_unused(client, &args, kind).await {
            Ok(removed) => removed,
            Err(failure) => {
                let reason = failure.error.as_ref().map(error_message);
                print_diagnostic(message!("cannot prune host {}: {}", host.name, reason));
                pruned.has_failed = true;
                break;
            }
        };
        pruned.deleted.extend(removed.names);
        if kind == PruneKind::Images {
            pruned.images = Some(removed.bytes);
        } else {
            pruned.build_cache = Some(removed.bytes);
        }
    }
    pruned
}

fn show(global: &GlobalFlags, hosts: &[PrunedHost]) -> std::io::Result<()> {
    let sizes = hosts.iter().flat_map(|host| [host.images, host.build_cache]);
    let total: u64 = sizes.flatten().sum();
    if global.output == Output::Json {
        let deleted = Vec::from_iter(hosts.iter().flat_map(|host| &host.deleted));
        return print_line(&json!({ "Deleted": deleted, "SpaceReclaimed": total, "Hosts": hosts }).to_string());
    }

    let cell = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), size::decimal);
    let lines = hosts
        .iter()
        .map(|host| vec![host.name.clone(), cell(host.images), cell(host.build_cache)]);
    print(&format_table(&["HOST", "IMAGES", "BUILD CACHE"], lines))?;
    print_line(&format!("Total reclaimed space: {}", size::decimal(total)))
}
