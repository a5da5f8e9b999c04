//! The on-disk WAL: [`berth_replica::wal`] on the real filesystem, with a thread that preallocates the next segment.

use crate::clock::Clock;
use crate::disk::error::{DiskError, io_error};
use crate::disk::preallocate::{FreeSpace, SegmentPreparer};
use crate::disk::preload::PreloadedSnapshots;
use crate::disk::space::SnapshotSpace;
use crate::disk::stats::DiskMetrics;
use crate::disk::throttle::IoThrottle;
use crate::disk::{Options, files};
use berth_replica::wal::{self, Files, Journal, OpenedJournal, ReplayedLog};
use berth_replica::{Entry, HardState, Millis, Recovered, SnapshotMeta};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct Log {
    journal: Journal<OsFiles>,
    preparer: SegmentPreparer,
}

/// Deletes the unused segments of the WAL in `dir`. The next start makes a new one.
pub(super) fn remove_spares(dir: &Path, options: &Options) -> Result<(), DiskError> {
    let files = || OsFiles {
        metrics: Arc::default(),
        throttle: None,
    };
    let (fresh, needed_from) = (false, 0);
    let spares = wal::open(files(), dir, options.segment_bytes, fresh, needed_from)?.spares;

    // The last goes first, so that a crash leaves no gap.
    let mut paths = spares.iter().rev().map(|spare| wal::path(dir, spare.number));
    paths.try_for_each(|path| files().remove(&path))
}

impl Log {
    /// Opens the WAL in `dir`. It may be missing only for a `fresh` member. See [`wal::open`] for `needed_from`.
    pub(super) fn open(
        dir: &Path,
        options: &Options,
        fresh: bool,
        needed_from: u64,
        metrics: Arc<DiskMetrics>,
        snapshot_space: Arc<SnapshotSpace>,
    ) -> Result<(Log, ReplayedLog), DiskError> {
        let OpenedJournal {
            journal,
            replay,
            spares,
            next,
        } = wal::open(
            OsFiles {
                metrics: Arc::clone(&metrics),
                throttle: None,
            },
            dir,
            options.segment_bytes,
            fresh,
            needed_from,
        )?;
        let preparer = SegmentPreparer::start(dir, options, IoThrottle::new(metrics), snapshot_space, spares, next)?;
        Ok((Log { journal, preparer }, replay))
    }

    pub(super) fn free_space(&self) -> FreeSpace {
        self.preparer.free_space()
    }

    pub(super) fn preparer(&self) -> &SegmentPreparer {
        &self.preparer
    }

    /// See [`Journal::bytes_before`].
    pub(super) fn bytes_before(&self, keep_from: u64) -> u64 {
        self.journal.bytes_before(keep_from)
    }

    pub(super) fn max_batch_bytes(&self) -> usize {
        self.journal.max_batch_bytes(self.preparer.has_spare())
    }

    /// Whether a spare segment exists or half of the current segment is free.
    pub(super) fn has_reserved_space(&self) -> bool {
        self.journal.is_half_free() || self.preparer.has_spare()
    }

    /// Appends one batch: an optional snapshot marker that supersedes earlier entries, then entries and hard state.
    pub(super) fn append(
        &mut self,
        mark: Option<&SnapshotMeta>,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        must_sync: bool,
    ) -> Result<(), DiskError> {
        let Log { journal, preparer } = self;
        preparer.take_error()?;
        journal.append(&mut || preparer.take(), mark, entries, hard_state, must_sync)
    }

    /// See [`Journal::confirm_if_idle`].
    pub(super) fn confirm_if_idle(&mut self, idle_ms: Millis) -> Result<(), DiskError> {
        self.journal.confirm_if_idle(idle_ms)
    }

    /// See [`Journal::confirm_last_batch`].
    pub(super) fn confirm_last_batch(&mut self) -> Result<(), DiskError> {
        self.journal.confirm_last_batch()
    }

    /// Schedules removal of the WAL segments in which every entry's index is at most `through` and below `keep_from`.
    pub(super) fn compact(&mut self, through: u64, keep_from: u64) -> Result<(), DiskError> {
        // This runs on every tick. An append may never come, since such an error rejects writes like a full disk.
        self.preparer.take_error()?;
        self.preparer
            .queue_for_removal(self.journal.compact(through, keep_from)?);
        Ok(())
    }

    /// Recovers the state from a snapshot and the WAL.
    pub(super) fn recover(
        &mut self,
        replay: ReplayedLog,
        snapshots: &PreloadedSnapshots<'_>,
    ) -> Result<Recovered, DiskError> {
        let Log { journal, preparer } = self;
        wal::recover(journal, &mut || preparer.take(), replay, snapshots)
    }
}

/// The real filesystem, instrumented with metrics.
#[derive(Debug, Default)]
pub(super) struct OsFiles {
    metrics: Arc<DiskMetrics>,
    /// The I/O throttle. Set only for background work, so that it does not slow down concurrent WAL writes.
    throttle: Option<IoThrottle>,
}

impl OsFiles {
    /// Creates filesystem access whose I/O is throttled, for background work.
    pub(super) fn with_throttle(throttle: IoThrottle) -> OsFiles {
        OsFiles {
            throttle: Some(throttle),
            ..OsFiles::default()
        }
    }
}

impl Files for OsFiles {
    type File = File;
    type Error = DiskError;

    fn list(&self, dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
        files::list_dir(dir)
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Vec<u8>, DiskError> {
        files::read_limited(path, limit)
    }

    fn open(&self, path: &Path) -> Result<File, DiskError> {
        files::open(path)
    }

    fn create(&self, path: &Path) -> Result<File, DiskError> {
        let file = files::create(path)?;
        files::disable_copy_on_write(&file, path);
        Ok(file)
    }

    fn write(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> Result<(), DiskError> {
        file.write_all_at(bytes, offset).map_err(io_error(path, "write"))
    }

    fn append(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> Result<(), DiskError> {
        self.write(file, path, bytes, offset)?;
        self.metrics.record_write(bytes.len());
        Ok(())
    }

    fn write_zeros(&self, file: &File, path: &Path, from: u64, to: u64) -> Result<(), DiskError> {
        match &self.throttle {
            Some(throttle) => throttle.write_zeros(file, path, from, to),
            None => files::write_zeros(file, path, from, to),
        }
    }

    fn sync_data(&self, file: &File, path: &Path) -> Result<(), DiskError> {
        let started = Clock::new();
        file.sync_data().map_err(io_error(path, "sync"))?;
        self.metrics.record_fsync(started.uptime());
        Ok(())
    }

    fn sync_all(&self, file: &File, path: &Path) -> Result<(), DiskError> {
        file.sync_all().map_err(io_error(path, "sync"))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        fs::rename(from, to).map_err(io_error(to, "rename to"))
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        files::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        files::sync_dir(dir)
    }

    fn generate_salt(&self) -> Result<u64, DiskError> {
        files::random_nonzero_u64()
    }
}
