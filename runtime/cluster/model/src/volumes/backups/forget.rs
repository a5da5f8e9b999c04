//! Decides `berth volume forget`, which deletes snapshots that retention would keep.

use std::collections::BTreeSet;

use berth_wire::backups::ForgetOrder;
use berth_wire::ids::CopyId;

use super::retention::recorded_snapshots;
use crate::causes::{BackupCause, Cause, RestoreCause};
use crate::schema::backups::{CLUSTER, Snapshot, cluster_copy};
use crate::schema::{CommandError, Scope, State};

/// A snapshot that an order selects.
struct Match<'a> {
    snapshot: &'a Snapshot,
    /// Whether it is the newest of an existing copy, or a record or a running restore relies on it.
    is_needed: bool,
}

/// Chooses among the snapshots that this cluster has saved. `snapshots` are sorted, newest first.
///
/// # Errors
/// A conflict if there is none, if a volume depends on the named one, or if the choice is not the confirmed one.
pub fn snapshots_to_forget(
    state: &State,
    snapshots: &[Snapshot],
    order: &ForgetOrder,
) -> Result<Vec<Snapshot>, CommandError> {
    state.require_readable(Scope::Backups)?;

    let matches = find_matches(state, snapshots, order);
    check_matches(state, order, &matches)?;

    let matched_ids = matches.iter().map(|found| &found.snapshot.id);
    if !order.confirmed.is_empty() && !matched_ids.eq(&order.confirmed) {
        let volume = order.volume.clone();
        return Err(CommandError::conflict(BackupCause::SnapshotsChanged { volume }));
    }
    Ok(matches.iter().map(|found| found.snapshot.clone()).collect())
}

/// The snapshots that a forget command selects for its volume: those with the command's ID prefix or, without a prefix,
/// the unneeded ones that have no data of an existing copy. `snapshots` must be newest first.
fn find_matches<'a>(state: &State, snapshots: &'a [Snapshot], order: &ForgetOrder) -> Vec<Match<'a>> {
    let name = &order.volume;
    let cluster = state.backups.saving().map(|setting| &setting.cluster);
    let exists = |copy: &CopyId| copy == cluster_copy() || state.backups.records.contains_key(copy);

    let mut relied_on = recorded_snapshots(&state.backups);
    for restore in state.restores.unfinished.values() {
        relied_on.extend(restore.volumes.values().map(|volume| volume.snapshot.as_str()));
    }

    let mut seen_copies = BTreeSet::new();
    let mut matches = Vec::new();
    for snapshot in snapshots.iter().filter(|snapshot| Some(&snapshot.cluster) == cluster) {
        let mut is_newest_of_a_copy = false;
        for copy in snapshot.copies().filter(|copy| exists(copy)) {
            is_newest_of_a_copy |= seen_copies.insert(copy);
        }
        let is_needed = is_newest_of_a_copy || relied_on.contains(snapshot.id.as_str());

        let is_requested_cluster_snapshot = name == CLUSTER && snapshot.copies().eq([cluster_copy()]);
        let has_name = snapshot.volume(name).is_some() || is_requested_cluster_snapshot;
        let is_selected = match &order.snapshot {
            Some(prefix) => !prefix.is_empty() && snapshot.id.starts_with(prefix),
            None => !is_needed && !snapshot.copies().any(exists),
        };
        if has_name && is_selected {
            matches.push(Match { snapshot, is_needed });
        }
    }
    matches
}

/// Checks that the order selects something, that its ID prefix is unique, and that nothing relies on what it selects.
fn check_matches(state: &State, order: &ForgetOrder, matches: &[Match<'_>]) -> Result<(), CommandError> {
    let mut records = state.backups.records_of(&order.volume);
    let has_unsaved_lost_copy = records.any(|(_, record)| state.is_host_lost(&record.host) && record.last.is_none());

    let volume = order.volume.clone();
    let cause: Cause = match (order.snapshot.clone(), matches) {
        (None, []) => BackupCause::NothingToForget { volume }.into(),
        (None, _) if has_unsaved_lost_copy => BackupCause::LostCopyMayNeedThem { volume }.into(),
        (Some(prefix), []) => BackupCause::NotSavedHere { volume, prefix }.into(),
        (Some(prefix), [_, _, ..]) => RestoreCause::AmbiguousSnapshot { volume, prefix }.into(),
        (Some(prefix), [only]) if only.is_needed => BackupCause::SnapshotNeeded { prefix }.into(),
        (None, _) | (Some(_), [_]) => return Ok(()),
    };
    Err(CommandError::Conflict(cause))
}

#[cfg(test)]
mod tests {
    use berth_wire::ids::HostId;

    use super::*;
    use crate::schema::backups::{Contents, SavedVolume};

    fn snapshot((id, cluster, copies): (&str, &str, &str)) -> Snapshot {
        let volumes = copies.split(' ').zip(["data", "wal"]).map(|(copy, name)| SavedVolume {
            name: name.to_owned(),
            copy: CopyId::new(copy),
            restored_from: None,
        });
        Snapshot {
            id: id.to_owned(),
            cluster: cluster.to_owned(),
            contents: Contents::Volumes(volumes.collect()),
            ..Snapshot::new(HostId::new("a"))
        }
    }

    #[test]
    fn only_own_snapshots_on_which_no_volume_depends_are_forgotten() {
        let mut state = State::default();
        for (name, document) in [
            ("setting", r#"{"cluster": "own", "is_saving": true}"#),
            ("records/live", r#"{"host": "a"}"#),
            ("records/restored", r#"{"host": "a", "last": {"snapshot": "origin"}}"#),
        ] {
            state.backups.apply(name, Some(document), 1).unwrap();
        }
        let snapshots = [
            ("newest", "own", "live"),
            ("shared", "own", "dead live"),
            ("dead1", "own", "dead"),
            ("dead2", "own", "dead gone"),
            ("origin", "own", "dead"),
            ("foreign", "parent", "dead"),
        ]
        .map(snapshot);
        let forget = |prefix: Option<&str>, confirmed: &str| {
            let order = ForgetOrder {
                volume: "data".to_owned(),
                snapshot: prefix.map(str::to_owned),
                confirmed: confirmed.split_whitespace().map(str::to_owned).collect(),
            };
            let chosen = snapshots_to_forget(&state, &snapshots, &order).unwrap_or_default();
            Vec::from_iter(chosen.into_iter().map(|one| one.id)).join(" ")
        };
        assert_eq!(
            ["", "dead1 dead2", "dead1"].map(|ids| forget(None, ids)),
            ["dead1 dead2", "dead1 dead2", ""]
        );
        assert_eq!(forget(Some("sh"), ""), "shared");
        for prefix in ["", "newest", "dead", "origin", "foreign"] {
            assert_eq!(forget(Some(prefix), ""), "", "{prefix}");
        }

        state
            .backups
            .apply("records/promoted", Some(r#"{"volume": "data", "host": "lost"}"#), 2)
            .unwrap();
        let order = ForgetOrder {
            volume: "data".to_owned(),
            ..ForgetOrder::default()
        };
        assert!(snapshots_to_forget(&state, &snapshots, &order).is_err());
    }
}
