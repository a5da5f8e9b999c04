//! Records the volumes of the old hosts as lost, including those that only the repository knows.

use std::collections::{BTreeMap, BTreeSet};

use super::{Draft, Recovery};
use crate::model::backups::{BackupRecord, BackupSuccess, CLUSTER, record_key};
use crate::model::{State, keys};
use crate::volumes::orders::record_removal;
use crate::volumes::{MovePhase, SlotVolumes};

pub(super) fn record_as_lost(draft: &mut Draft, recovery: &Recovery<'_>) {
    let old = draft.state.clone();
    for host in old.hosts.keys() {
        let removal = record_removal(&draft.state, host);
        draft.extend(removal.unwrap_or_default().writes);
    }
    let records = current_records(&old, recovery);
    for copy in old.backups.records.keys().filter(|copy| !records.contains_key(*copy)) {
        draft.delete(record_key(copy));
    }
    for (copy, record) in &records {
        draft.set(record_key(copy), record);
        if record.last.is_some() && draft.state.recorded_copy(&record.host, &record.volume).is_none() {
            let stored = draft.state.slot_volumes.get(&record.host);
            let mut slots = stored.map(|stored| SlotVolumes::clone(stored)).unwrap_or_default();
            slots.host_name.clone_from(&record.host_name);
            slots.volumes.entry(record.volume.clone()).or_default();
            draft.set(keys::document_key("slot-volumes", &record.host), &slots);
        }
    }
}

/// The records by copy ID, with what the repository has now. Each names the host on which slots expect the volume.
fn current_records(old: &State, recovery: &Recovery<'_>) -> BTreeMap<String, BackupRecord> {
    let mut records = BTreeMap::new();
    for (copy, stored) in old.backups.records.iter().filter(|(copy, _)| *copy != CLUSTER) {
        let mut record = BackupRecord::clone(stored);
        (record.last, record.failure) = (None, None);
        if let Some(moving) = old.volume_moves.get(&record.host)
            && moving.phase >= MovePhase::Committed
            && moving.volumes.contains(&record.volume)
        {
            record.host.clone_from(&moving.target);
            old.host_name(&moving.target).clone_into(&mut record.host_name);
        }
        records.insert(copy.clone(), record);
    }
    let mut replaced = BTreeSet::new();
    for snapshot in recovery
        .snapshots
        .iter()
        .rev()
        .filter(|one| recovery.setting.includes(&one.cluster))
    {
        let success = BackupSuccess {
            snapshot: snapshot.id.clone(),
            repository: recovery.setting.repository.clone(),
            time: snapshot.time,
            pause_ms: snapshot.pause_ms,
            warning: None,
        };
        // An earlier snapshot without a record is that of a volume that was removed.
        let is_later = snapshot.cluster == recovery.snapshot.cluster && snapshot.time >= recovery.snapshot.time;
        for volume in snapshot.volumes() {
            if is_later && !records.contains_key(&volume.copy) && !replaced.contains(&volume.copy) {
                let namesakes = || records.iter().filter(|(_, record)| record.volume == volume.name);
                let origin = namesakes().find(|(copy, _)| volume.restored_from.as_ref() == Some(*copy));
                let earlier = origin.or_else(|| namesakes().find(|(_, record)| record.host == snapshot.host));
                let earlier = earlier.map(|(copy, _)| copy.clone());
                let record = earlier.as_ref().and_then(|copy| records.remove(copy));
                let record = record.unwrap_or_else(|| BackupRecord {
                    volume: volume.name.clone(),
                    host: snapshot.host.clone(),
                    host_name: snapshot.host_name.clone(),
                    since: snapshot.time,
                    ..BackupRecord::default()
                });
                records.insert(volume.copy.clone(), record);
                replaced.extend(earlier);
            }
            if let Some(record) = records.get_mut(&volume.copy) {
                record.last = Some(success.clone());
            }
        }
    }
    // A restored copy without a snapshot of its own still has the one that it came from.
    let exists = |last: &BackupSuccess| recovery.snapshots.iter().any(|one| one.id == last.snapshot);
    for (copy, record) in records.iter_mut().filter(|(_, record)| record.last.is_none()) {
        record.last = old
            .backups
            .records
            .get(copy)
            .and_then(|stored| stored.last.clone())
            .filter(exists);
    }
    records
}
