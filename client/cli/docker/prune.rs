//! `prune` of all kinds: removes what nobody uses, after a question where a person can answer it.

use serde_json::json;

use crate::args::{Global, Output, PruneArgs, SystemPruneArgs};
use crate::docker::containers::{client, filters};
use crate::docker::output;
use crate::exit::{Failure, Outcome};
use crate::terminal::{agrees, print_line};

/// What is removed when nobody uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prune {
    Containers,
    Images,
    Volumes,
    Networks,
}

/// Names of what was removed, and the bytes that it took.
struct Removed {
    names: Vec<String>,
    bytes: u64,
}

async fn remove_unused(global: &Global, args: &PruneArgs, what: Prune) -> Result<Removed, Failure> {
    let client = client(global)?;
    let mut wanted = filters(&args.filter)?;
    Ok(match what {
        Prune::Containers => {
            let pruned = client.prune_containers(&wanted).await?;
            Removed {
                names: pruned.containers_deleted.unwrap_or_default(),
                bytes: pruned.space_reclaimed,
            }
        }
        Prune::Images => {
            let dangling = if args.all { "false" } else { "true" };
            wanted.push(("dangling".to_owned(), dangling.to_owned()));
            let pruned = client.prune_images(&wanted).await?;
            let items = pruned.images_deleted.unwrap_or_default();
            Removed {
                names: items
                    .into_iter()
                    .filter_map(|item| item.deleted.or(item.untagged))
                    .collect(),
                bytes: pruned.space_reclaimed,
            }
        }
        Prune::Volumes => {
            if args.all {
                wanted.push(("all".to_owned(), "true".to_owned()));
            }
            let pruned = client.prune_volumes(&wanted).await?;
            Removed {
                names: pruned.volumes_deleted.unwrap_or_default(),
                bytes: pruned.space_reclaimed,
            }
        }
        Prune::Networks => Removed {
            names: client.prune_networks(&wanted).await?,
            bytes: 0,
        },
    })
}

impl Prune {
    /// What goes, in docker's words.
    fn words(self, all: bool) -> &'static str {
        match (self, all) {
            (Prune::Containers, _) => "all stopped containers",
            (Prune::Images, false) => "all dangling images",
            (Prune::Images, true) => "all images without at least one container associated to them",
            (Prune::Volumes, false) => "all anonymous volumes not used by at least one container",
            (Prune::Volumes, true) => {
                "all volumes not used by at least one container, named ones with their data included"
            }
            (Prune::Networks, _) => "all networks not used by at least one container",
        }
    }
}

/// What a person is asked before anything goes.
fn question(kinds: &[(Prune, bool)], filters: &[String]) -> String {
    let line = |text: &str| format!("  - {text}\n");
    let kinds: String = kinds.iter().map(|(kind, all)| line(kind.words(*all))).collect();
    let filters: String = filters.iter().map(|filter| line(filter)).collect();
    let only = if filters.is_empty() {
        ""
    } else {
        "\nOnly what matches:\n"
    };
    format!("WARNING! This will remove:\n{kinds}{only}{filters}\n")
}

pub(crate) async fn prune(global: &Global, args: &PruneArgs, what: Prune) -> Outcome {
    if !args.force && !agrees(&question(&[(what, args.all)], &args.filter))? {
        return Ok(0);
    }
    let removed = remove_unused(global, args, what).await?;
    show_removed(global, &removed)
}

pub(crate) async fn prune_all(global: &Global, args: &SystemPruneArgs) -> Outcome {
    let mut kinds = vec![
        (Prune::Containers, false),
        (Prune::Networks, false),
        (Prune::Images, args.prune.all),
    ];
    if args.volumes {
        // Those with a name are never meant here.
        kinds.insert(1, (Prune::Volumes, false));
    }
    if !args.prune.force && !agrees(&question(&kinds, &args.prune.filter))? {
        return Ok(0);
    }
    let mut removed = Removed {
        names: Vec::new(),
        bytes: 0,
    };
    for (kind, all) in kinds {
        let args = PruneArgs {
            all,
            ..args.prune.clone()
        };
        let more = remove_unused(global, &args, kind).await?;
        removed.names.extend(more.names);
        removed.bytes = removed.bytes.saturating_add(more.bytes);
    }
    show_removed(global, &removed)
}

fn show_removed(global: &Global, removed: &Removed) -> Outcome {
    if global.output == Output::Json {
        let document = json!({ "Deleted": removed.names, "SpaceReclaimed": removed.bytes });
        print_line(&document.to_string())?;
        return Ok(0);
    }
    for name in &removed.names {
        print_line(name)?;
    }
    let bytes = i64::try_from(removed.bytes).unwrap_or(i64::MAX);
    print_line(&format!("Total reclaimed space: {}", output::size(bytes)))?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::{Prune, question};

    #[test]
    fn a_person_reads_what_will_go() {
        let asked = question(
            &[
                (Prune::Containers, false),
                (Prune::Volumes, true),
                (Prune::Images, false),
            ],
            &["until=24h".to_owned()],
        );
        assert_eq!(
            asked,
            "WARNING! This will remove:\n  - all stopped containers\n  - all volumes not used by at least one container, named \
             ones with their data included\n  - all dangling images\n\nOnly what matches:\n  - until=24h\n\n"
        );
    }
}
