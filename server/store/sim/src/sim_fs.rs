//! A simulated in-memory disk. A crash may lose unsynced writes entirely, partially or out of order.

use crate::prng::Prng;
use crate::torn_writes::{self, TornWrites};
use berth_replica::wal::{Files, TEMP_SEGMENT_NAME, WalError};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The atomic write unit: a sector is either all old or all new, unless the write itself is torn.
const SECTOR_BYTES: usize = 512;

/// An error from the simulated disk or the storage built on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DiskError {
    /// Power failed; no further operation succeeds.
    PowerLoss,
    /// An I/O error.
    Io,
    /// The disk is full.
    NoSpace,
    /// A WAL error.
    Wal(WalError),
    /// A snapshot is corrupt.
    Snapshot(&'static str),
    /// The recovered state does not match the reference model.
    ModelMismatch(&'static str),
}

impl std::fmt::Display for DiskError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DiskError::PowerLoss => f.write_str("the power was cut"),
            DiskError::Io => f.write_str("the disk failed"),
            DiskError::NoSpace => f.write_str("the disk is full"),
            DiskError::Wal(error) => error.fmt(f),
            DiskError::Snapshot(reason) => write!(f, "the snapshot is damaged: {reason}"),
            DiskError::ModelMismatch(reason) => write!(f, "recovery differs from what was written: {reason}"),
        }
    }
}

impl std::error::Error for DiskError {}

impl From<WalError> for DiskError {
    fn from(error: WalError) -> DiskError {
        DiskError::Wal(error)
    }
}

/// Which unsynced operations survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashMode {
    /// All unsynced operations survive, as when only the process crashes.
    KeepAll,
    LoseAll,
    /// Operations before a random point survive; the write at that point is torn at a random byte.
    KeepPrefix,
    /// A random subset of directory operations and file sectors survives.
    KeepRandomSectors,
}

impl CrashMode {
    pub(crate) fn random(prng: &mut Prng) -> CrashMode {
        let all = [
            CrashMode::KeepAll,
            CrashMode::LoseAll,
            CrashMode::KeepPrefix,
            CrashMode::KeepPrefix,
            CrashMode::KeepRandomSectors,
            CrashMode::KeepRandomSectors,
        ];
        prng.pick(&all).unwrap_or(CrashMode::KeepAll)
    }
}

/// Selects which syncs the simulated file system skips, to inject durability bugs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SkippedSyncs {
    /// Injected bug: WAL appends are not synced.
    pub(crate) segments: bool,
    /// Injected bug: preallocated WAL segments are not synced.
    pub(crate) temp_segments: bool,
    /// Injected bug: snapshot files are not synced.
    pub(crate) snapshots: bool,
    /// Injected bug: directories are not synced.
    pub(crate) directories: bool,
    /// Injected bug: a failed sync is reported as successful.
    pub(crate) errors: bool,
}

#[derive(Debug)]
struct UnsyncedWrite {
    order: u64,
    offset: usize,
    bytes: Vec<u8>,
}

/// Which part of an unsynced write survived a simulated crash.
enum TornWriteKind {
    /// The write survived completely or not at all.
    Not,
    /// Only the bytes before this offset of the write survived the crash.
    After(usize),
    /// Only some of the write's disk sectors survived the crash.
    Sectors,
}

#[derive(Debug, Default)]
struct FileContent {
    /// The contents visible to readers, including unsynced writes.
    visible: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<UnsyncedWrite>,
}

