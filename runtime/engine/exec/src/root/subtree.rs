//! Gives a file or directory of a detached mount a path on the host, from which a keeper of any version can bind it.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, OFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};

use super::RootfsMount;
use crate::in_root::{InRootPath, SymlinkPolicy};

/// The mount point of the whole mount. Kernels before 6.15 cannot clone a part of a detached one.
const WHOLE: &str = "whole";
const SUBTREE: &str = "subtree";

impl RootfsMount {
    fn open_path(&self, path: &Path) -> io::Result<OwnedFd> {
        let inside = InRootPath::new(path).ok_or(Errno::INVAL)?;
        Ok(inside.open(self.as_fd(), OFlags::PATH, SymlinkPolicy::FollowInRoot)?)
    }

    /// Resolves the symlinks of a path within this mount, which must be detached.
    ///
    /// # Errors
    /// If the path does not exist.
    pub fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        let file = self.open_path(path)?;
        fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
    }

    /// Creates an empty file and its parents, unless it exists.
    ///
    /// # Errors
    /// If a parent is not a directory, or on an I/O error.
    pub fn create_file(&self, path: &Path) -> io::Result<OwnedFd> {
        let inside = InRootPath::new(path).ok_or(Errno::INVAL)?;
        Ok(inside.open_or_create_file(self.as_fd(), SymlinkPolicy::FollowInRoot)?)
    }

    /// Attaches `path`, whose symlinks resolve within this mount, below `directory`, and returns its host path. Call
    /// [`detach_subtree`] afterwards, also after an error.
    ///
    /// # Errors
    /// If the path does not exist, or a mount fails.
    pub fn attach_subtree(self, path: &Path, directory: &Path) -> io::Result<PathBuf> {
        let (whole, subtree) = (directory.join(WHOLE), directory.join(SUBTREE));
        let source = self.open_path(path)?;
        fs::create_dir(&whole)?;
        if FileType::from_raw_mode(rustix::fs::fstat(&source)?.st_mode) == FileType::Directory {
            fs::create_dir(&subtree)?;
        } else {
            fs::write(&subtree, "")?;
        }
        let from_descriptor = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        move_mount(self.as_fd(), "", CWD, &whole, from_descriptor)?;
        let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        move_mount(open_tree(&source, "", clone)?, "", CWD, &subtree, from_descriptor)?;
        Ok(subtree)
    }
}

/// Undoes [`RootfsMount::attach_subtree`], as far as that has come. Binds of the subtree stay valid.
///
/// # Errors
/// On an I/O error.
pub fn detach_subtree(directory: &Path) -> io::Result<()> {
    for path in [directory.join(SUBTREE), directory.join(WHOLE)] {
        match unmount(&path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Err(Errno::NOENT) => {}
            // Removing the mount point also detaches the copies that other mount namespaces have got meanwhile.
            Ok(()) | Err(Errno::INVAL) if path.is_dir() => fs::remove_dir(&path)?,
            Ok(()) | Err(Errno::INVAL) => fs::remove_file(&path)?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
