//! What is missing of a path. Behind a link that leads nowhere it is made where the link points, inside of the root: images
//! have such ones at `/etc/localtime` and `/var/run`.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, mkdirat};
use rustix::io::Errno;

use super::{DIRECTORY_MODE, Links, open};

/// The longest path that the kernel takes.
const LONGEST: usize = 4_096;

/// As many links as the kernel follows on one path.
const MOST_LINKS: u32 = 40;

/// A path relative to the root, in memory of its own: using it allocates nothing.
pub(super) struct RelativePath<'a> {
    root: BorrowedFd<'a>,
    links: Links,
    bytes: [u8; LONGEST],
    length: usize,
}

impl<'a> RelativePath<'a> {
    pub(super) fn new(root: BorrowedFd<'a>, path: &CStr, links: Links) -> Result<Self, Errno> {
        let mut way = Self {
            root,
            links,
            bytes: [0; LONGEST],
            length: 0,
        };
        way.push(path.to_bytes())?;
        Ok(way)
    }

    /// There is always room for a zero behind it.
    fn push(&mut self, more: &[u8]) -> Result<(), Errno> {
        let end = self.length + more.len();
        let room = self.bytes.get_mut(self.length..end).filter(|_| end < LONGEST);
        room.ok_or(Errno::NAMETOOLONG)?.copy_from_slice(more);
        self.length = end;
        Ok(())
    }

    /// Calls with a part of the path that ends before a slash, or at its end.
    fn with<T>(&mut self, start: usize, end: usize, call: impl FnOnce(&CStr) -> T) -> T {
        let kept = std::mem::replace(&mut self.bytes[end], 0);
        let part = CStr::from_bytes_until_nul(&self.bytes[start..]).unwrap_or(c"");
        let result = call(if part.is_empty() { c"." } else { part });
        self.bytes[end] = kept;
        result
    }

    fn open(&mut self, end: usize, flags: OFlags) -> Result<OwnedFd, Errno> {
        let (root, links) = (self.root, self.links);
        self.with(0, end, |path| open(root, path, OFlags::PATH | flags, links))
    }

    /// Where the name ends that begins here.
    fn end_of(&self, start: usize) -> usize {
        let rest = &self.bytes[start..self.length];
        let length = rest.iter().position(|byte| *byte == b'/');
        length.map_or(self.length, |length| start + length)
    }

    /// Puts what links that lead nowhere name in their place. Where the part begins that is not there.
    fn follow(&mut self) -> Result<usize, Errno> {
        let (mut start, mut followed) = (0, 0);
        while start < self.length {
            let end = self.end_of(start);
            match self.open(end, OFlags::empty()) {
                Ok(_) => start = end + 1,
                Err(Errno::NOENT) => match self.open(end, OFlags::NOFOLLOW) {
                    Err(Errno::NOENT) => return Ok(start),
                    Ok(_) if followed == MOST_LINKS => return Err(Errno::LOOP),
                    Ok(link) => {
                        self.replace(start, end, &link)?;
                        (start, followed) = (0, followed + 1);
                    }
                    Err(error) => return Err(error),
                },
                Err(error) => return Err(error),
            }
        }
        Ok(self.length)
    }

    fn replace(&mut self, start: usize, end: usize, link: &OwnedFd) -> Result<(), Errno> {
        let mut text = [0; LONGEST];
        let length = rustix::fs::readlinkat_raw(link, c"", &mut text)?;
        let text = text.get(..length).unwrap_or_default();
        let (before, length) = (self.bytes, self.length);
        // An absolute one begins at the root.
        self.length = if text.starts_with(b"/") { 0 } else { start };
        self.push(text)?;
        self.push(before.get(end..length).unwrap_or_default())
    }

    /// Opens the directory, with all of it that was missing.
    pub(super) fn directory(mut self, mode: Mode) -> Result<OwnedFd, Errno> {
        let missing = self.follow()?;
        self.make(missing, self.length, mode)
    }

    /// Opens the file; it is empty if it was missing.
    pub(super) fn file(mut self, mode: Mode) -> Result<OwnedFd, Errno> {
        let missing = self.follow()?;
        if missing >= self.length {
            return self.open(self.length, OFlags::empty());
        }
        let path = &self.bytes[..self.length];
        let slash = path.iter().rposition(|byte| *byte == b'/');
        let parent = self.make(missing, slash.unwrap_or(0), DIRECTORY_MODE)?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;
        let name = slash.map_or(0, |slash| slash + 1);
        self.with(name, self.length, |name| {
            drop(rustix::fs::openat(&parent, name, flags, mode)?);
            open(parent.as_fd(), name, OFlags::PATH, Links::Refused)
        })
    }

    /// Makes directories from a name on, as far as `until`, and opens the last one.
    fn make(&mut self, mut start: usize, until: usize, mode: Mode) -> Result<OwnedFd, Errno> {
        while start < until {
            let end = self.end_of(start);
            let above = self.open(start.saturating_sub(1), OFlags::DIRECTORY)?;
            self.with(start, end, |name| match mkdirat(&above, name, mode) {
                // Overrides the umask. Not by name: a container that shares the volume may have swapped in a symlink.
                Ok(()) => {
                    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                    rustix::fs::fchmod(rustix::fs::openat(&above, name, flags, Mode::empty())?, mode)
                }
                Err(Errno::EXIST) => Ok(()),
                Err(error) => Err(error),
            })?;
            start = end + 1;
        }
        self.open(until, OFlags::DIRECTORY)
    }
}
