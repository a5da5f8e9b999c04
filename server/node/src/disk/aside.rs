//! Disk work beside the log. A sync of the log waits for all that the disk has begun before it, so such work goes in small steps and
//! rests between them.

use crate::clock::Clock;
use crate::disk::error::{DiskError, failed};
use crate::disk::files;
use crate::disk::stats::DiskFigures;
use rustix::fs::FallocateFlags;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Bytes that one step writes, and bytes that one step frees. Each takes about a millisecond on an SSD.
pub(super) const WRITE_BYTES: u64 = 512 << 10;
const FREE_BYTES: u64 = 2 << 20;

/// A rest takes so many times as long as the step before it, but no longer than [`LONGEST_REST`].
const REST: u32 = 3;
const LONGEST_REST: Duration = Duration::from_millis(20);

/// The log outruns the zeros of its next segment when it has grown by this part of a segment since they were begun.
const ZEROS_HEAD_START: u64 = 4;

/// The work of one thread beside a log. Clones are the same.
#[derive(Clone, Debug)]
pub(super) struct Aside {
    log: Arc<DiskFigures>,
    is_awaited: Arc<AtomicBool>,
}

impl Aside {
    pub(super) fn new(log: Arc<DiskFigures>) -> Aside {
        Aside {
            log,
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
    pub(super) fn begin(&self, head_start: u64) -> Job<'_> {
        Job {
            aside: self,
            late_at: self.log.bytes_written().saturating_add(head_start),
            step_began: Clock::new(),
        }
    }

    /// Adds zeros to the next segment. If the log needs it sooner, the rest is only allocated. That reads as zeros too, but each
    /// sync there also writes the file's metadata: little beside the large writes that outrun the zeros.
    pub(super) fn write_zeros(&self, file: &File, path: &Path, from: u64, to: u64) -> Result<(), DiskError> {
        let (mut job, mut at) = (self.begin(to / ZEROS_HEAD_START), from);
        while to.saturating_sub(at) > WRITE_BYTES {
            if job.is_late() {
                // Some file systems cannot; writing tells whether it was for lack of room.
                if rustix::fs::fallocate(file, FallocateFlags::empty(), at, to - at).is_ok() {
                    return Ok(());
                }
                break;
            }
            files::write_zeros(file, path, at, at + WRITE_BYTES)?;
            job.end_step(file, path)?;
            at += WRITE_BYTES;
        }
        files::write_zeros(file, path, at, to)
    }

    /// Frees removed files from their ends. One that still has a name, as in a copy by hard links, stays whole.
    pub(super) fn free(&self, removed: HeldFiles) {
        let mut job = self.begin(u64::MAX);
        for file in removed.0 {
            let nameless = file.metadata().ok().filter(|found| found.nlink() == 0);
            let mut length = nameless.map_or(0, |found| found.len());
            while length > FREE_BYTES && !job.is_late() {
                length -= FREE_BYTES;
                // Closing the file frees what is left.
                if file.set_len(length).is_err() {
                    break;
                }
                job.rest();
            }
        }
    }
}

/// One piece of work beside the log. It rests until it is late.
#[derive(Debug)]
pub(super) struct Job<'a> {
    aside: &'a Aside,
    late_at: u64,
    step_began: Clock,
}

impl Job<'_> {
    /// Ends a step of [`WRITE_BYTES`]. The sync at the end of the job is the caller's.
    pub(super) fn end_step(&mut self, file: &File, path: &Path) -> Result<(), DiskError> {
        if self.aside.is_awaited() {
            return Ok(());
        }
        file.sync_data().map_err(failed(path, "sync"))?;
        self.rest();
        Ok(())
    }

    fn is_late(&self) -> bool {
        self.aside.is_awaited() || self.aside.log.bytes_written() > self.late_at
    }

    fn rest(&mut self) {
        if !self.is_late() {
            std::thread::sleep((self.step_began.uptime() * REST).min(LONGEST_REST));
        }
        self.step_began = Clock::new();
    }
}

/// Large files that are about to be removed. While they are open, removing them frees nothing and takes no time.
#[derive(Debug)]
pub(super) struct HeldFiles(Vec<File>);

impl HeldFiles {
    /// Holds a file, or those below a directory. One that cannot be opened is freed by its removal.
    pub(super) fn at(path: &Path) -> HeldFiles {
        HeldFiles(match path.symlink_metadata() {
            Ok(found) if found.is_dir() => {
                let below = files::list(path).unwrap_or_default();
                below.iter().flat_map(|inner| HeldFiles::at(inner).0).collect()
            }
            Ok(found) if found.is_file() && found.len() > FREE_BYTES => {
                files::open(path).into_iter().collect()
            }
            Ok(_) | Err(_) => Vec::new(),
        })
    }
}
