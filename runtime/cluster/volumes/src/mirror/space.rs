//! The part of a disk that mirrors may use.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::control::Control;
use crate::walk::{Entry, Visit, Walk, inode_of};

/// The store and the containers need this share of the blocks and inodes more. A mirror that would take it fails.
const RESERVED_PERCENT: u64 = 10;

/// Whether the mirrors on this disk have to go. One of reflinks grows whenever its volume is overwritten.
pub fn is_short_of_space(directory: &Path) -> bool {
    File::open(directory)
        .and_then(|file| spare_bytes(&file))
        .is_ok_and(|spare| spare == 0)
}

/// The free space above the reserve. As for `df`, the blocks that only root may use do not count.
pub(super) fn spare_bytes(file: &File) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(file)?;
    let reserve = |total: u64| total / (100 / RESERVED_PERCENT);
    let blocks = disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail;
    Ok(if disk.f_ffree < reserve(disk.f_files) {
        0
    } else if blocks == 0 {
        // A tmpfs without a limit.
        u64::MAX
    } else {
        disk.f_bavail
            .saturating_sub(reserve(blocks))
            .saturating_mul(disk.f_frsize)
    })
}

/// Fails with `StorageFull` unless the disk of `file` can spare `bytes`.
pub(super) fn check_spare(file: &File, bytes: u64) -> io::Result<()> {
    if spare_bytes(file)? > bytes {
        return Ok(());
    }
    let message = format!("the mirror would take the last {RESERVED_PERCENT} % of the disk");
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// The space that a tree takes.
pub(super) fn used_bytes(root: &Path, control: &Control) -> io::Result<u64> {
    let (mut bytes, mut linked) = (0, HashSet::new());
    Walk::new(control, true).run(root, &mut |_: Visit, entry: &Entry<'_>| -> io::Result<()> {
        let found = &entry.metadata;
        if (found.is_file() && found.nlink() == 1) || linked.insert(inode_of(found)) {
            bytes += found.blocks() * 512;
        }
        Ok(())
    })?;
    Ok(bytes)
}
