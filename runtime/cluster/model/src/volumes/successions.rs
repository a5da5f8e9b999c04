//! Records that one copy has taken the place of another without a restore in this store: by a promotion, or at a time
//! that a recovered store has missed. Such a record is a finished restore, so a host that returns sets its copy aside.
//!
//! A *copy* is one instance of a volume's data, with an ID that survives moves. A *promotion* makes another existing
//! copy the current one.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::ids::{CopyId, HostId};
use berth_wire::message::Message;
use berth_wire::transaction::Transaction;

use super::VolumeMove;
use super::records::Records;
use crate::causes::VolumeCause;
use crate::schema::backups::{BackupRecord, BackupSuccess, Setting, Snapshot, Succession, record_key};
use crate::schema::restores::{RestorePhase, RestoredVolume, VolumeRestore};
use crate::schema::{State, TransactionBuilder, keys};

/// The record of `new`, which replaces a copy on the host `source`. `old` is that copy's ID, if it is known.
pub(super) fn as_restore(new: &Succession, source: &HostId, old: Option<&CopyId>) -> VolumeRestore {
    let copy = new.copy.as_str();
    let volume = RestoredVolume {
        copy: Some(new.copy.clone()),
        snapshot: new.snapshot.clone(),
        saved_name: new.name.clone(),
        replaced: [(source.clone(), old.cloned())].into(),
        ..RestoredVolume::default()
    };
    // The first digits of a restored copy's ID are those of its restore, which may have had further volumes.
    let id = copy.get(copy.len().saturating_sub(VolumeMove::ID_LEN)..);
    VolumeRestore {
        id: id.unwrap_or_default().to_owned(),
        source: Some(source.clone()),
        target: Some(new.host.clone()),
        volumes: [(new.name.clone(), volume)].into(),
        phase: RestorePhase::Done,
        unreleased: (*source != new.host).then(|| source.clone()).into_iter().collect(),
        ..VolumeRestore::default()
    }
}

/// Stores `restore`, and hands the users and the backup record of the replaced copy on to the `new` one. `last` is the
/// snapshot that counts as the new copy's latest until it has been saved itself.
pub(super) fn hand_over(
    state: &State,
    new: &Succession,
    restore: &VolumeRestore,
    last: Option<BackupSuccess>,
) -> Transaction {
    let mut records = Records::after_restore(state, restore);
    // Until its host reports it, the new copy must not pass for one that was pruned.
    if records.get(&new.host, &new.name).is_some() && state.reports_volume(&new.host, &new.name) != Some(true) {
        records.edit(&new.host, &new.name).has_vanished = true;
    }
    records.name_host(&new.host, &new.host_name);

    let changes = records.into_transaction(TransactionBuilder::default());
    let mut writes = TransactionBuilder(changes.unwrap_or_default());
    writes.set(keys::volume_restore(&restore.id), restore);

    for (copy, old) in state.backups.records_of(&new.name) {
        let is_replaced = restore.is_from(&old.host) || restore.volumes[&new.name].supersedes(copy);
        if is_replaced && *copy != new.copy {
            writes.replace(record_key(copy), Some(old), None);
        }
    }
    write_backup_record(state, new, last, &mut writes);

    // Cancel any running restore of the replaced copy, which would otherwise overwrite the new one.
    for other in state.restores.unfinished.values() {
        if other.volumes.contains_key(&new.name) && other.source == restore.source {
            writes.delete(keys::volume_restore(&other.id));
        }
    }
    writes.build()
}

/// Gives the new copy a backup record with `last`, unless it has a snapshot of its own or backups are not set up.
fn write_backup_record(state: &State, new: &Succession, last: Option<BackupSuccess>, writes: &mut TransactionBuilder) {
    let stored = state.backups.records.get(&new.copy);
    let record = match stored {
        // The copy's host may have begun its record already.
        Some(stored) if stored.last.is_none() && last.is_some() => BackupRecord {
            last,
            ..BackupRecord::clone(stored)
        },
        None if state.backups.setting.is_some() => BackupRecord {
            volume: new.name.clone(),
            host_name: new.host_name.clone(),
            since: new.time,
            last,
            ..BackupRecord::new(new.host.clone())
        },
        Some(_) | None => return,
    };
    writes.replace(record_key(&new.copy), stored, Some(&record));
}

/// What a repository says about the copies of one cluster and its ancestors.
#[derive(Debug)]
pub struct Lineage<'a> {
    setting: &'a Setting,
    /// The newest snapshot of each copy.
    newest: BTreeMap<&'a CopyId, &'a Snapshot>,
    snapshots: &'a [Snapshot],
    /// By the ID of the superseded copy.
    successors: BTreeMap<CopyId, Succession>,
}

