//! Chooses the snapshot to recover from.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::clock::render_zulu;

use crate::model::backups::{Contents, Snapshot};
use crate::services::{ServiceError, error};

/// Enough to recognize a cluster by.
const MAX_NAMED_VOLUMES: usize = 3;

fn describe_volumes(snapshots: &[Snapshot], cluster: &str) -> String {
    let volumes = snapshots
        .iter()
        .filter(|one| one.cluster == cluster)
        .flat_map(Snapshot::volumes);
    let names: BTreeSet<&str> = volumes.map(|one| one.name.as_str()).collect();
    if names.is_empty() {
        return "no volumes".to_owned();
    }
    let first = Vec::from_iter(names.iter().copied().take(MAX_NAMED_VOLUMES)).join(" ");
    format!("volumes: {}, such as {first}", names.len())
}

/// The cluster snapshot whose ID begins with `wanted`, or else the newest. `snapshots` are newest first.
///
/// # Errors
/// If there is none, or several clusters have one. Not even a recovered cluster is preferred: it may be a drill's.
/// Nor is a store that `restore-quorum` has created, if the old one has saved later: it may have been given up.
pub fn choose_snapshot<'a>(snapshots: &'a [Snapshot], wanted: Option<&str>) -> Result<&'a Snapshot, ServiceError> {
    let all = || {
        snapshots
            .iter()
            .filter(|one| matches!(one.contents, Contents::Cluster { .. }))
    };
    let (mut epochs, mut newest) = (BTreeMap::<&String, i64>::new(), Vec::new());
    for one in all() {
        if epochs.get(&one.cluster) < Some(&one.epoch) {
            epochs.insert(&one.cluster, one.epoch);
            newest.push(one);
        }
    }
    let matching = match wanted {
        Some(wanted) => all().filter(|one| one.id.starts_with(wanted)).collect(),
        None => newest.clone(),
    };
    let list = |choices: &[&Snapshot]| {
        let lines = choices.iter().map(|one| {
            let time = render_zulu(one.time.saturating_mul(1_000_000_000), false);
            let is_replaced = one.epoch < epochs[&one.cluster];
            let note = if is_replaced {
                ", of a store that restore-quorum has replaced"
            } else {
                ""
            };
            let volumes = describe_volumes(snapshots, &one.cluster);
            format!("{} (by {} at {time}, {volumes}{note})", one.short_id(), one.host_name)
        });
        Vec::from_iter(lines).join(", ")
    };
    let (status, message) = match (&matching[..], wanted) {
        ([one], _) => return Ok(*one),
        _ if newest.is_empty() => (404, "the repository has no complete snapshot of a cluster".to_owned()),
        ([], _) => (
            404,
            format!("no snapshot of a cluster has that ID; the newest: {}", list(&newest)),
        ),
        (_, Some(_)) => (409, format!("several snapshots have such an ID: {}", list(&matching))),
        (_, None) => {
            let (count, list) = (newest.len(), list(&newest));
            (
                409,
                format!("the repository has {count} clusters, so choose with --snapshot; the newest of each: {list}"),
            )
        }
    };
    Err(error(status, message))
}
