//! A member's simulated storage: the real WAL code on a simulated disk, the snapshots, and a reference model of both.

#[cfg(test)]
mod last_batch_tests;
mod planted;

use crate::model::{DiskModel, LogState};
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::sim_fs::{CrashMode, DiskContent, DiskError, SimFs, SkippedSyncs};
use crate::snapshots::SnapshotFiles;
use crate::torn_writes::TornWrites;
use berth_replica::wal::{self, Header, Journal, OpenedJournal, SEGMENT_HEADER_BYTES, SpareSegment};
use berth_replica::{Message, Persist, Recovered, SnapshotMeta};
use berth_store::Store;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::rc::Rc;

const WAL_DIR: &str = "log";

/// Maximum file operations before a crash interrupts the in-flight writes.
const MAX_FILE_OPS_BEFORE_CRASH: u64 = 14;
/// Maximum file operations before a crash interrupts recovery.
const MAX_RECOVERY_OPS_BEFORE_CRASH: u64 = 24;

/// The open WAL of a running member.
#[derive(Debug)]
struct OpenWal {
    journal: Journal<SimFs>,
    spares: VecDeque<SpareSegment<u64>>,
    next: u64,
    segment_bytes: u64,
}

impl OpenWal {
    /// Returns the next preallocated segment, creating one if none is ready.
    fn next_segment(
        spares: &mut VecDeque<SpareSegment<u64>>,
        next: &mut u64,
        files: &SimFs,
        segment_bytes: u64,
    ) -> Result<SpareSegment<u64>, DiskError> {
        if let Some(spare) = spares.pop_front() {
            return Ok(spare);
        }
        let spare = wal::preallocate(files, Path::new(WAL_DIR), *next, segment_bytes)?;
        *next += 1;
        Ok(spare)
    }

