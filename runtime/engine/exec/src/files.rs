//! Access to a container's files from the host. The kernel resolves every path inside the container's root.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Gid, OFlags, Stat, Uid};
use rustix::io::Errno;

use crate::in_root::{DIRECTORY_MODE, InRootPath, SymlinkPolicy};
use crate::root::RootfsMount;

/// Metadata of a file in a container.
#[derive(Debug)]
pub struct PathMetadata {
    /// The result of `fstat`.
    pub stat: Stat,
    /// The target, if the file is a symlink.
    pub link: Option<PathBuf>,
}

impl PathMetadata {
    /// The kind of file.
    #[must_use]
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }
}

impl RootfsMount {
    /// Opens a host directory as a root that symlinks cannot escape.
    ///
    /// # Errors
    /// When the path is not a directory or cannot be opened.
    pub fn from_host_path(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let found = rustix::fs::open(path, flags, rustix::fs::Mode::empty())?;
        Ok(Self::from_fd(found))
    }

    /// Returns a path's metadata, or `None` if it does not exist. With `follow`, a trailing symlink is followed.
    ///
    /// # Errors
    /// When the metadata cannot be read.
    pub fn metadata(&self, path: &Path, follow: bool) -> io::Result<Option<PathMetadata>> {
        let Some(inside) = InRootPath::new(path) else {
            return Ok(None);
        };
        let mut flags = OFlags::PATH;
        flags.set(OFlags::NOFOLLOW, !follow);
        let found = match inside.open(self.as_fd(), flags, SymlinkPolicy::FollowInRoot) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            found => found?,
        };
        let stat = rustix::fs::fstat(&found)?;
        let link = (FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
            .then(|| rustix::fs::readlinkat(&found, c"", Vec::new()))
            .transpose()?;
        let link = link.map(|text| PathBuf::from(std::ffi::OsString::from_vec(text.into_bytes())));
        Ok(Some(PathMetadata { stat, link }))
    }

    /// Opens a directory, creating missing components with this user and group as owner.
    ///
    /// # Errors
    /// When a component is not a directory, or on an I/O error.
    pub fn create_dir_all(&self, path: &Path, owner: (u32, u32)) -> io::Result<OwnedFd> {
        let mut so_far = PathBuf::from("/");
        for part in path.components() {
            so_far.push(part);
            let Some(inside) = InRootPath::new(&so_far) else {
                return Err(io::ErrorKind::InvalidInput.into());
            };
            if inside
                .open(
                    self.as_fd(),
                    OFlags::PATH | OFlags::DIRECTORY,
                    SymlinkPolicy::FollowInRoot,
                )
                .err()
                != Some(Errno::NOENT)
            {
                continue;
            }
            let created = inside.open_or_create_dir(self.as_fd(), DIRECTORY_MODE, SymlinkPolicy::FollowInRoot)?;
            let (user, group) = (Uid::from_raw(owner.0), Gid::from_raw(owner.1));
            rustix::fs::chownat(&created, c"", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        }
        let found = self.open_directory(path)?;
        found.ok_or_else(|| io::ErrorKind::NotADirectory.into())
    }

    /// Reads a file of at most `limit` bytes, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// When the file exceeds the limit or is not a regular file.
    pub fn read_if_exists(&self, path: &Path, limit: u64) -> io::Result<Option<Vec<u8>>> {
        match self.metadata(path, true)? {
            Some(_) => self.read_bytes(path, limit).map(Some),
            None => Ok(None),
        }
    }

    /// Returns a path's open parent directory and its file name, or `None` if either is missing.
    ///
    /// # Errors
    /// When the parent directory cannot be opened.
    pub fn open_parent(&self, path: &Path) -> io::Result<Option<(OwnedFd, Vec<u8>)>> {
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(None);
        };
        let directory = self.open_directory(above)?;
        Ok(directory.map(|directory| (directory, name.as_encoded_bytes().to_vec())))
    }
}
