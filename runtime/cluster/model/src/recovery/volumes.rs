//! Records the volumes of the old hosts as lost, including those that only the repository knows.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::ids::CopyId;

use super::{Draft, Recovery};
use crate::causes::RecoveryCause;
use crate::schema::backups::{BackupRecord, BackupSuccess, Contents, SavedVolume, Snapshot, cluster_copy, record_key};
use crate::schema::{State, keys};
use crate::volumes::orders::record_removal;
use crate::volumes::successions::Lineage;
use crate::volumes::{MovePhase, SlotVolumes};

/// Leaves the draft's volumes as after the removal of all old hosts, each with its newest snapshot. Returns warnings.
pub(super) fn record_as_lost(draft: &mut Draft, recovery: &Recovery<'_>) -> Vec<RecoveryCause> {
    let lineage = Lineage::new(&draft.state, recovery.setting, recovery.snapshots, recovery.successions);
    apply_successions(draft, &lineage);

    let old = draft.state.clone();
    for host in old.hosts.keys() {
        let removal = record_removal(&draft.state, host);
        draft.extend(removal.unwrap_or_default().writes);
    }

    let mut records = known_records(&old, recovery);
    let mut warnings = apply_snapshots(&mut records, &old, recovery);
    for copy in old.backups.records.keys().filter(|copy| !records.contains_key(*copy)) {
        draft.delete(record_key(copy));
    }
    for (copy, record) in &records {
        draft.set(record_key(copy), record);
        if record.last.is_some() {
            ensure_recorded(draft, record);
        }
    }

    // Apply them again: the snapshots may have just added copies that were later replaced too.
    apply_successions(draft, &lineage);

    // Warn if an older cluster snapshot was chosen: the volumes return from their newest snapshots all the same.
    let chosen = recovery.snapshot;
    let has_newer_state = recovery.snapshots.iter().any(|other| {
        matches!(other.contents, Contents::Cluster { .. })
            && other.cluster == chosen.cluster
            && other.time > chosen.time
    });
    let mut last_snapshots = records.values().filter_map(|record| record.last.as_ref());
    if has_newer_state && last_snapshots.any(|last| last.time > chosen.time) {
        warnings.push(RecoveryCause::DataNewerThanServices);
    }
    warnings
}

/// Adds a saved copy to its host's [`SlotVolumes`], unless it is there.
fn ensure_recorded(draft: &mut Draft, record: &BackupRecord) {
    if draft.state.recorded_copy(&record.host, &record.volume).is_some() {
        return;
    }
    let stored = draft.state.slot_volumes.get(&record.host);
    let mut slots = stored.map(|stored| SlotVolumes::clone(stored)).unwrap_or_default();
    slots.host_name.clone_from(&record.host_name);
    slots.volumes.entry(record.volume.clone()).or_default();
    draft.set(keys::document_key("slot-volumes", &record.host), &slots);
}

/// Adds the restores and promotions that the draft has missed, with at most as many corrections as it has records.
fn apply_successions(draft: &mut Draft, lineage: &Lineage<'_>) {
    for _ in 0..draft.state.backups.records.len() {
        let Some((transaction, _)) = lineage.next_correction(&draft.state) else {
            return;
        };
        draft.extend(transaction.writes);
    }
}

/// The stored records by copy ID. Each names the host on which slots expect the volume.
fn known_records(old: &State, recovery: &Recovery<'_>) -> BTreeMap<CopyId, BackupRecord> {
    let mut records = BTreeMap::new();
    let exists = |last: &BackupSuccess| recovery.snapshots.iter().any(|snapshot| snapshot.id == last.snapshot);
    for (copy, stored) in &old.backups.records {
        if copy == cluster_copy() || old.is_superseded(copy) {
            continue;
        }

        let mut record = BackupRecord::clone(stored);
        record.failure = None;
        // A restored copy without a snapshot of its own still has the one that it came from.
        record.last = record.last.filter(exists).map(|last| BackupSuccess {
            repository: recovery.setting.repository.clone(),
            ..last
        });

        if let Some(moving) = old.volume_moves.get(&record.host)
            && moving.phase >= MovePhase::Committed
            && moving.volumes.contains(&record.volume)
        {
            record.host.clone_from(&moving.target);
            old.host_name(&moving.target).clone_into(&mut record.host_name);
        }
        records.insert(copy.clone(), record);
    }
    records
}

