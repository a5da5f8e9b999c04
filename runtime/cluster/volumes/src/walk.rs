//! Walks a tree that an untrusted container may be changing.
//!
//! Each entry is opened with `O_PATH` by its single name, and everything else goes through that descriptor. So no swap
//! of an entry can make the walk follow a symlink, leave the volume, or open a FIFO or a device.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::control::Control;

/// Both hosts keep a record of each file in memory. A move with more entries fails.
pub(crate) const MAX_ENTRIES: usize = 2_000_000;
/// Each level holds a descriptor and a stack frame. A move with deeper directories fails.
pub(crate) const MAX_DEPTH: usize = 256;
/// An error ends up in the store, so a longer path in it is cut.
const MAX_PATH_CHARS: usize = 512;

/// A device and an inode number; the subvolumes of Btrfs reuse the latter.
pub(crate) type Inode = (u64, u64);

pub(crate) fn inode_of(metadata: &Metadata) -> Inode {
    (metadata.dev(), metadata.ino())
}

/// Opens an entry of any type with `O_PATH`.
pub(crate) fn open_handle(directory: &File, name: &[u8]) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        Err(Errno::XDEV) => Err(io::Error::other("a mount inside a volume cannot be copied")),
        opened => Ok(File::from(opened?)),
    }
}

/// Opens a relative path of any length in the same way, and follows no symlink in it.
pub(crate) fn open_below(root: &File, path: &Path) -> io::Result<File> {
    path.iter()
        .try_fold(root.try_clone()?, |parent, name| open_handle(&parent, name.as_bytes()))
}

/// A path that resolves to exactly the inode of `handle`, even if that is a symlink.
pub(crate) fn proc_path(handle: &File) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visit {
    /// A directory other than the root, before its entries.
    Enter,
    /// Any directory, after its entries.
    Leave,
    /// Anything but a directory.
    Leaf,
}

pub(crate) struct Entry<'a> {
    /// Empty for the root.
    pub(crate) name: &'a [u8],
    pub(crate) handle: File,
    pub(crate) metadata: Metadata,
}

impl<'a> Entry<'a> {
    pub(crate) fn new(name: &'a [u8], handle: File) -> io::Result<Self> {
        Ok(Self {
            name,
            metadata: handle.metadata()?,
            handle,
        })
    }

    /// Opens an entry for reading. It must be a regular file.
    pub(crate) fn open(&self) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::CLOEXEC;
        Ok(File::from(rustix::fs::open(
            proc_path(&self.handle),
            flags,
            Mode::empty(),
        )?))
    }
}

pub(crate) trait Visitor {
    /// Called before an entry is opened. If it returns true, the entry is neither opened nor visited.
    fn skip(&mut self, _directory: &File, _name: &[u8]) -> io::Result<bool> {
        Ok(false)
    }

    fn visit(&mut self, visit: Visit, entry: &Entry<'_>) -> io::Result<()>;
}

impl<F: FnMut(Visit, &Entry<'_>) -> io::Result<()>> Visitor for F {
    fn visit(&mut self, visit: Visit, entry: &Entry<'_>) -> io::Result<()> {
        self(visit, entry)
    }
}

/// One pass over the volumes of a move.
pub(crate) struct Walk<'a> {
    control: &'a Control,
    /// Whether the volumes are in use, so that entries may vanish.
    is_live: bool,
    entries: usize,
    /// The current entry, only for error messages.
    path: PathBuf,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(control: &'a Control, is_live: bool) -> Self {
        Self {
            control,
            is_live,
            entries: 0,
            path: PathBuf::new(),
        }
    }

    /// Visits one volume depth first, in the order of the names' bytes. An error names its entry.
    pub(crate) fn run(&mut self, root: &Path, visitor: &mut impl Visitor) -> io::Result<()> {
        self.path = root.to_owned();
        File::open(root)
            .and_then(|handle| self.descend(&Entry::new(b"", handle)?, 0, visitor))
            .map_err(|error| {
                let path: String = self.path.to_string_lossy().chars().take(MAX_PATH_CHARS).collect();
                io::Error::new(error.kind(), format!("{path:?}: {error}"))
            })
    }

    fn descend(&mut self, directory: &Entry<'_>, depth: usize, visitor: &mut impl Visitor) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!(
                "directories are nested more than {MAX_DEPTH} deep"
            )));
        }
        let names = self.list(&directory.handle);
        for name in self.unless_vanished(names)?.unwrap_or_default() {
            self.control.check()?;
            if visitor.skip(&directory.handle, name.as_bytes())? {
                continue;
            }
            self.path.push(&name);
            if let Some(handle) = self.unless_vanished(open_handle(&directory.handle, name.as_bytes()))? {
                let entry = Entry::new(name.as_bytes(), handle)?;
                if entry.metadata.is_dir() {
                    visitor.visit(Visit::Enter, &entry)?;
                    self.descend(&entry, depth + 1, visitor)?;
                } else {
                    visitor.visit(Visit::Leaf, &entry)?;
                }
            }
            self.path.pop();
        }
        visitor.visit(Visit::Leave, directory)
    }

    fn list(&mut self, directory: &File) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(proc_path(directory))? {
            self.entries += 1;
            if self.entries > MAX_ENTRIES {
                return Err(io::Error::other(format!(
                    "the volumes have more than {MAX_ENTRIES} entries"
                )));
            }
            names.push(entry?.file_name());
        }
        names.sort_unstable();
        // A name that is removed and created again during the listing may appear twice.
        names.dedup();
        Ok(names)
    }

    fn unless_vanished<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if self.is_live && error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }
}
