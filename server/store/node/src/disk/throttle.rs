//! Throttling of background disk I/O. A WAL fsync waits for all I/O issued before it, so background work runs
//! in small steps with pauses in between.

use crate::clock::Clock;
use crate::disk::error::{DiskError, io_error};
use crate::disk::files;
use crate::disk::stats::DiskMetrics;
use rustix::fs::FallocateFlags;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Bytes written, and bytes truncated, in one step of throttled I/O. Each step takes about a millisecond on an SSD.
pub(super) const WRITE_STEP_BYTES: u64 = 512 << 10;
const TRUNCATE_STEP_BYTES: u64 = 2 << 20;

/// After each step of background I/O, pause for this multiple of the step's duration, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// Zero-filling the next WAL segment is throttled until the WAL has grown by
/// `segment size / ZERO_FILL_SLACK_DIVISOR` since the fill started.
const ZERO_FILL_SLACK_DIVISOR: u64 = 4;

/// Throttles one thread's background I/O in favor of the WAL. Clones share state.
#[derive(Clone, Debug)]
pub(super) struct IoThrottle {
    wal_metrics: Arc<DiskMetrics>,
    is_awaited: Arc<AtomicBool>,
}

impl IoThrottle {
    pub(super) fn new(log: Arc<DiskMetrics>) -> IoThrottle {
        IoThrottle {
            wal_metrics: log,
            is_awaited: Arc::default(),
        }
    }

    /// Disables throttling while `is_awaited` is true, i.e. while the WAL is waiting for the background I/O
    /// or is shutting down.
    pub(super) fn set_disabled(&self, is_awaited: bool) {
        self.is_awaited.store(is_awaited, Ordering::Relaxed);
    }

    fn is_disabled(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed)
    }

    /// Starts a background I/O job, which is throttled until the WAL has grown by `slack_bytes`.
    pub(super) fn start_job(&self, slack_bytes: u64) -> ThrottledJob<'_> {
        ThrottledJob {
            throttle: self,
            urgent_at: self.wal_metrics.bytes_written().saturating_add(slack_bytes),
            step_started: Clock::new(),
        }
    }

    /// Zero-fills the next WAL segment in throttled steps. If heavy writes mean that the WAL needs the
    /// segment soon, the rest is only allocated with `fallocate`. Later fsyncs in that range must then also
    /// write metadata, a small cost under such load.
    pub(super) fn write_zeros(&self, file: &File, path: &Path, from: u64, to: u64) -> Result<(), DiskError> {
        let (mut job, mut at) = (self.start_job(to / ZERO_FILL_SLACK_DIVISOR), from);
        while to.saturating_sub(at) > WRITE_STEP_BYTES {
            if job.should_skip_throttling() {
                // Some filesystems lack `fallocate`. The fallback write reveals whether the disk is full.
                if rustix::fs::fallocate(file, FallocateFlags::empty(), at, to - at).is_ok() {
                    return Ok(());
                }
                break;
            }
            files::write_zeros(file, path, at, at + WRITE_STEP_BYTES)?;
            job.end_step(file, path)?;
            at += WRITE_STEP_BYTES;
        }
        files::write_zeros(file, path, at, to)
    }

    /// Frees unlinked files by truncating them in steps. A file with remaining hard links is left intact.
    pub(super) fn truncate_unlinked_files(&self, removed: FilesPendingDeletion) {
        let mut job = self.start_job(u64::MAX);
        for file in removed.0 {
            let unlinked = file.metadata().ok().filter(|metadata| metadata.nlink() == 0);
            let mut length = unlinked.map_or(0, |metadata| metadata.len());
            while length > TRUNCATE_STEP_BYTES && !job.should_skip_throttling() {
                length -= TRUNCATE_STEP_BYTES;
                // If truncating fails, stop: closing the unlinked file frees its remaining blocks anyway.
                if file.set_len(length).is_err() {
                    break;
                }
                job.pause();
            }
        }
    }
}

/// A background I/O job that pauses between steps so as not to slow down WAL writes. It stops pausing once
/// the WAL is waiting for it or has grown past a threshold.
#[derive(Debug)]
pub(super) struct ThrottledJob<'a> {
    throttle: &'a IoThrottle,
    urgent_at: u64,
    step_started: Clock,
}

impl ThrottledJob<'_> {
    /// Leaves the time since the last step out of the next pause, since it was not spent on the disk.
    pub(super) fn begin_step(&mut self) {
        self.step_started = Clock::new();
    }

    /// Syncs and pauses after writing [`WRITE_STEP_BYTES`]. The caller must do the job's final sync.
    pub(super) fn end_step(&mut self, file: &File, path: &Path) -> Result<(), DiskError> {
        if self.throttle.is_disabled() {
            return Ok(());
        }
        file.sync_data().map_err(io_error(path, "sync"))?;
        self.pause();
        Ok(())
    }

    fn should_skip_throttling(&self) -> bool {
        self.throttle.is_disabled() || self.throttle.wal_metrics.bytes_written() > self.urgent_at
    }

    fn pause(&mut self) {
        if !self.should_skip_throttling() {
            std::thread::sleep((self.step_started.uptime() * PAUSE_FACTOR).min(MAX_PAUSE));
        }
        self.step_started = Clock::new();
    }
}

/// Open handles to large files that are about to be deleted. Unlinking an open file is fast, because the
/// kernel does not free its blocks yet.
#[derive(Debug)]
pub(super) struct FilesPendingDeletion(Vec<File>);

impl FilesPendingDeletion {
    /// Opens the large files at or under `path`, so that their disk space can be freed gradually after
    /// unlinking. Files that cannot be opened are freed at once by the unlink.
    pub(super) fn open(path: &Path) -> FilesPendingDeletion {
        FilesPendingDeletion(match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => {
                let children = files::list_dir(path).unwrap_or_default();
                children
                    .iter()
                    .flat_map(|inner| FilesPendingDeletion::open(inner).0)
                    .collect()
            }
            Ok(metadata) if metadata.is_file() && metadata.len() > TRUNCATE_STEP_BYTES => {
                files::open(path).into_iter().collect()
            }
            Ok(_) | Err(_) => Vec::new(),
        })
    }
}