/// Gives each record its newest snapshot in the repository, and adds records for the copies that were first saved after
/// the chosen cluster snapshot.
///
/// A new copy that merely has the name and host of a saved one gets a warning instead, since it may be an empty volume
/// that was created by mistake.
fn apply_snapshots(
    records: &mut BTreeMap<CopyId, BackupRecord>,
    old: &State,
    recovery: &Recovery<'_>,
) -> Vec<RecoveryCause> {
    let chosen = recovery.snapshot;
    let mut replaced = BTreeSet::new();
    let mut warnings = BTreeMap::new();

    let oldest_first = recovery.snapshots.iter().rev();
    for snapshot in oldest_first.filter(|snapshot| recovery.setting.includes(&snapshot.cluster)) {
        // Only later snapshots add records: an earlier one without a record is that of a removed volume.
        let is_later = snapshot.cluster == chosen.cluster && snapshot.time >= chosen.time;
        for volume in snapshot.volumes() {
            let copy = &volume.copy;
            let is_known = records.contains_key(copy) || replaced.contains(copy);
            if is_later && !is_known && !old.is_superseded(copy) {
                let warning_key = (&volume.name, &snapshot.host_name);
                let predecessor = find_predecessor(records, snapshot, volume);

                // Only a restore replaces a saved copy that the chosen snapshot has known.
                let was_saved = |record: &BackupRecord| record.last.is_some() && record.since <= chosen.time;
                if volume.restored_from.is_none() && predecessor.as_ref().is_some_and(|id| was_saved(&records[id])) {
                    let warning = RecoveryCause::LaterNamesake {
                        volume: volume.name.clone(),
                        host_name: snapshot.host_name.clone(),
                        snapshot: snapshot.short_id().into(),
                    };
                    warnings.insert(warning_key, warning);
                    continue;
                }

                warnings.remove(&warning_key);
                let inherited = predecessor.as_ref().and_then(|id| records.remove(id));
                records.insert(
                    copy.clone(),
                    inherited.unwrap_or_else(|| first_record(snapshot, volume)),
                );
                replaced.extend(predecessor);
            }

            if let Some(record) = records.get_mut(copy) {
                record.last = Some(BackupSuccess {
                    snapshot: snapshot.id.clone(),
                    repository: recovery.setting.repository.clone(),
                    time: snapshot.time,
                    pause_ms: snapshot.pause_ms,
                    ..BackupSuccess::default()
                });
            }
        }
    }
    warnings.into_values().collect()
}

/// The recorded copy whose place a saved one may have taken: that which it was restored from, or else the one of its
/// name on its host.
fn find_predecessor(
    records: &BTreeMap<CopyId, BackupRecord>,
    snapshot: &Snapshot,
    volume: &SavedVolume,
) -> Option<CopyId> {
    let namesakes = || records.iter().filter(|(_, record)| record.volume == volume.name);
    let origin = namesakes().find(|(copy, _)| volume.restored_from.as_ref() == Some(*copy));
    let (copy, _) = origin.or_else(|| namesakes().find(|(_, record)| record.host == snapshot.host))?;
    Some(copy.clone())
}

fn first_record(snapshot: &Snapshot, volume: &SavedVolume) -> BackupRecord {
    BackupRecord {
        volume: volume.name.clone(),
        host_name: snapshot.host_name.clone(),
        since: snapshot.time,
        ..BackupRecord::new(snapshot.host.clone())
    }
}