impl<'a> Lineage<'a> {
    /// Works out which copy (one instance of a volume's data) has replaced which, by a restore from a snapshot or by a
    /// promotion, which makes another existing copy the current one.
    ///
    /// Both leave one of the `entries` in the backup repository. Where that is missing, `restored_from`,
    /// which is read from a snapshot's tags, stands in for it. `snapshots` are newest first. `setting` is the
    /// cluster's backup configuration.
    #[must_use]
    pub fn new(state: &State, setting: &'a Setting, snapshots: &'a [Snapshot], entries: &[Succession]) -> Self {
        // A repository may be shared. Only this cluster and those that it was recovered from count.
        let oldest_first = || {
            snapshots
                .iter()
                .rev()
                .filter(|snapshot| setting.includes(&snapshot.cluster))
        };
        let mut newest = BTreeMap::new();
        for snapshot in oldest_first() {
            newest.extend(snapshot.volumes().iter().map(|volume| (&volume.copy, snapshot)));
        }

        // The first snapshot of a restored copy names its origin. It counts only if that copy has neither an entry in
        // the repository nor a backup record in the cluster's store.
        let mut successions = Vec::new();
        let mut known: BTreeSet<&CopyId> = entries.iter().map(|entry| &entry.copy).collect();
        known.extend(state.backups.records.keys());
        for snapshot in oldest_first() {
            for volume in snapshot.volumes() {
                let Some(origin) = &volume.restored_from else { continue };
                let is_first_sight = known.insert(&volume.copy);
                // An origin that was saved again later was not replaced: it lives on as another replica's copy.
                if is_first_sight && newest.get(origin).is_none_or(|last| last.time <= snapshot.time) {
                    successions.push(Succession {
                        name: volume.name.clone(),
                        host_name: snapshot.host_name.clone(),
                        time: snapshot.time,
                        superseded: vec![origin.clone()],
                        ..Succession::new(volume.copy.clone(), snapshot.host.clone())
                    });
                }
            }
        }
        successions.extend(entries.iter().filter(|entry| setting.includes(&entry.cluster)).cloned());

        // Of several successors of one copy, the latest counts.
        let mut successors = BTreeMap::<CopyId, Succession>::new();
        for new in successions {
            for old in &new.superseded {
                if successors.get(old).is_none_or(|other| other.time <= new.time) {
                    successors.insert(old.clone(), new.clone());
                }
            }
        }

        Self {
            setting,
            newest,
            snapshots,
            successors,
        }
    }

    /// The last copy in the line that follows this one; `None` if there is none, or the line returns to it.
    fn heir_of(&self, copy: &CopyId) -> Option<&Succession> {
        let mut heir = self.successors.get(copy)?;
        let mut seen = BTreeSet::from([copy]);
        while let Some(next) = self.successors.get(&heir.copy).filter(|next| next.time >= heir.time) {
            if !seen.insert(&heir.copy) {
                break;
            }
            heir = next;
        }
        (heir.copy != *copy).then_some(heir)
    }

    /// The next write that adds to a store what it has missed, perhaps with a line for the operator.
    #[must_use]
    pub fn next_correction(&self, state: &State) -> Option<(Transaction, Option<Message>)> {
        if let Some((writes, note)) = self.next_succession(state) {
            return Some((writes, Some(note.into())));
        }
        Some((self.next_first_snapshot(state)?, None))
    }

    /// Without its snapshot, a copy's record would end with its host.
    fn next_first_snapshot(&self, state: &State) -> Option<Transaction> {
        let mut unsaved = state.backups.records.iter().filter(|(_, record)| record.last.is_none());
        let (copy, old, snapshot) = unsaved.find_map(|(copy, old)| Some((copy, old, *self.newest.get(copy)?)))?;
        let new = BackupRecord {
            last: Some(self.as_success(snapshot)),
            ..BackupRecord::clone(old)
        };
        let mut writes = TransactionBuilder::default();
        writes.replace(record_key(copy), Some(old), Some(&new));
        Some(writes.build())
    }

    fn as_success(&self, snapshot: &Snapshot) -> BackupSuccess {
        BackupSuccess {
            snapshot: snapshot.id.clone(),
            repository: self.setting.repository.clone(),
            time: snapshot.time,
            ..BackupSuccess::default()
        }
    }

    /// Corrects a store that takes a superseded copy for current.
    fn next_succession(&self, state: &State) -> Option<(Transaction, VolumeCause)> {
        let (old_copy, old_record, mut new) = state.backups.records.iter().find_map(|(copy, record)| {
            let new = self.heir_of(copy).filter(|new| new.name == record.volume)?;
            Some((copy, record, new.clone()))
        })?;

        // The new copy may have moved since.
        let newest = self.newest.get(&new.copy).copied();
        if let Some(record) = state.backups.records.get(&new.copy) {
            new.host.clone_from(&record.host);
            new.host_name.clone_from(&record.host_name);
        } else if let Some(snapshot) = newest {
            new.host.clone_from(&snapshot.host);
            new.host_name.clone_from(&snapshot.host_name);
        }

        let origin = self.snapshots.iter().find(|snapshot| snapshot.id == new.snapshot);
        let last = newest.or(origin).map(|snapshot| self.as_success(snapshot));
        let restore = as_restore(&new, &old_record.host, Some(old_copy));
        let note = VolumeCause::SuccessorFound {
            volume: new.name.clone(),
            from: state.host_name(&old_record.host).into(),
            to: new.host_name.clone(),
        };
        Some((hand_over(state, &new, &restore, last), note))
    }
}
