//! Storage bugs injected to test the simulator itself: incomplete writes, a WAL reader that accepts invalid
//! records, and synced data lost in a crash.

use crate::disk::Disk;
use crate::model::DiskModel;
use crate::plant::PlantedBug;
use berth_replica::wal::{self, Files as _};
use berth_replica::{Persist, Recovered, SnapshotMeta};
use std::path::PathBuf;

impl Disk {
    /// Injected bug: returns the WAL write with part of it omitted.
    pub(super) fn faulty_write(&self, persist: &Persist) -> Option<Persist> {
        let (mut entries, mut hard_state) = (persist.entries.clone(), persist.hard_state.clone());
        match self.plant {
            Some(PlantedBug::HardStateNotWritten) => hard_state = None,
            Some(PlantedBug::VoteNotWritten) => {
                if let Some(state) = &mut hard_state {
                    state.vote = 0;
                }
            }
            Some(PlantedBug::TruncationNotWritten) if persist.snapshot.is_none() => {
                entries.retain(|entry| entry.index > self.written);
            }
            Some(_) | None => return None,
        }
        Some(Persist {
            number: persist.number,
            snapshot: persist.snapshot.clone(),
            entries,
            hard_state,
            must_sync: persist.must_sync,
            send_after: Vec::new(),
        })
    }

    pub(super) fn inject_wal_reader_bug(&mut self, plant: PlantedBug) {
        if plant == PlantedBug::ChecksumUnchecked || plant == PlantedBug::TornTailAccepted {
            self.rewrite_torn_batch(plant == PlantedBug::ChecksumUnchecked);
        }
    }

    /// Rewrites the WAL's torn last batch as a complete one, up to the first unreadable record. With
    /// `damaged`, corrupt records are included too.
    fn rewrite_torn_batch(&mut self, damaged: bool) {
        let mut disk = self.files.0.borrow_mut();
        let segments: Vec<(PathBuf, Vec<u8>)> = disk
            .iter_files()
            .filter(|(path, _)| wal::parse_segment_number(path).is_some())
            .map(|(path, bytes)| (path.to_path_buf(), bytes.to_vec()))
            .collect();
        for (path, mut bytes) in segments {
            let number = wal::parse_segment_number(&path).unwrap_or(0);
            let Ok(seed) = wal::check_header(&path, number, &bytes) else {
                continue;
            };
            let Ok(end) = wal::scan(&path, seed, &bytes).map(|scan| scan.end) else {
                continue;
            };
            if crate::forgery::complete_torn_batch(&mut bytes, seed, end, damaged) {
                disk.overwrite_file(&path, bytes);
            }
        }
    }

    /// Applies `change` to the metadata of every saved snapshot, to inject a bug.
    pub(crate) fn modify_snapshot_metas(&mut self, change: fn(&mut SnapshotMeta)) {
        self.snapshot_files.snapshot_metas().for_each(change);
        self.model.snapshot_metas().for_each(change);
    }

    /// Erases the disk and its reference model.
    pub(crate) fn wipe(&mut self) {
        self.files.0.borrow_mut().wipe();
        self.model = DiskModel::default();
        self.initialized = false;
    }

    /// Injected bug: drops the latest term and vote from the WAL.
    pub(crate) fn lose_hard_state(&mut self) {
        self.rewrite_wal(|recovered| {
            recovered.hard_state.term = recovered.hard_state.term.saturating_sub(1);
            recovered.hard_state.vote = 0;
        });
    }

    /// Injected bug: drops the last synced entries from the WAL and lowers the commit index to match.
    pub(crate) fn lose_entries(&mut self, count: usize) {
        self.rewrite_wal(|recovered| {
            recovered
                .entries
                .truncate(recovered.entries.len().saturating_sub(count));
            let mark = recovered.snapshot.as_ref().map_or(0, |(mark, _)| mark.index);
            let last = recovered.entries.last().map_or(mark, |entry| entry.index);
            recovered.hard_state.commit = recovered.hard_state.commit.min(last);
        });
    }

    /// Injects a bug by reading the WAL, applying `change` to its contents and writing it back.
    fn rewrite_wal(&mut self, change: impl FnOnce(&mut Recovered)) {
        let Ok(mut recovered) = self.recover_from_files() else {
            return;
        };
        change(&mut recovered);
        self.running = None;
        let old: Vec<PathBuf> = {
            let disk = self.files.0.borrow();
            let named = disk.iter_files();
            named
                .filter(|(path, _)| wal::parse_segment_number(path).is_some())
                .map(|(path, _)| path.to_path_buf())
                .collect()
        };
        let written = old.iter().try_for_each(|path| self.files.remove(path));
        self.initialized = false;
        if written.is_err() || self.recover_from_files().is_err() {
            return;
        }
        let snapshot = recovered.snapshot.map(|(mark, store)| (mark, Box::new(store)));
        let persist = Persist {
            number: 0,
            snapshot,
            entries: recovered.entries,
            hard_state: Some(recovered.hard_state),
            must_sync: true,
            send_after: Vec::new(),
        };
        self.model = DiskModel::default();
        if self.execute_write(&persist).is_ok() {
            self.running = None;
        }
    }
}
