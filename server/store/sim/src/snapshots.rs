//! A member's snapshots on the simulated disk. The node's snapshot database is not simulated: a snapshot is a
//! checksummed file that is either complete or absent, and is synced and renamed as in the node.

use crate::sim_fs::{DiskError, SimFs};
use berth_checker::prng::mix64;
use berth_replica::SnapshotMeta;
use berth_replica::wal::{Files as _, LogPosition, RetainedSnapshots, SavedSnapshots};
use berth_store::{SnapshotError, Store, restore};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const SNAPSHOT_DIR: &str = "snapshots";

/// Size of a placeholder snapshot file: several sectors, so that it can be torn.
const SNAPSHOT_FILE_BYTES: usize = 1_200;

/// Maximum number of store states kept in memory to back the simulated snapshot files, which hold only a
/// reference. Enough for the two retained snapshots plus any abandoned ones.
const MAX_CACHED_STATES: usize = 64;

#[derive(Debug)]
pub(crate) struct SnapshotFiles {
    files: SimFs,
    retained: RefCell<RetainedSnapshots>,
    /// The store state that each simulated snapshot file stands for, by file number.
    states: RefCell<BTreeMap<u64, (SnapshotMeta, Store)>>,
    next: u64,
}

impl SnapshotFiles {
    pub(crate) fn new(files: SimFs) -> SnapshotFiles {
        SnapshotFiles {
            files,
            retained: RefCell::default(),
            states: RefCell::default(),
            next: 0,
        }
    }

    /// Removes incomplete snapshots and lists the rest.
    pub(crate) fn open(&self) -> Result<(), DiskError> {
        let mut retained = Vec::new();
        for path in self.files.list(Path::new(SNAPSHOT_DIR))? {
            if path.extension().is_some_and(|end| end == "tmp") {
                self.files.remove(&path)?;
            } else {
                retained.extend(
                    path.file_name()
                        .and_then(|name| RetainedSnapshots::parse_name(name.to_str()?)),
                );
            }
        }
        *self.retained.borrow_mut() = RetainedSnapshots::new(retained);
        Ok(())
    }

    /// Writes a snapshot; it is durable when this returns.
    pub(crate) fn save(&mut self, meta: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
        let position = (meta.index, meta.term);
        if self.retained.borrow().contains(position) {
            return Ok(());
        }
        self.next += 1;
        let mut states = self.states.borrow_mut();
        states.insert(self.next, (meta.clone(), store.clone()));
        while states.len() > MAX_CACHED_STATES {
            states.pop_first();
        }
        drop(states);
        let path = snapshot_path(position);
        let temp_path = path.with_extension("tmp");
        self.files.remove(&temp_path)?;
        let file = self.files.create(&temp_path)?;
        self.files.write(&file, &temp_path, &placeholder_bytes(self.next), 0)?;
        self.files.sync_all(&file, &temp_path)?;
        self.files.rename(&temp_path, &path)?;
        self.files.sync_dir(Path::new(SNAPSHOT_DIR))?;
        let retired = self.retained.borrow_mut().add_and_prune(position);
        self.delete(retired)
    }

    /// Keeps only the newest snapshot, as a member does when its disk is full.
    pub(crate) fn give_up_fallback(&self) -> Result<(), DiskError> {
        let older = self.retained.borrow_mut().give_up_fallback();
        self.delete(older)
    }

    fn delete(&self, positions: Vec<LogPosition>) -> Result<(), DiskError> {
        for position in positions {
            let trash = snapshot_path(position).with_extension("tmp");
            self.files.rename(&snapshot_path(position), &trash)?;
            self.files.remove(&trash)?;
        }
        Ok(())
    }

    /// The first log index that must be kept so that recovery can use any retained snapshot.
    pub(crate) fn first_index_to_keep(&self) -> u64 {
        self.retained.borrow().first_index_to_keep()
    }

    /// Mutable access to the snapshots' metadata, so that injected bugs can corrupt it.
    pub(crate) fn snapshot_metas(&mut self) -> impl Iterator<Item = &mut SnapshotMeta> {
        self.states.get_mut().values_mut().map(|(meta, _)| meta)
    }
}

impl SavedSnapshots for SnapshotFiles {
    type Error = DiskError;

    fn newest_first(&self) -> Vec<LogPosition> {
        self.retained.borrow().newest_first()
    }

    fn load(&self, position: LogPosition) -> Result<(SnapshotMeta, Store), DiskError> {
        let contents = self.files.read(&snapshot_path(position), 1 << 20)?;
        let number = contents.first_chunk().map(|number| u64::from_le_bytes(*number));
        let number = number.filter(|number| contents == placeholder_bytes(*number));
        let number = number.ok_or(DiskError::Snapshot("the checksum does not match"))?;
        let states = self.states.borrow();
        let (meta, store) = states
            .get(&number)
            .filter(|(meta, _)| (meta.index, meta.term) == position)
            .ok_or(DiskError::Snapshot("the file contains a different snapshot"))?;
        let store = encode_and_restore_store(store).map_err(|_| DiskError::Snapshot("cannot decode the state"))?;
        Ok((meta.clone(), store))
    }

    fn quarantine(&self, position: LogPosition) -> Result<(), DiskError> {
        let path = snapshot_path(position);
        for old in self.files.list(Path::new(SNAPSHOT_DIR))? {
            if old.extension().is_some_and(|end| end == "damaged") {
                self.files.remove(&old)?;
            }
        }
        self.files.rename(&path, &path.with_extension("damaged"))?;
        self.files.sync_dir(Path::new(SNAPSHOT_DIR))?;
        self.retained.borrow_mut().remove(position);
        Ok(())
    }

    fn is_fatal(error: &DiskError) -> bool {
        match error {
            DiskError::PowerLoss
            | DiskError::Io
            | DiskError::NoSpace
            | DiskError::Wal(_)
            | DiskError::ModelMismatch(_) => true,
            DiskError::Snapshot(_) => false,
        }
    }
}

fn snapshot_path(position: LogPosition) -> PathBuf {
    Path::new(SNAPSHOT_DIR).join(RetainedSnapshots::format_name(position))
}

/// Generates deterministic filler bytes for the simulated snapshot file with this `number`.
fn placeholder_bytes(number: u64) -> Vec<u8> {
    let values = (0..).map(|at| if at == 0 { number } else { mix64(number ^ at << 32) });
    values.flat_map(u64::to_le_bytes).take(SNAPSHOT_FILE_BYTES).collect()
}

/// Encodes the store as snapshot chunks and restores it.
pub(crate) fn encode_and_restore_store(store: &Store) -> Result<Store, SnapshotError> {
    restore(store.snapshot_chunks())
}
