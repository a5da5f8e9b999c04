//! How many snapshots this host has taken of each copy. A count below the cluster's shows that a disk was reverted.
//!
//! The count is in the host's notes, and also beside the volume's metadata. So it survives a revert of the system disk
//! whenever the volume does.

use std::{fs, io};

use berth_wire::data::SaveCount;
use serde::{Deserialize, Serialize};

use super::Volumes;
use super::disks::device;
use crate::host::atomic_write::write_atomically;

pub(super) const SAVES_FILE: &str = "saves.json";

#[derive(Debug, Serialize, Deserialize)]
struct StoredCount {
    copy_id: String,
    count: u64,
}

impl Volumes {
    /// `None` unless the notes have a count: a volume that was put back by hand brings an old one, and is no revert.
    pub(crate) fn noted_saves(&self, name: &str, copy: &str) -> Option<SaveCount> {
        let in_notes = self.notes.saves(name, copy)?;
        let beside = self.count_beside_metadata(name, copy);

        let data = device(&self.data_dir(name));
        let has_notes = self.notes.directory().is_some_and(|notes| device(notes) == data);
        let has_metadata = device(&self.root.join(name)) == data;

        Some(SaveCount {
            count: in_notes.max(beside.unwrap_or(0)),
            lowest: in_notes.min(beside.unwrap_or(in_notes)),
            is_with_data: has_notes || has_metadata && beside.is_some(),
        })
    }

    fn count_beside_metadata(&self, name: &str, copy: &str) -> Option<u64> {
        let bytes = fs::read(self.root.join(name).join(SAVES_FILE)).ok()?;
        let stored: StoredCount = serde_json::from_slice(&bytes).ok()?;
        (stored.copy_id == copy).then_some(stored.count)
    }

    /// Raises counts of snapshots, and notes the disks that they came from. Each has its volume's name and copy ID.
    pub(crate) fn note_saves(&self, counts: &[(String, String, u64)]) -> io::Result<()> {
        let mut result = Ok(());
        let mut raised = Vec::new();
        for (name, copy, count) in counts {
            if self.copy_id_of(name) != *copy {
                continue;
            }
            self.note_disks_of(name);

            // In this order, the count beside the data is never behind the cluster's.
            match self.raise_beside_metadata(name, copy, *count) {
                Ok(()) => raised.push((name, copy, *count)),
                Err(error) => result = Err(error),
            }
        }

        self.notes.update(|notes| {
            let changed = raised
                .iter()
                .filter(|(name, copy, count)| notes.raise_saves(name, copy, *count));
            changed.count() > 0
        })?;
        result
    }

    fn raise_beside_metadata(&self, name: &str, copy: &str, count: u64) -> io::Result<()> {
        if self.count_beside_metadata(name, copy) >= Some(count) {
            return Ok(());
        }
        let stored = StoredCount {
            copy_id: copy.to_owned(),
            count,
        };
        write_atomically(&self.root.join(name).join(SAVES_FILE), &serde_json::to_vec(&stored)?)
    }
}
