//! The `prune` commands: remove unused objects, asking for confirmation on a terminal.

mod all_hosts;

use berth_sdk::EngineClient;
use berth_wire::size;
use serde_json::json;

use crate::args::{BuilderPruneArgs, GlobalFlags, Output, PruneArgs, SystemPruneArgs};
use crate::commands::docker::containers::{engine_client, parse_filters};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{confirm_removal, print_line};

/// The kind of object to prune.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PruneKind {
    Containers,
    Images,
    Volumes,
    Networks,
    BuildCache,
}

/// Names of the pruned objects and the bytes reclaimed.
struct PruneSummary {
    names: Vec<String>,
    bytes: u64,
}

/// Has the engine remove the unused objects of one kind.
async fn remove_unused(client: &EngineClient, args: &PruneArgs, kind: PruneKind) -> Result<PruneSummary, Failure> {
    let mut prune_filters = parse_filters(&args.filter)?;
    let has_filter = |name: &str| prune_filters.iter().any(|(key, _)| key == name);

    // The user's own filter wins over the one that stands for `--all`.
    Ok(match kind {
        PruneKind::Containers => {
            let pruned = client.prune_containers(&prune_filters).await?;
            PruneSummary {
                names: pruned.containers_deleted.unwrap_or_default(),
                bytes: pruned.space_reclaimed,
            }
        }
        PruneKind::Images => {
            if !has_filter("dangling") {
                prune_filters.push(("dangling".to_owned(), (!args.all).to_string()));
            }
            let pruned = client.prune_images(&prune_filters).await?;
            let items = pruned.images_deleted.unwrap_or_default();
            PruneSummary {
                names: items
                    .into_iter()
                    .filter_map(|item| item.deleted.or(item.untagged))
                    .collect(),
                bytes: pruned.space_reclaimed,
            }
        }
        PruneKind::Volumes => {
            if args.all && !has_filter("all") {
                prune_filters.push(("all".to_owned(), "true".to_owned()));
            }
            let pruned = client.prune_volumes(&prune_filters).await?;
            PruneSummary {
                names: pruned.volumes_deleted.unwrap_or_default(),
                bytes: pruned.space_reclaimed,
            }
        }
        PruneKind::Networks => PruneSummary {
            names: client.prune_networks(&prune_filters).await?,
            bytes: 0,
        },
        PruneKind::BuildCache => {
            let pruned = client.prune_build_cache(&prune_filters).await?;
            PruneSummary {
                names: pruned.caches_deleted.unwrap_or_default(),
                bytes: pruned.space_reclaimed,
            }
        }
    })
}

fn is_node_filter(filter: &str) -> bool {
    filter.starts_with("node=")
}

impl PruneKind {
    /// Describes the objects to be removed, in docker's wording.
    fn description(self, all: bool) -> &'static str {
        match (self, all) {
            (PruneKind::Containers, _) => "all stopped containers",
            (PruneKind::Images, false) => "all dangling images",
            (PruneKind::Images, true) => "all images without at least one container associated to them",
            (PruneKind::Volumes, false) => "all anonymous volumes not used by at least one container",
            (PruneKind::Volumes, true) => {
                "all volumes not used by at least one container, named ones with their data included"
            }
            (PruneKind::Networks, _) => "all networks not used by at least one container",
            (PruneKind::BuildCache, _) => "all build cache",
        }
    }
}

/// The confirmation prompt shown before pruning.
fn confirmation_prompt(kinds: &[(PruneKind, bool)], filters: &[String]) -> String {
    let line = |text: &str| format!("  - {text}\n");
    let kinds: String = kinds.iter().map(|(kind, all)| line(kind.description(*all))).collect();
    let filters: String = filters.iter().map(|filter| line(filter)).collect();
    let only = if filters.is_empty() {
        ""
    } else {
        "\nOnly what matches:\n"
    };
    format!("WARNING! This will remove:\n{kinds}{only}{filters}\n")
}

pub(crate) async fn prune(global: &GlobalFlags, args: &PruneArgs, kind: PruneKind) -> Outcome {
    let client = engine_client(global)?;
    // A container or volume that is unused on one host may be the only one of its kind, so their prunes name a host.
    let may_span_hosts = matches!(kind, PruneKind::Images | PruneKind::BuildCache);
    let names_host = args.filter.iter().any(|filter| is_node_filter(filter));
    if may_span_hosts && !names_host && all_hosts::is_cluster_socket(&client).await? {
        return all_hosts::prune(global, &client, args, kind).await;
    }

    if !args.force && !confirm_removal(&confirmation_prompt(&[(kind, args.all)], &args.filter))? {
        return Ok(0);
    }
    let removed = remove_unused(&client, args, kind).await?;
    show_removed(global, &removed)
}

/// `berth builder prune`.
pub(crate) async fn prune_builder(global: &GlobalFlags, args: &BuilderPruneArgs) -> Outcome {
    if let Some(filter) = args.filter.iter().find(|filter| !is_node_filter(filter)) {
        return Err(Failure::usage(format!(
            "--filter {filter:?}: a host's build cache is removed as a whole, so the only filter is node=NAME"
        )));
    }
    let args = PruneArgs {
        all: args.all,
        filter: args.filter.clone(),
        force: args.force,
    };
    prune(global, &args, PruneKind::BuildCache).await
}

/// `berth system prune`: asks for confirmation unless forced, then prunes each kind in turn.
pub(crate) async fn prune_all(global: &GlobalFlags, args: &SystemPruneArgs) -> Outcome {
    // Each kind has its own value of `--all`.
    let mut kinds = vec![
        (PruneKind::Containers, false),
        (PruneKind::Networks, false),
        (PruneKind::Images, args.prune.all),
    ];
    if args.volumes {
        // `system prune` never removes named volumes.
        kinds.insert(1, (PruneKind::Volumes, false));
    }

    if !args.prune.force && !confirm_removal(&confirmation_prompt(&kinds, &args.prune.filter))? {
        return Ok(0);
    }

    let client = engine_client(global)?;
    let mut removed = PruneSummary {
        names: Vec::new(),
        bytes: 0,
    };
    for (kind, all) in kinds {
        let args = PruneArgs {
            all,
            ..args.prune.clone()
        };
        let more = remove_unused(&client, &args, kind).await?;
        removed.names.extend(more.names);
        removed.bytes = removed.bytes.saturating_add(more.bytes);
    }
    show_removed(global, &removed)
}

fn show_removed(global: &GlobalFlags, removed: &PruneSummary) -> Outcome {
    if global.output == Output::Json {
        let document = json!({ "Deleted": removed.names, "SpaceReclaimed": removed.bytes });
        print_line(&document.to_string())?;
        return Ok(0);
    }
    for name in &removed.names {
        print_line(name)?;
    }
    print_line(&format!("Total reclaimed space: {}", size::decimal(removed.bytes)))?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::{PruneKind, confirmation_prompt};

    #[test]
    fn prompt_lists_the_kinds_and_filters_to_prune() {
        let prompt = confirmation_prompt(
            &[
                (PruneKind::Containers, false),
                (PruneKind::Volumes, true),
                (PruneKind::Images, false),
            ],
            &["until=24h".to_owned()],
        );
        assert_eq!(
            prompt,
            "WARNING! This will remove:\n  - all stopped containers\n  - all volumes not used by at least one container, named \
             ones with their data included\n  - all dangling images\n\nOnly what matches:\n  - until=24h\n\n"
        );
    }
}
