//! Frees the disk space of a log's oldest lines.
//!
//! They become a hole at the start of their file. That needs no free space, and changes no name or offset, so it is
//! safe beside the keeper's writes and rotations, and beside readers.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use berth_wire::cluster::DiskSpace;
use rustix::fs::{FallocateFlags, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use super::rotated_path;

/// Logs give way below 1/N of the disk. The list of problems warns earlier, and calls the disk full later.
const RESERVE_DIVISOR: u64 = 16;
/// On a small disk they do so before images are refused below 1 GiB.
const MIN_RESERVE_BYTES: u64 = 1_280 << 20;
/// That takes at most 1/N of a tiny disk.
const MAX_RESERVE_DIVISOR: u64 = 4;
/// This much free space is plenty on a disk of any size.
const MAX_RESERVE_BYTES: u64 = 4 << 30;

/// The end of a log always stays, since it explains a crash: about 1,500 ordinary lines.
const KEPT_TAIL_BYTES: u64 = 256 << 10;

/// A hole ends at a multiple of this, because a file system frees only whole blocks. Those of ZFS are the largest.
const BLOCK_BYTES: u64 = 128 << 10;

/// The space of the file system that holds `file`.
///
/// # Errors
/// If the file system does not report it.
pub fn disk_space_of(file: impl AsFd) -> io::Result<DiskSpace> {
    let usage = rustix::fs::fstatvfs(file)?;
    Ok(DiskSpace {
        free: usage.f_bavail.saturating_mul(usage.f_frsize),
        total: usage.f_blocks.saturating_mul(usage.f_frsize),
    })
}

/// The bytes that logs leave free on a disk of this size.
#[must_use]
pub fn log_reserve(total: u64) -> u64 {
    let least = MIN_RESERVE_BYTES.min(total / MAX_RESERVE_DIVISOR);
    (total / RESERVE_DIVISOR).clamp(least, MAX_RESERVE_BYTES)
}

/// The offset at which the hole at the start of a log's file ends; 0 if no lines were freed.
///
/// # Errors
/// On I/O errors.
pub fn freed_until(file: &File) -> io::Result<u64> {
    let position = rustix::fs::tell(file)?;
    // Read first, since the keeper may append to a file that has no data yet.
    let length = file.metadata()?.len();
    let start = match rustix::fs::seek(file, SeekFrom::Data(0)) {
        Err(Errno::NXIO) => length,
        start => start?,
    };
    rustix::fs::seek(file, SeekFrom::Start(position))?;
    Ok(start)
}

/// The lines of one file that may give way.
#[derive(Debug)]
pub struct OldLines {
    /// Whether the keeper has gone on to a newer file.
    pub is_rotated: bool,
    /// When the file was last written.
    pub modified: SystemTime,
    path: PathBuf,
    inode: u64,
    start: u64,
    end: u64,
}

impl OldLines {
    /// All but the tail of the log at `path`, oldest file first. A file that cannot be read is left out.
    #[must_use]
    pub fn of_log(path: &Path) -> Vec<Self> {
        let rotated = (1..).map(|number| rotated_path(path, number));
        let rotated = rotated.take_while(|path| path.exists());

        let mut tail = KEPT_TAIL_BYTES;
        let mut found = Vec::new();
        for (number, path) in std::iter::once(path.to_owned()).chain(rotated).enumerate() {
            let is_rotated = number > 0;
            found.extend(Self::of_file(path, is_rotated, &mut tail).ok());
        }

        found.retain(|lines| lines.bytes() > 0);
        found.reverse();
        found
    }

    /// Leaves out the file's last `tail` bytes, and reduces `tail` to what older files must keep.
    fn of_file(path: PathBuf, is_rotated: bool, tail: &mut u64) -> io::Result<Self> {
        let file = open(&path, OFlags::RDONLY)?;
        let metadata = file.metadata()?;
        let length = metadata.len();
        let kept = length.min(*tail);
        *tail -= kept;

        Ok(Self {
            is_rotated,
            modified: metadata.modified()?,
            path,
            inode: metadata.ino(),
            start: freed_until(&file)?,
            end: match kept {
                0 => length,
                kept => (length - kept) / BLOCK_BYTES * BLOCK_BYTES,
            },
        })
    }

    /// The size of these lines.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.end.saturating_sub(self.start)
    }

    /// Frees about `wanted` bytes of the oldest, and returns how many. That is 0 if the log has rotated meanwhile.
    fn free(&self, wanted: u64) -> io::Result<u64> {
        let file = open(&self.path, OFlags::WRONLY)?;
        let metadata = file.metadata()?;
        if metadata.ino() != self.inode || metadata.len() < self.end {
            return Ok(0);
        }

        let end = (self.start + wanted.min(self.bytes())).next_multiple_of(BLOCK_BYTES);
        rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, end)?;
        // The time of the last line decides what goes next.
        file.set_modified(metadata.modified()?)?;
        Ok(end.min(self.end) - self.start)
    }
}

/// With `O_NONBLOCK`, a FIFO at this path cannot block the keeper.
fn open(path: &Path, access: OFlags) -> io::Result<File> {
    let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Frees `wanted` bytes from `candidates` in their order, as far as they have them. An error stops no later one.
///
/// # Errors
/// The last error if not enough was freed, as on a file system that cannot make holes.
pub fn free_old_lines(candidates: &[OldLines], mut wanted: u64) -> io::Result<()> {
    let mut outcome = Ok(());
    for lines in candidates {
        if wanted == 0 {
            break;
        }
        match lines.free(wanted) {
            Ok(freed) => wanted = wanted.saturating_sub(freed),
            // The container has been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => outcome = Err(error),
        }
    }
    if wanted == 0 { Ok(()) } else { outcome }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_suits_the_size_of_the_disk() {
        for (total, expected) in [(1_000, 250), (8_000, 1_280), (40_000, 2_500), (2_000_000, 4_096)] {
            assert_eq!(log_reserve(total << 20), expected << 20, "{total} MiB");
        }
    }

    #[test]
    fn oldest_lines_are_freed_and_the_tail_stays() {
        // The files' sizes and what is left of them are in KiB, newest first.
        for (sizes, wanted, expected) in [
            (&[200][..], 9999, &[200][..]),
            (&[1024], 0, &[1024]),
            (&[1024], 1, &[896]),
            (&[1030], 9999, &[262]),
            (&[512, 512, 501], 600, &[512, 384, 0]),
            (&[512, 512, 501], 9999, &[256, 0, 0]),
            (&[0, 1024, 512], 9999, &[0, 256, 0]),
            (&[100, 100, 100, 100], 9999, &[100, 100, 100, 0]),
        ] {
            let scratch = tempfile::tempdir().unwrap();
            let log = scratch.path().join("log");
            let rotated = (1..).map(|number| rotated_path(&log, number));
            let paths = Vec::from_iter(std::iter::once(log.clone()).chain(rotated).take(sizes.len()));
            for (path, size) in paths.iter().zip(sizes) {
                std::fs::write(path, vec![b'x'; size << 10]).unwrap();
            }

            free_old_lines(&OldLines::of_log(&log), wanted << 10).unwrap();

            let left = paths.iter().map(|path| {
                let start = freed_until(&File::open(path).unwrap()).unwrap();
                let content = std::fs::read(path).unwrap();
                let data = &content[usize::try_from(start).unwrap()..];
                assert!(!data.contains(&0));
                data.len() >> 10
            });
            assert_eq!(Vec::from_iter(left), expected, "{wanted} of {sizes:?}");
        }
    }
}