#[derive(Clone, Debug)]
enum DirOp {
    Link(PathBuf, u64),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

impl DirOp {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            DirOp::Link(path, file) => {
                names.insert(path.clone(), *file);
            }
            DirOp::Unlink(path) => {
                names.remove(path);
            }
            DirOp::Rename(from, to, file) => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
        }
    }

    fn dir(&self) -> Option<&Path> {
        match self {
            DirOp::Link(path, _) | DirOp::Unlink(path) | DirOp::Rename(_, path, _) => path.parent(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct DiskContent {
    files: BTreeMap<u64, FileContent>,
    names: BTreeMap<PathBuf, u64>,
    durable: BTreeMap<PathBuf, u64>,
    unsynced: Vec<(u64, DirOp)>,
    next_file: u64,
    order: u64,
    /// Power fails after this many more operations.
    pub(crate) power_loss_countdown: Option<u64>,
    /// An I/O error occurs after this many more operations.
    pub(crate) error_countdown: Option<u64>,
    pub(crate) full: bool,
    pub(crate) skipped_syncs: SkippedSyncs,
    salts: Prng,
    /// Counts of the writes torn by crashes.
    pub(crate) torn_writes: TornWrites,
    /// Whether simulated crashes sometimes cut off a write exactly at the end of a WAL record.
    pub(crate) tear_at_boundaries: bool,
}

impl DiskContent {
    pub(crate) fn new(salts: Prng) -> DiskContent {
        DiskContent {
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable: BTreeMap::new(),
            unsynced: Vec::new(),
            next_file: 0,
            order: 0,
            power_loss_countdown: None,
            error_countdown: None,
            full: false,
            skipped_syncs: SkippedSyncs::default(),
            salts,
            torn_writes: TornWrites::default(),
            tear_at_boundaries: false,
        }
    }

    /// Counts one operation; fails if an injected fault is due.
    fn count_op_or_inject_fault(&mut self) -> Result<(), DiskError> {
        self.order += 1;
        match &mut self.power_loss_countdown {
            Some(0) => return Err(DiskError::PowerLoss),
            Some(left) => *left -= 1,
            None => {}
        }
        match self.error_countdown {
            Some(0) => {
                self.error_countdown = None;
                Err(DiskError::Io)
            }
            Some(left) => {
                self.error_countdown = Some(left - 1);
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn write(&mut self, file: u64, bytes: &[u8], offset: usize) -> Result<(), DiskError> {
        self.count_op_or_inject_fault()?;
        let (full, order) = (self.full, self.order);
        let content = self.file_content_mut(file)?;
        let end = offset + bytes.len();
        if end > content.visible.len() {
            if full {
                return Err(DiskError::NoSpace);
            }
            content.visible.resize(end, 0);
        }
        content.visible[offset..end].copy_from_slice(bytes);
        content.unsynced.push(UnsyncedWrite {
            order,
            offset,
            bytes: bytes.to_vec(),
        });
        Ok(())
    }

    fn file_content_mut(&mut self, file: u64) -> Result<&mut FileContent, DiskError> {
        self.files.get_mut(&file).ok_or(DiskError::Io)
    }

    fn sync(&mut self, file: u64) -> Result<(), DiskError> {
        let step = self.count_op_or_inject_fault();
        let ignore_errors = self.skipped_syncs.errors;
        let content = self.file_content_mut(file)?;
        if step == Err(DiskError::Io) {
            // Discard the unsynced writes, as Linux does: it reports an fsync error once and drops the dirty pages.
            content.unsynced.clear();
            return if ignore_errors { Ok(()) } else { step };
        }
        step?;
        for change in std::mem::take(&mut content.unsynced) {
            content.write_durable(change.offset, &change.bytes);
        }
        Ok(())
    }

    fn apply_dir_op(&mut self, step: DirOp) {
        step.apply(&mut self.names);
        self.unsynced.push((self.order, step));
    }

    fn sync_dir(&mut self, dir: &Path) {
        let (done, rest) = std::mem::take(&mut self.unsynced)
            .into_iter()
            .partition(|(_, step)| step.dir() == Some(dir));
        self.unsynced = rest;
        let done: Vec<(u64, DirOp)> = done;
        done.iter().for_each(|(_, step)| step.apply(&mut self.durable));
    }

    /// Simulates a crash and reboot: only the surviving data remains.
    pub(crate) fn crash(&mut self, mode: CrashMode, prng: &mut Prng) {
        self.power_loss_countdown = None;
        self.error_countdown = None;
        let crash_point = self.pick_crash_point(mode, prng);
        for (order, step) in std::mem::take(&mut self.unsynced) {
            let kept = match mode {
                CrashMode::KeepAll => true,
                CrashMode::LoseAll => false,
                CrashMode::KeepPrefix => order < crash_point,
                CrashMode::KeepRandomSectors => prng.flip_coin(),
            };
            if kept {
                step.apply(&mut self.durable);
            }
        }
        let paths: BTreeMap<u64, &Path> = self.names.iter().map(|(path, file)| (*file, path.as_path())).collect();
        for (file, content) in &mut self.files {
            for change in std::mem::take(&mut content.unsynced) {
                let torn = content.apply_surviving_part(&change, mode, crash_point, prng, self.tear_at_boundaries);
                let path = paths.get(file).copied();
                let label = match torn {
                    TornWriteKind::Not => None,
                    TornWriteKind::After(kept) => torn_writes::truncated_write_label(path, &change.bytes, kept),
                    TornWriteKind::Sectors => Some(torn_writes::lost_sectors_label(path)),
                };
                if let Some(label) = label {
                    *self.torn_writes.entry(label).or_default() += 1;
                }
            }
            content.visible.clone_from(&content.durable);
        }
        self.names.clone_from(&self.durable);
        let names = &self.names;
        self.files.retain(|file, _| names.values().any(|named| named == file));
    }

    /// For `CrashMode::KeepPrefix`, picks the unsynced file operation at which the crash occurs, and returns
    /// its sequence number.
    fn pick_crash_point(&self, mode: CrashMode, prng: &mut Prng) -> u64 {
        if mode != CrashMode::KeepPrefix {
            return 0;
        }
        let changes = self.files.values().flat_map(|content| &content.unsynced);
        let mut orders: Vec<u64> = changes.map(|change| change.order).collect();
        orders.extend(self.unsynced.iter().map(|(order, _)| *order));
        orders.sort_unstable();
        prng.pick(&orders).unwrap_or(0)
    }

    /// The paths and contents of all files.
    pub(crate) fn iter_files(&self) -> impl Iterator<Item = (&Path, &[u8])> {
        self.names
            .iter()
            .filter_map(|(path, file)| Some((path.as_path(), self.files.get(file)?.visible.as_slice())))
    }

    /// Flips bits in a file to simulate bit rot.
    pub(crate) fn flip_bits(&mut self, path: &Path, offset: usize, bits: u8) {
        let content = self.names.get(path).and_then(|file| self.files.get_mut(file));
        if let Some(content) = content {
            for bytes in [&mut content.visible, &mut content.durable] {
                if let Some(byte) = bytes.get_mut(offset) {
                    *byte ^= bits;
                }
            }
        }
    }

    /// Replaces a file's contents, both visible and durable. Used to inject a bug.
    pub(crate) fn overwrite_file(&mut self, path: &Path, bytes: Vec<u8>) {
        let content = self.names.get(path).and_then(|file| self.files.get_mut(file));
        if let Some(content) = content {
            content.visible.clone_from(&bytes);
            content.durable = bytes;
        }
    }

    /// Erases all files on the disk. Used to inject a bug.
    pub(crate) fn wipe(&mut self) {
        self.files.clear();
        self.names.clear();
        self.durable.clear();
        self.unsynced.clear();
    }
}

impl FileContent {
    fn write_durable(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if end > self.durable.len() {
            self.durable.resize(end, 0);
        }
        self.durable[offset..end].copy_from_slice(bytes);
    }

    /// Applies the part of an unsynced write that survives the crash.
    fn apply_surviving_part(
        &mut self,
        change: &UnsyncedWrite,
        mode: CrashMode,
        crash_point: u64,
        prng: &mut Prng,
        at_boundary: bool,
    ) -> TornWriteKind {
        match mode {
            CrashMode::KeepAll => self.write_durable(change.offset, &change.bytes),
            CrashMode::LoseAll => {}
            CrashMode::KeepPrefix if change.order < crash_point => self.write_durable(change.offset, &change.bytes),
            CrashMode::KeepPrefix if change.order == crash_point => {
                let kept = prng.below(change.bytes.len() as u64 + 1);
                let mut kept = usize::try_from(kept).unwrap_or(0);
                if at_boundary && kept % 2 == 1 {
                    kept = torn_writes::last_complete_record_end(&change.bytes, kept);
                }
                self.write_durable(change.offset, &change.bytes[..kept]);
                return TornWriteKind::After(kept);
            }
            CrashMode::KeepPrefix => {}
            CrashMode::KeepRandomSectors => {
                let (mut at, mut kept) = (0, 0);
                while at < change.bytes.len() {
                    let sector_end = (change.offset + at + 1).next_multiple_of(SECTOR_BYTES);
                    let end = (sector_end - change.offset).min(change.bytes.len());
                    if prng.flip_coin() {
                        self.write_durable(change.offset + at, &change.bytes[at..end]);
                        kept += end - at;
                    }
                    at = end;
                }
                if kept > 0 && kept < change.bytes.len() {
                    return TornWriteKind::Sectors;
                }
            }
        }
        TornWriteKind::Not
    }
}

/// A shared handle to the simulated disk, used by the WAL.
#[derive(Clone, Debug)]
pub(crate) struct SimFs(pub(crate) Rc<RefCell<DiskContent>>);

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

impl Files for SimFs {
    type File = u64;
    type Error = DiskError;

    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
        let mut disk = self.0.borrow_mut();
        disk.count_op_or_inject_fault()?;
        let names = disk.names.keys();
        Ok(names.filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    fn read(&self, path: &Path, _limit: u64) -> Result<Vec<u8>, DiskError> {
        let file = self.open(path)?;
        let mut disk = self.0.borrow_mut();
        disk.count_op_or_inject_fault()?;
        Ok(disk.file_content_mut(file)?.visible.clone())
    }

    fn open(&self, path: &Path) -> Result<u64, DiskError> {
        self.0.borrow().names.get(path).copied().ok_or(DiskError::Io)
    }

    fn create(&self, path: &Path) -> Result<u64, DiskError> {
        let mut disk = self.0.borrow_mut();
        disk.count_op_or_inject_fault()?;
        if disk.full {
            return Err(DiskError::NoSpace);
        }
        disk.next_file += 1;
        let file = disk.next_file;
        disk.files.insert(file, FileContent::default());
        disk.apply_dir_op(DirOp::Link(path.to_path_buf(), file));
        Ok(file)
    }

    fn write(&self, file: &u64, _path: &Path, bytes: &[u8], offset: u64) -> Result<(), DiskError> {
        self.0.borrow_mut().write(*file, bytes, to_usize(offset))
    }

    fn append(&self, file: &u64, path: &Path, bytes: &[u8], offset: u64) -> Result<(), DiskError> {
        self.write(file, path, bytes, offset)
    }

    fn write_zeros(&self, file: &u64, path: &Path, from: u64, to: u64) -> Result<(), DiskError> {
        if from >= to {
            return Ok(());
        }
        self.write(file, path, &vec![0; to_usize(to - from)], from)
    }

    fn sync_data(&self, file: &u64, _path: &Path) -> Result<(), DiskError> {
        let mut disk = self.0.borrow_mut();
        if disk.skipped_syncs.segments {
            return disk.count_op_or_inject_fault();
        }
        disk.sync(*file)
    }

    fn sync_all(&self, file: &u64, path: &Path) -> Result<(), DiskError> {
        let mut disk = self.0.borrow_mut();
        let is_temp = path.ends_with(TEMP_SEGMENT_NAME);
        if is_temp && disk.skipped_syncs.temp_segments || !is_temp && disk.skipped_syncs.snapshots {
            return disk.count_op_or_inject_fault();
        }
        disk.sync(*file)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        let file = self.open(from)?;
        let mut disk = self.0.borrow_mut();
        disk.count_op_or_inject_fault()?;
        disk.apply_dir_op(DirOp::Rename(from.to_path_buf(), to.to_path_buf(), file));
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        if self.open(path).is_err() {
            return Ok(());
        }
        let mut disk = self.0.borrow_mut();
        disk.count_op_or_inject_fault()?;
        disk.apply_dir_op(DirOp::Unlink(path.to_path_buf()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        let mut disk = self.0.borrow_mut();
        disk.count_op_or_inject_fault()?;
        if !disk.skipped_syncs.directories {
            disk.sync_dir(dir);
        }
        Ok(())
    }

    fn generate_salt(&self) -> Result<u64, DiskError> {
        Ok(self.0.borrow_mut().salts.next_u64() | 1)
    }
}

#[cfg(test)]
mod tests {
    use super::{CrashMode, DiskContent, DiskError, SimFs};
    use crate::prng::Prng;
    use berth_replica::wal::Files as _;
    use std::cell::RefCell;
    use std::path::Path;
    use std::rc::Rc;

    const TEST_FILE_PATH: &str = "log/a";

    fn empty_disk() -> SimFs {
        SimFs(Rc::new(RefCell::new(DiskContent::new(Prng::new(1, "salts")))))
    }

    /// A file of 2,000 synced bytes of value 1, overwritten by 1,500 unsynced bytes of value 2.
    fn disk_with_unsynced_write() -> SimFs {
        let disk = empty_disk();
        let path = Path::new(TEST_FILE_PATH);
        let file = disk.create(path).unwrap();
        disk.write(&file, path, &[1; 2_000], 0).unwrap();
        disk.sync_all(&file, path).unwrap();
        disk.sync_dir(Path::new("log")).unwrap();
        disk.write(&file, path, &[2; 1_500], 100).unwrap();
        disk
    }

    fn read_after_crash(disk: &SimFs, mode: CrashMode, seed: u64) -> Vec<u8> {
        disk.0.borrow_mut().crash(mode, &mut Prng::new(seed, "crash"));
        disk.read(Path::new(TEST_FILE_PATH), 1 << 20).unwrap()
    }

    #[test]
    fn crash_loses_only_unsynced_data() {
        assert_eq!(
            read_after_crash(&disk_with_unsynced_write(), CrashMode::LoseAll, 1),
            [1; 2_000]
        );
        assert_eq!(
            read_after_crash(&disk_with_unsynced_write(), CrashMode::KeepAll, 1)[100..1_600],
            [2; 1_500]
        );
        for seed in 0..50 {
            let torn = read_after_crash(&disk_with_unsynced_write(), CrashMode::KeepPrefix, seed);
            let end = torn.iter().rposition(|byte| *byte == 2).map_or(100, |at| at + 1);
            assert!(torn[100..end].iter().all(|byte| *byte == 2) && torn[end..].iter().all(|byte| *byte == 1));
            let sectors = read_after_crash(&disk_with_unsynced_write(), CrashMode::KeepRandomSectors, seed);
            for sector in [100..512, 512..1_024, 1_024..1_536, 1_536..1_600] {
                let first = sectors[sector.start];
                assert!(sectors[sector].iter().all(|byte| *byte == first));
            }
            assert!(sectors[1_600..].iter().all(|byte| *byte == 1));
        }
    }

    #[test]
    fn rename_is_durable_only_after_a_directory_sync() {
        for synced in [false, true] {
            let disk = disk_with_unsynced_write();
            disk.rename(Path::new(TEST_FILE_PATH), Path::new("log/b")).unwrap();
            if synced {
                disk.sync_dir(Path::new("log")).unwrap();
            }
            disk.0
                .borrow_mut()
                .crash(CrashMode::LoseAll, &mut Prng::new(1, "crash"));
            assert_eq!(disk.open(Path::new("log/b")).is_ok(), synced);
            assert_eq!(disk.open(Path::new(TEST_FILE_PATH)).is_ok(), !synced);
        }
    }

    #[test]
    fn power_loss_fails_operations_and_failed_sync_drops_dirty_data() {
        let disk = disk_with_unsynced_write();
        disk.0.borrow_mut().power_loss_countdown = Some(0);
        assert_eq!(disk.create(Path::new("log/c")), Err(DiskError::PowerLoss));
        disk.0.borrow_mut().power_loss_countdown = None;
        disk.0.borrow_mut().error_countdown = Some(0);
        let file = disk.open(Path::new(TEST_FILE_PATH)).unwrap();
        assert_eq!(disk.sync_data(&file, Path::new(TEST_FILE_PATH)), Err(DiskError::Io));
        disk.sync_data(&file, Path::new(TEST_FILE_PATH)).unwrap();
        assert_eq!(read_after_crash(&disk, CrashMode::KeepAll, 1), [1; 2_000]);
    }
}
