//! Gives a file of a mirror the data and the holes of its source.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::thread;
use std::time::Instant;

use rustix::fs::{
    FallocateFlags, IFlags, Mode, OFlags, copy_file_range, fallocate, ioctl_ficlone, ioctl_getflags, ioctl_setflags,
};
use rustix::io::Errno;

use super::space::check_spare;
use crate::blocks::next_extent;
use crate::control::Control;
use crate::walk::{Entry, proc_path};

/// One call copies this much. It locks the source, so a longer one could hold up a thawed container.
const COPY_BYTES: usize = 16 << 20;
/// Two buffers of this size fit into a core's cache.
const COMPARE_BYTES: usize = 128 << 10;
/// The unit in which differences are written.
const PAGE_BYTES: usize = 8 << 10;
/// From this share on, a thread saves more than it costs.
const MIN_THREAD_BYTES: u64 = 4 << 20;
/// More threads would only wait for the memory or the disk.
const MAX_THREADS: u64 = 4;

/// What ends a pass early.
#[derive(Clone, Copy)]
pub(super) struct Limits<'a> {
    pub(super) control: &'a Control,
    /// The end of the pause; `None` in a live pass.
    pub(super) deadline: Option<Instant>,
}

impl Limits<'_> {
    pub(super) fn is_live(self) -> bool {
        self.deadline.is_none()
    }

    pub(super) fn check(self) -> io::Result<()> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.control.check()
    }
}

/// Whether files in the directory `target` can share their blocks with those in `source`.
pub(super) fn has_reflinks(source: &Path, target: &Path) -> bool {
    let create = || rustix::fs::open(target, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR);
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    device(source) == device(target) && create().and_then(|file| ioctl_ficlone(file, create()?)).is_ok()
}

/// A file and its mirror. If the source shrinks, the methods fail with `UnexpectedEof`.
pub(super) struct FilePair<'a> {
    pub(super) source: File,
    pub(super) target: File,
    pub(super) limits: Limits<'a>,
}

impl FilePair<'_> {
    /// Lets an empty target take reflinks. Btrfs makes them only if both files have `chattr +C`, or neither has.
    pub(super) fn allow_reflinks(&self) {
        let nocow = |file: &File| ioctl_getflags(file).map(|flags| flags & IFlags::NOCOW);
        if let Ok(wanted) = nocow(&self.source)
            && nocow(&self.target) != Ok(wanted)
        {
            // Btrfs refuses the flag while the file has one for compression. After a failure, the data is copied.
            let _ = ioctl_setflags(&self.target, IFlags::empty()).and_then(|()| ioctl_setflags(&self.target, wanted));
        }
    }

    /// Fills an empty target within the kernel, which makes reflinks where it can.
    pub(super) fn copy(&self, size: u64) -> io::Result<()> {
        self.target.set_len(size)?;
        let mut offset = 0;
        while let Some(extent) = next_extent(&self.source, offset..size, 1)? {
            offset = extent.start;
            while offset < extent.end {
                let (length, mut to) = (length_up_to(offset..extent.end, COPY_BYTES), offset);
                self.limits.check()?;
                check_spare(&self.target, length as u64)?;
                match copy_file_range(&self.source, Some(&mut offset), &self.target, Some(&mut to), length) {
                    Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    Ok(bytes) => self.limits.control.add_read_bytes(bytes as u64),
                    Err(Errno::XDEV | Errno::NOSYS | Errno::NOTSUP | Errno::INVAL) => {
                        return self.patch(size).map(drop);
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Writes only what differs, so that a pause does not wait for writeback. Returns whether anything did.
    pub(super) fn patch(&self, size: u64) -> io::Result<bool> {
        let mut has_changed = self.target.metadata()?.len() != size;
        if has_changed {
            self.target.set_len(size)?;
        }
        let threads = (size / MIN_THREAD_BYTES).clamp(1, MAX_THREADS);
        let share = size.div_ceil(threads).next_multiple_of(COMPARE_BYTES as u64);
        let range = |index: u64| index * share..size.min((index + 1) * share);
        thread::scope(|scope| {
            let mut others = Vec::new();
            for index in 1..threads {
                let (pair, range) = (self.reopen()?, range(index));
                others.push(thread::Builder::new().spawn_scoped(scope, move || pair.patch_range(range))?);
            }
            has_changed |= self.patch_range(range(0))?;
            for other in others {
                has_changed |= other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(has_changed)
        })
    }

    /// The kernel reads ahead for each open file, so threads share none.
    fn reopen(&self) -> io::Result<Self> {
        Ok(Self {
            source: Entry::new(b"", self.source.try_clone()?)?.open()?,
            target: File::options().read(true).write(true).open(proc_path(&self.target))?,
            limits: self.limits,
        })
    }

    fn patch_range(&self, range: Range<u64>) -> io::Result<bool> {
        let capacity = length_up_to(range.clone(), COMPARE_BYTES);
        let (mut new, mut old) = (vec![0; capacity], vec![0; capacity]);
        let (mut offset, mut has_changed) = (range.start, false);
        while let Some(extent) = next_extent(&self.source, offset..range.end, 1)? {
            has_changed |= self.punch(offset..extent.start)?;
            offset = extent.start;
            while offset < extent.end {
                let length = length_up_to(offset..extent.end, capacity);
                has_changed |= self.patch_chunk(offset, &mut new[..length], &mut old[..length])?;
                offset += length as u64;
            }
        }
        Ok(self.punch(offset..range.end)? || has_changed)
    }

    fn patch_chunk(&self, offset: u64, new: &mut [u8], old: &mut [u8]) -> io::Result<bool> {
        self.limits.check()?;
        self.source.read_exact_at(new, offset)?;
        self.target.read_exact_at(old, offset)?;
        self.limits.control.add_read_bytes(new.len() as u64);
        if is_equal(new, old) {
            return Ok(false);
        }
        check_spare(&self.target, new.len() as u64)?;
        for (index, (new, old)) in new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES)).enumerate() {
            if !is_equal(new, old) {
                self.target.write_all_at(new, offset + (index * PAGE_BYTES) as u64)?;
            }
        }
        Ok(true)
    }

    /// Returns whether the target had data there.
    fn punch(&self, range: Range<u64>) -> io::Result<bool> {
        let has_data = next_extent(&self.target, range.clone(), 1)?.is_some();
        if has_data {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&self.target, flags, range.start, range.end - range.start)?;
        }
        Ok(has_data)
    }
}

fn length_up_to(range: Range<u64>, limit: usize) -> usize {
    usize::try_from(range.end.saturating_sub(range.start)).map_or(limit, |length| length.min(limit))
}

/// Compares slices of one length. musl's `memcmp` takes one byte at a time, whereas short arrays are compared inline.
fn is_equal(one: &[u8], other: &[u8]) -> bool {
    if !cfg!(target_env = "musl") {
        return one == other;
    }
    let ((one, rest), (other, other_rest)) = (one.as_chunks::<32>(), other.as_chunks::<32>());
    one.iter().zip(other).all(|(one, other)| one == other) && rest == other_rest
}
