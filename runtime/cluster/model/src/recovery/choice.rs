//! Chooses the snapshot to recover from.

use std::collections::BTreeMap;

use crate::causes::{ClusterSnapshot, RecoveryCause};
use crate::schema::CommandError;
use crate::schema::backups::{Contents, Snapshot};

/// The cluster snapshot whose ID begins with `wanted`, or else the newest. `snapshots` are newest first.
///
/// # Errors
/// If no snapshot matches, or several do. Without `wanted`, the operator must choose among several clusters, since
/// even a recovered one may only be a drill. The same holds if a store has saved later than the successor that
/// `restore-quorum` created for it, since that successor may have been given up.
pub fn choose_snapshot<'a>(snapshots: &'a [Snapshot], wanted: Option<&str>) -> Result<&'a Snapshot, CommandError> {
    let cluster_snapshots = || {
        snapshots
            .iter()
            .filter(|snapshot| matches!(snapshot.contents, Contents::Cluster { .. }))
    };

    // Each cluster's newest snapshot, and then any older one of a store with a later epoch.
    let mut latest_epochs = BTreeMap::<&String, i64>::new();
    let mut newest = Vec::new();
    for snapshot in cluster_snapshots() {
        if latest_epochs
            .get(&snapshot.cluster)
            .is_none_or(|epoch| *epoch < snapshot.epoch)
        {
            latest_epochs.insert(&snapshot.cluster, snapshot.epoch);
            newest.push(snapshot);
        }
    }

    let matching = match wanted {
        Some(prefix) => cluster_snapshots()
            .filter(|snapshot| snapshot.id.starts_with(prefix))
            .collect(),
        None => newest.clone(),
    };
    let describe = |choices: &[&Snapshot]| {
        let choices = choices.iter();
        Vec::from_iter(choices.map(|choice| describe_choice(choice, snapshots, latest_epochs[&choice.cluster])))
    };
    match (&matching[..], wanted) {
        ([only], _) => Ok(*only),
        _ if newest.is_empty() => Err(CommandError::not_found(RecoveryCause::NoClusterSnapshot)),
        ([], _) => Err(CommandError::not_found(RecoveryCause::UnknownClusterSnapshot {
            newest: describe(&newest),
        })),
        (_, Some(_)) => Err(CommandError::conflict(RecoveryCause::AmbiguousClusterSnapshot {
            matching: describe(&matching),
        })),
        (_, None) => Err(CommandError::conflict(RecoveryCause::SeveralClusters {
            newest: describe(&newest),
        })),
    }
}

/// `latest_epoch` is the highest among the snapshots of the choice's cluster.
fn describe_choice(choice: &Snapshot, snapshots: &[Snapshot], latest_epoch: i64) -> ClusterSnapshot {
    let of_cluster = snapshots.iter().filter(|snapshot| snapshot.cluster == choice.cluster);
    ClusterSnapshot {
        short_id: choice.short_id().into(),
        host_name: choice.host_name.clone(),
        time: choice.time,
        volumes: of_cluster
            .flat_map(Snapshot::volumes)
            .map(|volume| volume.name.clone())
            .collect(),
        is_replaced: choice.epoch < latest_epoch,
    }
}
