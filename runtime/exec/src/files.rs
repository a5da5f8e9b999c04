//! Looking at the files of a container from outside: every path is resolved by the kernel inside of the root.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Gid, OFlags, Stat, Uid};
use rustix::io::Errno;

use crate::in_root::{DIRECTORY_MODE, InRootPath, SymlinkPolicy};
use crate::root::Root;

/// What is under a path.
#[derive(Debug)]
pub struct PathMetadata {
    /// The kernel's description.
    pub stat: Stat,
    /// What a link says.
    pub link: Option<PathBuf>,
}

impl PathMetadata {
    /// The kind of file.
    #[must_use]
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }
}

impl Root {
    /// A directory of the host as a root: no link in it leads out of it.
    ///
    /// # Errors
    /// When it is no directory or cannot be opened.
    pub fn at(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let found = rustix::fs::open(path, flags, rustix::fs::Mode::empty())?;
        Ok(Self::from_fd(found))
    }

    /// Looks at a path; with `follow` a link at its end is followed. None when there is nothing.
    ///
    /// # Errors
    /// When it cannot be looked at.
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

    /// Opens a directory; what is missing of it is made, for this user and group.
    ///
    /// # Errors
    /// When something else is in the way, or the disk refuses.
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
            let created =
                inside.open_or_create_dir(self.as_fd(), DIRECTORY_MODE, SymlinkPolicy::FollowInRoot)?;
            let (user, group) = (Uid::from_raw(owner.0), Gid::from_raw(owner.1));
            rustix::fs::chownat(&created, c"", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        }
        let found = self.directory(path)?;
        found.ok_or_else(|| io::ErrorKind::NotADirectory.into())
    }

    /// Reads a file that is no longer than a limit; none when there is none.
    ///
    /// # Errors
    /// When it is longer, or no file.
    pub fn read_if_exists(&self, path: &Path, limit: u64) -> io::Result<Option<Vec<u8>>> {
        match self.metadata(path, true)? {
            Some(_) => self.read_bytes(path, limit).map(Some),
            None => Ok(None),
        }
    }

    /// The directory that a path's last name is in, and that name; none when there is no such directory or no name.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub fn parent(&self, path: &Path) -> io::Result<Option<(OwnedFd, Vec<u8>)>> {
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(None);
        };
        let directory = self.directory(above)?;
        Ok(directory.map(|directory| (directory, name.as_encoded_bytes().to_vec())))
    }
}
