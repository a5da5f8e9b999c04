//! Disk work beside the log. A sync of the log waits for all that the disk has begun before it, so such work goes in small steps and
//! rests between them.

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

/// Bytes that one step writes, and bytes that one step frees. Each takes about a millisecond on an SSD.
pub(super) const WRITE_STEP_BYTES: u64 = 512 << 10;
const TRUNCATE_STEP_BYTES: u64 = 2 << 20;

/// A rest takes so many times as long as the step before it, but no longer than [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// The log outruns the zeros of its next segment when it has grown by this part of a segment since they were begun.
const ZERO_FILL_SLACK_DIVISOR: u64 = 4;

/// The work of one thread beside a log. Clones are the same.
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

    /// While the log waits for the work, or ends, there is nobody to rest for.
    pub(super) fn set_awaited(&self, is_awaited: bool) {
        self.is_awaited.store(is_awaited, Ordering::Relaxed);
    }

    fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed)
    }

    /// Begins a job that is late once the log has grown by so many bytes.
    pub(super) fn start_job(&self, slack_bytes: u64) -> ThrottledJob<'_> {
        ThrottledJob {
            throttle: self,
            urgent_at: self.wal_metrics.bytes_written().saturating_add(slack_bytes),
            step_started: Clock::new(),
        }
    }

    /// Adds zeros to the next segment. If the log needs it sooner, the rest is only allocated. That reads as zeros too, but each
    /// sync there also writes the file's metadata: little beside the large writes that outrun the zeros.
    pub(super) fn write_zeros(&self, file: &File, path: &Path, from: u64, to: u64) -> Result<(), DiskError> {
        let (mut job, mut at) = (self.start_job(to / ZERO_FILL_SLACK_DIVISOR), from);
        while to.saturating_sub(at) > WRITE_STEP_BYTES {
            if job.is_urgent() {
                // Some file systems cannot; writing tells whether it was for lack of room.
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

    /// Frees removed files from their ends. One that still has a name, as in a copy by hard links, stays whole.
    pub(super) fn free(&self, removed: HeldFiles) {
        let mut job = self.start_job(u64::MAX);
        for file in removed.0 {
            let unlinked = file.metadata().ok().filter(|metadata| metadata.nlink() == 0);
            let mut length = unlinked.map_or(0, |metadata| metadata.len());
            while length > TRUNCATE_STEP_BYTES && !job.is_urgent() {
                length -= TRUNCATE_STEP_BYTES;
                // Closing the file frees what is left.
                if file.set_len(length).is_err() {
                    break;
                }
                job.pause();
            }
        }
    }
}

/// One piece of work beside the log. It rests until it is late.
#[derive(Debug)]
pub(super) struct ThrottledJob<'a> {
    throttle: &'a IoThrottle,
    urgent_at: u64,
    step_started: Clock,
}

impl ThrottledJob<'_> {
    /// Ends a step of [`WRITE_STEP_BYTES`]. The sync at the end of the job is the caller's.
    pub(super) fn end_step(&mut self, file: &File, path: &Path) -> Result<(), DiskError> {
        if self.throttle.is_awaited() {
            return Ok(());
        }
        file.sync_data().map_err(io_error(path, "sync"))?;
        self.pause();
        Ok(())
    }

    fn is_urgent(&self) -> bool {
        self.throttle.is_awaited() || self.throttle.wal_metrics.bytes_written() > self.urgent_at
    }

    fn pause(&mut self) {
        if !self.is_urgent() {
            std::thread::sleep((self.step_started.uptime() * PAUSE_FACTOR).min(MAX_PAUSE));
        }
        self.step_started = Clock::new();
    }
}

/// Large files that are about to be removed. While they are open, removing them frees nothing and takes no time.
#[derive(Debug)]
pub(super) struct HeldFiles(Vec<File>);

impl HeldFiles {
    /// Holds a file, or those below a directory. One that cannot be opened is freed by its removal.
    pub(super) fn open(path: &Path) -> HeldFiles {
        HeldFiles(match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => {
                let children = files::list(path).unwrap_or_default();
                children
                    .iter()
                    .flat_map(|inner| HeldFiles::open(inner).0)
                    .collect()
            }
            Ok(metadata) if metadata.is_file() && metadata.len() > TRUNCATE_STEP_BYTES => {
                files::open(path).into_iter().collect()
            }
            Ok(_) | Err(_) => Vec::new(),
        })
    }
}
