//! Creates the missing components of a path. For a dangling symlink, its target is created inside the root:
//! images often have these at `/etc/localtime` and `/var/run`.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, mkdirat};
use rustix::io::Errno;

use super::{DIRECTORY_MODE, SymlinkPolicy, open};

/// The kernel's maximum path length.
const PATH_MAX: usize = 4_096;

/// The kernel's limit on symlinks followed in one path.
const MAX_SYMLINKS: u32 = 40;

/// A path relative to the root, in a fixed buffer so that using it does not allocate.
pub(super) struct RelativePath<'a> {
    root: BorrowedFd<'a>,
    links: SymlinkPolicy,
    bytes: [u8; PATH_MAX],
    length: usize,
}

impl<'a> RelativePath<'a> {
    pub(super) fn new(root: BorrowedFd<'a>, path: &CStr, links: SymlinkPolicy) -> Result<Self, Errno> {
        let mut relative = Self {
            root,
            links,
            bytes: [0; PATH_MAX],
            length: 0,
        };
        relative.push(path.to_bytes())?;
        Ok(relative)
    }

    /// Appends bytes, always leaving space for a terminating NUL.
    fn push(&mut self, more: &[u8]) -> Result<(), Errno> {
        let end = self.length + more.len();
        let space = self.bytes.get_mut(self.length..end).filter(|_| end < PATH_MAX);
        space.ok_or(Errno::NAMETOOLONG)?.copy_from_slice(more);
        self.length = end;
        Ok(())
    }

    /// Calls `call` with bytes `start..end` of the path as a C string. `end` must be at a slash or the end of the path.
    fn with_cstr<T>(&mut self, start: usize, end: usize, call: impl FnOnce(&CStr) -> T) -> T {
        let saved = std::mem::replace(&mut self.bytes[end], 0);
        let part = CStr::from_bytes_until_nul(&self.bytes[start..]).unwrap_or(c"");
        let result = call(if part.is_empty() { c"." } else { part });
        self.bytes[end] = saved;
        result
    }

    fn open(&mut self, end: usize, flags: OFlags) -> Result<OwnedFd, Errno> {
        let (root, links) = (self.root, self.links);
        self.with_cstr(0, end, |path| open(root, path, OFlags::PATH | flags, links))
    }

    /// End offset of the path component that starts at `start`.
    fn component_end(&self, start: usize) -> usize {
        let rest = &self.bytes[start..self.length];
        let length = rest.iter().position(|byte| *byte == b'/');
        length.map_or(self.length, |length| start + length)
    }

    /// Replaces dangling symlinks with their targets. Returns the offset of the first missing component.
    fn resolve_dangling_links(&mut self) -> Result<usize, Errno> {
        let (mut start, mut followed) = (0, 0);
        while start < self.length {
            let end = self.component_end(start);
            match self.open(end, OFlags::empty()) {
                Ok(_) => start = end + 1,
                Err(Errno::NOENT) => match self.open(end, OFlags::NOFOLLOW) {
                    Err(Errno::NOENT) => return Ok(start),
                    Ok(_) if followed == MAX_SYMLINKS => return Err(Errno::LOOP),
                    Ok(link) => {
                        self.substitute_symlink_target(start, end, &link)?;
                        (start, followed) = (0, followed + 1);
                    }
                    Err(error) => return Err(error),
                },
                Err(error) => return Err(error),
            }
        }
        Ok(self.length)
    }

    fn substitute_symlink_target(&mut self, start: usize, end: usize, link: &OwnedFd) -> Result<(), Errno> {
        let mut text = [0; PATH_MAX];
        let length = rustix::fs::readlinkat_raw(link, c"", &mut text)?;
        let text = text.get(..length).unwrap_or_default();
        let (before, length) = (self.bytes, self.length);
        // An absolute symlink target restarts at the root.
        self.length = if text.starts_with(b"/") { 0 } else { start };
        self.push(text)?;
        self.push(before.get(end..length).unwrap_or_default())
    }

    /// Opens the directory, creating missing components.
    pub(super) fn open_or_create_dir(mut self, mode: Mode) -> Result<OwnedFd, Errno> {
        let missing = self.resolve_dangling_links()?;
        self.create_dirs(missing, self.length, mode)
    }

    /// Opens the file, creating it empty if it is missing.
    pub(super) fn open_or_create_file(mut self, mode: Mode) -> Result<OwnedFd, Errno> {
        let missing = self.resolve_dangling_links()?;
        if missing >= self.length {
            return self.open(self.length, OFlags::empty());
        }
        let path = &self.bytes[..self.length];
        let slash = path.iter().rposition(|byte| *byte == b'/');
        let parent = self.create_dirs(missing, slash.unwrap_or(0), DIRECTORY_MODE)?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;
        let name = slash.map_or(0, |slash| slash + 1);
        self.with_cstr(name, self.length, |name| {
            drop(rustix::fs::openat(&parent, name, flags, mode)?);
            open(parent.as_fd(), name, OFlags::PATH, SymlinkPolicy::Reject)
        })
    }

    /// Creates the directories named between byte offsets `start` and `until` of the path, and opens the last one.
    fn create_dirs(&mut self, mut start: usize, until: usize, mode: Mode) -> Result<OwnedFd, Errno> {
        while start < until {
            let end = self.component_end(start);
            let parent = self.open(start.saturating_sub(1), OFlags::DIRECTORY)?;
            self.with_cstr(start, end, |name| match mkdirat(&parent, name, mode) {
                // Set the mode explicitly to override the umask. Use `fchmod`, not the path: a container that
                // shares the volume may have replaced the directory with a symlink.
                Ok(()) => {
                    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                    rustix::fs::fchmod(rustix::fs::openat(&parent, name, flags, Mode::empty())?, mode)
                }
                Err(Errno::EXIST) => Ok(()),
                Err(error) => Err(error),
            })?;
            start = end + 1;
        }
        self.open(until, OFlags::DIRECTORY)
    }
}
