//! What `stat` says about an inode, and when that proves that it has not changed.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, statfs};
use rustix::fs::{AtFlags, StatxFlags, StatxTimestamp, makedev, statx};
use serde::{Deserialize, Serialize};

use crate::walk::{Inode, inode_of};

/// A later write cannot get the same ctime as one of this age, even where timestamps count whole seconds.
pub(crate) const MIN_SETTLED_AGE: Duration = Duration::from_secs(2);
/// nix lacks this constant on musl.
const XFS_SUPER_MAGIC: FsType = FsType(0x5846_5342);

/// Whether every write after an `fdatasync` changes a file's ctime. On these file systems, writeback write-protects
/// mapped pages, so that even a store to memory does. On tmpfs, for example, it does not.
pub(crate) fn has_reliable_timestamps(directory: &Path) -> bool {
    statfs(directory)
        .is_ok_and(|found| [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&found.filesystem_type()))
}

/// What `fstat` reveals about changes to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        Self {
            size: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    pub(crate) fn is_old_at(self, now: SystemTime) -> bool {
        let (Ok(seconds), Ok(nanos)) = (u64::try_from(self.changed.0), u32::try_from(self.changed.1)) else {
            return false;
        };
        now.duration_since(UNIX_EPOCH)
            .is_ok_and(|now| now >= Duration::new(seconds, nanos) + MIN_SETTLED_AGE)
    }
}

/// An inode's stamp, which also covers its attributes, and the one attribute that changes without its ctime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) inode: Inode,
    pub(crate) stamp: Stamp,
    accessed: (i64, i64),
    /// A directory's stamp is judged only after its entries, so it may have been fresh when these were read.
    mode_and_owner: (u32, u32, u32),
}

impl Stat {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        Self {
            inode: inode_of(metadata),
            stamp: Stamp::of(metadata),
            accessed: (metadata.atime(), metadata.atime_nsec()),
            mode_and_owner: (metadata.mode(), metadata.uid(), metadata.gid()),
        }
    }

    /// The same with one system call, and without opening the entry.
    pub(crate) fn at(directory: &File, name: &[u8]) -> io::Result<Self> {
        let found = statx(directory, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS)?;
        let time = |time: StatxTimestamp| (time.tv_sec, i64::from(time.tv_nsec));
        Ok(Self {
            inode: (makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino),
            stamp: Stamp {
                size: found.stx_size,
                modified: time(found.stx_mtime),
                changed: time(found.stx_ctime),
            },
            accessed: time(found.stx_atime),
            mode_and_owner: (found.stx_mode.into(), found.stx_uid, found.stx_gid),
        })
    }
}