    fn preallocate_spare(&mut self, files: &SimFs) -> Result<(), DiskError> {
        if !self.spares.is_empty() {
            return Ok(());
        }
        match wal::preallocate(files, Path::new(WAL_DIR), self.next, self.segment_bytes) {
            Ok(spare) => {
                self.next += 1;
                self.spares.push_back(spare);
                Ok(())
            }
            // A full disk is not fatal here: preallocating the spare segment is retried later.
            Err(DiskError::NoSpace) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn append(&mut self, files: &SimFs, persist: &Persist) -> Result<(), DiskError> {
        let OpenWal {
            journal,
            spares,
            next,
            segment_bytes,
        } = self;
        let meta = persist.snapshot.as_ref().map(|(meta, _)| meta);
        let must_sync = persist.must_sync || meta.is_some();
        let hard_state = persist.hard_state.as_ref();
        journal.append(
            &mut || OpenWal::next_segment(spares, next, files, *segment_bytes),
            meta,
            &persist.entries,
            hard_state,
            must_sync,
        )
    }
}

/// A bit flip that simulates bit rot.
#[derive(Debug)]
struct BitFlip {
    path: PathBuf,
    offset: usize,
    bits: u8,
}

#[derive(Debug)]
pub(crate) struct Disk {
    files: SimFs,
    snapshot_files: SnapshotFiles,
    running: Option<OpenWal>,
    model: DiskModel,
    /// Queued writes that have not started.
    queue: VecDeque<Persist>,
    /// A snapshot that is being written.
    snapshot: Option<(SnapshotMeta, Store)>,
    /// The simulated time at which all queued writes complete; a new write starts only then.
    busy_until: u64,
    segment_bytes: u64,
    /// Whether the member's storage has been initialized. If so, recovery treats a missing WAL as corruption.
    initialized: bool,
    bit_flip: Option<BitFlip>,
    /// Whether recovery detected corruption and refused to start.
    corruption_detected: bool,
    /// The index of the last entry written to the WAL.
    written: u64,
    plant: Option<PlantedBug>,
}

impl Disk {
    pub(crate) fn new(segment_bytes: u64, salts: Prng, plant: Option<PlantedBug>, tears_between: bool) -> Disk {
        let mut disk = DiskContent::new(salts);
        disk.tear_at_boundaries = tears_between;
        disk.skipped_syncs = SkippedSyncs {
            segments: plant == Some(PlantedBug::SyncForgotten),
            temp_segments: plant == Some(PlantedBug::SegmentNamedBeforeSync),
            snapshots: plant == Some(PlantedBug::SnapshotNamedBeforeSync),
            directories: plant == Some(PlantedBug::NamesNotSynced),
            errors: plant == Some(PlantedBug::SyncErrorIgnored),
        };
        let files = SimFs(Rc::new(RefCell::new(disk)));
        Disk {
            snapshot_files: SnapshotFiles::new(files.clone()),
            files,
            running: None,
            model: DiskModel::default(),
            queue: VecDeque::new(),
            snapshot: None,
            busy_until: 0,
            segment_bytes,
            initialized: false,
            bit_flip: None,
            corruption_detected: false,
            written: 0,
            plant,
        }
    }

    pub(crate) fn synced_log(&self) -> &LogState {
        &self.model.synced
    }

    /// Queues a write of the given duration; returns its completion time.
    pub(crate) fn write(&mut self, persist: Persist, now_us: u64, duration_us: u64) -> u64 {
        self.queue.push_back(persist);
        self.busy_until = self.busy_until.max(now_us) + duration_us;
        self.busy_until
    }

    /// Completes the oldest queued disk write. Returns its sequence number and the Raft messages that were
    /// waiting for it.
    pub(crate) fn complete_oldest_write(&mut self) -> Result<Option<(u64, Vec<Message>)>, DiskError> {
        let Some(mut persist) = self.queue.pop_front() else {
            return Ok(None);
        };
        let after = std::mem::take(&mut persist.send_after);
        self.execute_write(&persist)?;
        if let Some(running) = &mut self.running {
            running.preallocate_spare(&self.files)?;
        }
        Ok(Some((persist.number, after)))
    }

    fn execute_write(&mut self, persist: &Persist) -> Result<(), DiskError> {
        self.model.begin_write(persist);
        let record_first = self.plant == Some(PlantedBug::MarkBeforeSnapshot);
        if let Some((meta, store)) = persist.snapshot.as_ref().filter(|_| !record_first) {
            self.snapshot_files.save(meta, store)?;
        }
        let faulty = self.faulty_write(persist);
        if let Some(running) = &mut self.running {
            running.append(&self.files, faulty.as_ref().unwrap_or(persist))?;
        }
        self.written = persist.entries.last().map_or(self.written, |last| last.index);
        if let Some((meta, store)) = persist.snapshot.as_ref().filter(|_| record_first) {
            self.snapshot_files.save(meta, store)?;
        }
        if persist.must_sync || persist.snapshot.is_some() {
            self.model.sync();
        }
        Ok(())
    }

    /// Confirms the last batch if the log has been idle for long enough.
    pub(crate) fn confirm_if_idle(&mut self, now_us: u64) -> Result<(), DiskError> {
        let Some(running) = self.running.as_mut().filter(|_| self.queue.is_empty()) else {
            return Ok(());
        };
        let idle_us = now_us.saturating_sub(self.busy_until);
        running.journal.confirm_if_idle(idle_us / 1_000)
    }

    /// Whether a received snapshot is being written.
    pub(crate) fn is_installing_snapshot(&self) -> bool {
        self.queue.iter().any(|persist| persist.snapshot.is_some())
    }

    /// Whether a local snapshot is being written.
    pub(crate) fn is_saving_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Returns and resets the counts of writes torn by crashes.
    pub(crate) fn take_torn_writes(&mut self) -> TornWrites {
        std::mem::take(&mut self.files.0.borrow_mut().torn_writes)
    }

    /// The completion time of all queued writes.
    pub(crate) fn busy_until(&self) -> u64 {
        self.busy_until
    }

    /// Starts writing a snapshot in the background.
    pub(crate) fn begin_snapshot(&mut self, meta: SnapshotMeta, store: Store) {
        self.snapshot = Some((meta, store));
    }

    /// Completes the in-progress snapshot.
    pub(crate) fn save_snapshot(&mut self) -> Result<(), DiskError> {
        let Some((meta, store)) = self.snapshot.take() else {
            return Ok(());
        };
        self.model.begin_snapshot(&meta, &store);
        self.snapshot_files.save(&meta, &store)?;
        self.model.save_snapshot(&meta, &store);
        Ok(())
    }

    /// Abandons the in-progress snapshot after a failure.
    pub(crate) fn drop_snapshot(&mut self) {
        self.snapshot = None;
    }

    /// Compacts the log through an index, retaining the entries that the older snapshot needs.
    pub(crate) fn compact(&mut self, through: u64) -> Result<(), DiskError> {
        let mut keep_from = self.snapshot_files.first_index_to_keep();
        let mut through = through;
        if self.plant == Some(PlantedBug::LogCutTooFar) {
            (keep_from, through) = (u64::MAX, self.model.synced.snapshot_index());
        }
        if let Some(running) = &mut self.running {
            for segment in running.journal.compact(through, keep_from)? {
                wal::remove_segment(&self.files, running.journal.dir(), &segment)?;
            }
        }
        self.model.compact(through.min(keep_from.saturating_sub(1)));
        Ok(())
    }

    /// Deletes the older snapshot, and the log before the newest.
    pub(crate) fn give_up_fallback(&mut self) -> Result<(), DiskError> {
        self.snapshot_files.give_up_fallback()?;
        self.compact(u64::MAX)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.files.0.borrow().full
    }

    pub(crate) fn set_full(&mut self, full: bool) {
        self.files.0.borrow_mut().full = full;
    }

    /// Makes a file operation fail after `steps` more operations.
    pub(crate) fn inject_error_after(&mut self, steps: Option<u64>) {
        self.files.0.borrow_mut().error_countdown = steps;
    }

    /// Closes the WAL after an I/O error.
    pub(crate) fn close_wal(&mut self) {
        self.running = None;
    }

    /// Crashes the member at a random point during its in-flight writes.
    pub(crate) fn crash(&mut self, prng: &mut Prng, mode: CrashMode) {
        // Half of the time, crash around the oldest queued write: before it, after it, or after its sync.
        let steps = if prng.flip_coin() { 3 } else { MAX_FILE_OPS_BEFORE_CRASH };
        self.files.0.borrow_mut().power_loss_countdown = Some(prng.below(steps));
        self.files.0.borrow_mut().error_countdown = None;
        if self.running.is_some() {
            // Errors are irrelevant, since the member is crashing.
            if steps == MAX_FILE_OPS_BEFORE_CRASH && prng.flip_coin() {
                let _cut = self.save_snapshot();
            }
            while matches!(self.complete_oldest_write(), Ok(Some(_))) {}
            if prng.flip_coin() {
                let _cut = self.save_snapshot();
            }
        }
        self.running = None;
        self.snapshot = None;
        self.queue.clear();
        self.files.0.borrow_mut().crash(mode, prng);
        self.busy_until = 0;
    }

    /// Recovers the member's state and checks it against the model. With `power_loss`, power may fail during recovery.
    pub(crate) fn recover(&mut self, prng: &mut Prng, power_loss: bool) -> Result<Recovered, DiskError> {
        if power_loss {
            self.files.0.borrow_mut().power_loss_countdown = Some(prng.below(MAX_RECOVERY_OPS_BEFORE_CRASH));
        }
        if let Some(plant) = self.plant {
            self.inject_wal_reader_bug(plant);
        }
        let mut recovered = self.recover_from_files();
        self.files.0.borrow_mut().power_loss_countdown = None;
        // Simulate an operator restoring the corrupt file from a good copy.
        if matches!(recovered, Err(DiskError::Wal(_) | DiskError::Snapshot(_)))
            && let Some(rot) = self.bit_flip.take()
        {
            self.files.0.borrow_mut().flip_bits(&rot.path, rot.offset, rot.bits);
            self.corruption_detected = true;
            recovered = self.recover_from_files();
        }
        let recovered = recovered?;
        let corrupted = self.bit_flip.take().is_some();
        self.model.check_recovery(&recovered, self.segment_bytes, corrupted)?;
        self.written = self.model.synced.last_index();
        Ok(recovered)
    }

    /// Returns whether recovery detected disk corruption, and clears that flag.
    pub(crate) fn take_corruption_detected(&mut self) -> bool {
        std::mem::take(&mut self.corruption_detected)
    }

    fn recover_from_files(&mut self) -> Result<Recovered, DiskError> {
        self.snapshot_files.open()?;
        let files = self.files.clone();
        let opened = wal::open(files, Path::new(WAL_DIR), self.segment_bytes, !self.initialized, 0)?;
        let OpenedJournal {
            journal,
            replay,
            spares,
            next,
        } = opened;
        let mut running = OpenWal {
            journal,
            spares,
            next,
            segment_bytes: self.segment_bytes,
        };
        let OpenWal {
            journal,
            spares,
            next,
            segment_bytes,
        } = &mut running;
        let files = &self.files;
        let recovered = wal::recover(
            journal,
            &mut || OpenWal::next_segment(spares, next, files, *segment_bytes),
            replay,
            &self.snapshot_files,
        )?;
        self.running = Some(running);
        self.initialized = true;
        Ok(recovered)
    }

    /// Flips a random bit on disk, except in the WAL's last batch, where corruption can look like a torn write.
    pub(crate) fn flip_random_bit(&mut self, prng: &mut Prng) {
        let mut disk = self.files.0.borrow_mut();
        let files: Vec<(PathBuf, usize)> = disk
            .iter_files()
            .map(|(path, bytes)| (path.to_path_buf(), bytes.len()))
            .collect();
        let at = usize::try_from(prng.below(files.len() as u64)).unwrap_or(0);
        let Some((path, length)) = files.get(at) else {
            return;
        };
        let near = if prng.flip_coin() { 1_024 } else { *length };
        let offset = usize::try_from(prng.below(near.min(*length) as u64)).unwrap_or(0);
        let bytes = disk.iter_files().find(|(found, _)| *found == path.as_path());
        let blind = bytes.map_or(0..0, |(path, bytes)| undetectable_corruption_range(path, bytes));
        if blind.contains(&offset) {
            return;
        }
        let bits = 1 << prng.below(8);
        disk.flip_bits(path, offset, bits);
        self.bit_flip = Some(BitFlip {
            path: path.clone(),
            offset,
            bits,
        });
    }
}

/// The byte range of a segment in which corruption can look like a torn write: its last batch, or the confirmation.
fn undetectable_corruption_range(path: &Path, bytes: &[u8]) -> std::ops::Range<usize> {
    let Some(number) = wal::parse_segment_number(path) else {
        return 0..0;
    };
    let Ok(seed) = wal::check_header(path, number, bytes) else {
        return 0..0;
    };
    let Ok(scan) = wal::scan(path, seed, bytes) else {
        return 0..0;
    };
    let last = scan.records.last();
    let header = last.and_then(|last| Header::parse_at(bytes, seed, last.offset));
    header.map_or(SEGMENT_HEADER_BYTES, |header| header.synced)..scan.end
}
