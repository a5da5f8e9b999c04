//! Finds the disks in a volume's directory, and the time of its last write. All of it may block.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::control::Control;
use crate::walk::{Entry, Visit, Visitor, Walk, open_handle};

/// The file systems that are no disks: those in memory, and those that a program serves, such as a container's.
const DISKLESS_TYPES: [&str; 4] = ["tmpfs", "ramfs", "overlay", "fuse"];

/// The mounts that concern one volume.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Disks {
    /// The mount point of its files, if that is not the one of the other volumes.
    pub own: Option<PathBuf>,
    /// Whether the volume's directory, the parent of its files, is a mount point.
    pub is_mount_point: bool,
    /// The mount points among its files.
    pub inner: Vec<PathBuf>,
}

/// A line of `mountinfo`.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    id: u64,
    parent: u64,
    point: PathBuf,
    is_disk: bool,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(|byte| *byte == b' ');
        let mut number = || str::from_utf8(fields.next()?).ok()?.parse().ok();
        let (id, parent) = (number()?, number()?);
        let point = unescape(fields.nth(2)?);

        // A type may have a subtype, as in `fuse.rclone`.
        let kind = str::from_utf8(fields.skip_while(|field| *field != b"-").nth(1)?).ok()?;
        let is_disk = !DISKLESS_TYPES.contains(&kind.split('.').next()?);
        Some(Self {
            id,
            parent,
            point,
            is_disk,
        })
    }
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();

    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        path.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8));
        path.extend_from_slice(rest);
    }
    OsString::from_vec(path).into()
}

fn mount_id(path: &Path, flags: AtFlags) -> io::Result<u64> {
    Ok(statx(CWD, path, flags | AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// Finds the mounts of the volume whose files are in `data`, two levels below `root`.
///
/// # Errors
/// If those directories or the table of mounts cannot be read.
pub fn find_disks(root: &Path, data: &Path) -> io::Result<Disks> {
    let shared = mount_id(root, AtFlags::empty())?;
    let own = mount_id(data, AtFlags::empty())?;
    // A link to another disk can be renamed like any other directory.
    let directory = mount_id(data.parent().unwrap_or(data), AtFlags::SYMLINK_NOFOLLOW)?;
    let mut disks = Disks {
        is_mount_point: directory != shared,
        ..Disks::default()
    };

    let data = data.canonicalize()?;
    let table = fs::read("/proc/thread-self/mountinfo")?;
    for mount in table.split(|byte| *byte == b'\n').filter_map(Mount::parse) {
        if mount.id == own && own != shared {
            disks.own = Some(mount.point);
        } else if mount.parent == own && mount.is_disk && mount.point.starts_with(&data) {
            disks.inner.push(mount.point);
        }
    }
    Ok(disks)
}

/// Searches for the latest modification time until `deadline`.
struct WriteSearch {
    deadline: Instant,
    now: i64,
    latest: Option<i64>,
}

impl Visitor for WriteSearch {
    /// A mount must not end the search.
    fn skip(&mut self, directory: &File, name: &[u8]) -> io::Result<bool> {
        if Instant::now() >= self.deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(open_handle(directory, name).is_err())
    }

    fn visit(&mut self, visit: Visit, entry: &Entry<'_>) -> io::Result<()> {
        // A date in the future was set by a program, and shows no write.
        let time = entry.metadata.mtime();
        if visit == Visit::Leaf && time <= self.now {
            self.latest = self.latest.max(Some(time));
        }
        Ok(())
    }
}

/// The latest modification time of the files that can be read until `deadline`. Unlike a ctime, it survives a move or
/// restore. Both it and `now` are in Unix seconds.
#[must_use]
pub fn last_write(data: &Path, now: i64, deadline: Instant) -> Option<i64> {
    let mut search = WriteSearch {
        deadline,
        now,
        latest: None,
    };

    // What was found before an error is still evidence.
    drop(Walk::new(&Control::default(), true).run(data, &mut search));
    search.latest
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn only_disks_count_among_the_mounts() {
        for (kind, is_disk) in [
            ("ext4", true),
            ("fuseblk", true),
            ("nfs4", true),
            ("tmpfs", false),
            ("fuse.rclone", false),
        ] {
            let line = format!(r"36 35 98:0 / /v/my\040videos rw,noatime master:1 - {kind} /dev/sdb rw");
            let expected = Mount {
                id: 36,
                parent: 35,
                point: "/v/my videos".into(),
                is_disk,
            };
            assert_eq!(Mount::parse(line.as_bytes()), Some(expected));
        }
    }

    #[test]
    fn the_last_write_is_that_of_a_file_and_not_in_the_future() {
        let root = tempfile::tempdir().unwrap();
        let deadline = Instant::now() + Duration::from_secs(600);
        fs::create_dir(root.path().join("below")).unwrap();
        assert_eq!(last_write(root.path(), i64::MAX, deadline), None);

        for (name, time) in [("old", 10), ("below/new", 20), ("future", 40)] {
            let file = File::create(root.path().join(name)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(time)).unwrap();
        }
        assert_eq!(last_write(root.path(), 30, deadline), Some(20));
    }
}
