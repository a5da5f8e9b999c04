//! Unpacking an archive into an empty directory of its own: nothing outside of it is read, written or linked.

mod place;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::archive::{Archive, Entry, Kind};
use crate::compression::inflate;
use crate::digest;
use crate::error::ArchiveError;
use crate::place_files::Extract;
use place::{LayerDirectory, Meta};

/// The depth up to which directories are made. Real images stay below 30.
const DEPTH_LIMIT: usize = 256;

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const WHITEOUT_META: &[u8] = b".wh..wh.";
const WHITEOUT_OPAQUE: &[u8] = b".wh..wh..opq";

/// How much an archive may hold.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Entries, directories and skipped ones included.
    pub entries: u64,
    /// Bytes of the archive after decompression.
    pub bytes: u64,
}

impl Default for Limits {
    /// Far above any image that runs somewhere; the disk is the real limit, these end an archive that has no end.
    fn default() -> Self {
        Self {
            entries: 5_000_000,
            bytes: 256 << 30,
        }
    }
}

/// What became of an archive.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unpacked {
    /// The digest of the archive without compression.
    pub(crate) diff_id: String,
    /// Bytes of all files.
    pub(crate) size: u64,
    /// Directories that are there because something is in them.
    pub(crate) undescribed: Vec<PathBuf>,
}

/// What an archive goes into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Into {
    /// An empty directory of its own, which becomes a layer.
    Layer,
    /// A directory that is there and used by others; no name in it means anything.
    There(Extract),
}

/// What is in a directory now.
#[derive(Debug)]
pub(crate) struct Files {
    size: u64,
    undescribed: Vec<PathBuf>,
}

impl Files {
    /// As a layer with this digest.
    pub(crate) fn named(self, diff_id: String) -> Unpacked {
        Unpacked {
            diff_id,
            size: self.size,
            undescribed: self.undescribed,
        }
    }
}

/// Unpacks an archive, plain or compressed by gzip, bzip2, xz or zstd, into `root`, an empty directory that nobody else
/// touches.
pub(crate) fn unpack(
    reader: impl Read + Send,
    root: OwnedFd,
    limits: Limits,
) -> Result<Unpacked, ArchiveError> {
    let (_, plain) = inflate(reader).map_err(ArchiveError::Read)?;
    unpack_plain(plain, root, limits)
}

/// Unpacks an archive without compression.
pub(crate) fn unpack_plain(
    reader: impl Read,
    root: OwnedFd,
    limits: Limits,
) -> Result<Unpacked, ArchiveError> {
    let mut hashed = digest::Reader::new(reader);
    let files = put_all(&mut hashed, root, limits, Into::Layer, Vec::new())?;
    Ok(files.named(hashed.finish()))
}

/// Unpacks an archive whose digest means nothing, compressed or not.
pub(crate) fn unpack_files(
    reader: impl Read + Send,
    root: OwnedFd,
    limits: Limits,
    into: Into,
) -> Result<Files, ArchiveError> {
    let (_, plain) = inflate(reader).map_err(ArchiveError::Read)?;
    put_all(plain, root, limits, into, Vec::new())
}

/// The same below a directory of `root`.
pub(crate) fn unpack_below(
    reader: impl Read + Send,
    root: OwnedFd,
    below: &Path,
    into: Into,
) -> Result<Files, ArchiveError> {
    let (_, plain) = inflate(reader).map_err(ArchiveError::Read)?;
    let below = parts(below.as_os_str().as_bytes()).map_err(|reason| ArchiveError::Refused {
        path: below.display().to_string(),
        reason,
    })?;
    put_all(plain, root, Limits::default(), into, below)
}

fn put_all(
    reader: impl Read,
    root: OwnedFd,
    limits: Limits,
    into: Into,
    below: Vec<Vec<u8>>,
) -> Result<Files, ArchiveError> {
    let mut archive = Archive::new(Limited {
        inner: reader,
        left: limits.bytes,
        limit: limits.bytes,
    });
    let mut layer = Layer {
        place: LayerDirectory::new(root, into),
        into,
        below,
        directories: BTreeMap::new(),
        size: 0,
    };
    let mut entries = 0;
    while let Some(entry) = archive.next()? {
        entries += 1;
        if entries > limits.entries {
            return Err(ArchiveError::Limit(format!("{} entries", limits.entries)));
        }
        layer.put(&entry, &mut archive.content())?;
    }
    // The digest covers what writers append behind the end.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(ArchiveError::Read)?;
    let (size, undescribed) = layer.finish()?;
    Ok(Files { size, undescribed })
}

/// Ends with an error when there is more than allowed.
struct Limited<R> {
    inner: R,
    left: u64,
    limit: u64,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let left = self.left.checked_sub(length as u64);
        self.left = left.ok_or_else(|| io::Error::other(format!("more than {} bytes", self.limit)))?;
        Ok(length)
    }
}

struct Layer {
    place: LayerDirectory,
    into: Into,
    /// The directory that everything goes into.
    below: Vec<Vec<u8>>,
    /// Mode, owner and time of directories, set at the end: what is put into a directory changes its time.
    directories: BTreeMap<Vec<Vec<u8>>, Meta>,
    size: u64,
}

impl Layer {
    fn put(&mut self, entry: &Entry, content: &mut impl Read) -> Result<(), ArchiveError> {
        let shown = || String::from_utf8_lossy(&entry.path).into_owned();
        let refused = |reason| ArchiveError::Refused {
            path: shown(),
            reason,
        };
        let parts = parts(&entry.path).map_err(refused)?;
        let Some((name, parents)) = parts.split_last() else {
            // The root of the layer itself.
            return match entry.kind {
                Kind::Directory if matches!(self.into, Into::There(how) if how.keep_root) => Ok(()),
                Kind::Directory => {
                    let meta = self.meta(entry).map_err(refused)?;
                    self.directories.insert(self.below.clone(), meta);
                    Ok(())
                }
                Kind::Unknown => Ok(()),
                Kind::File
                | Kind::HardLink
                | Kind::Symlink
                | Kind::CharacterDevice
                | Kind::BlockDevice
                | Kind::Fifo => Err(refused("has no name")),
            };
        };
        let meaningless = name.starts_with(WHITEOUT_META) && name != WHITEOUT_OPAQUE;
        if entry.kind == Kind::Unknown || (self.into == Into::Layer && meaningless) {
            return Ok(());
        }
        let result = self.put_at(entry, parents, name, content);
        result.map_err(|problem| match problem {
            Problem::Refused(reason) => refused(reason),
            Problem::Read(source) => ArchiveError::Read(source),
            Problem::Write(source) => ArchiveError::Write {
                path: shown(),
                source,
            },
        })
    }

    fn put_at(
        &mut self,
        entry: &Entry,
        parents: &[Vec<u8>],
        name: &[u8],
        content: &mut impl Read,
    ) -> Result<(), Problem> {
        let parents = [self.below.as_slice(), parents].concat();
        self.place.enter(&parents)?;
        let layer = self.into == Into::Layer;
        if layer && name == WHITEOUT_OPAQUE {
            return self.place.make_opaque();
        }
        if layer && let Some(hidden) = name.strip_prefix(WHITEOUT_PREFIX) {
            return self.place.white_out(checked(hidden).map_err(Problem::Refused)?);
        }
        match entry.kind {
            Kind::Directory => {
                self.place.directory(name)?;
                let mut path = parents;
                path.push(name.to_vec());
                let meta = self.meta(entry)?;
                self.directories.insert(path, meta);
            }
            Kind::File => {
                let content = (content, entry.sparse.as_ref());
                self.place.file(name, &self.meta(entry)?, content)?;
                self.size = self.size.saturating_add(entry.size);
            }
            Kind::Symlink => self.place.symlink(name, &entry.link, &self.meta(entry)?)?,
            Kind::HardLink => {
                let target = self::parts(&entry.link).map_err(Problem::Refused)?;
                self.place
                    .hard_link(name, &[self.below.as_slice(), &target].concat())?;
            }
            Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => {
                self.place
                    .node(name, entry.kind, entry.device, &self.meta(entry)?)?;
            }
            Kind::Unknown => {}
        }
        Ok(())
    }

    fn meta(&self, entry: &Entry) -> Result<Meta, &'static str> {
        match self.into {
            Into::Layer => Ok(Meta::of(entry)),
            Into::There(how) => Meta::of(entry)
                .owned_by(how.owner)
                .with_mode(how.mode, entry.kind == Kind::Directory)
                .on_disk(how.ids),
        }
    }

    /// Deepest first: a directory that may not be written any more is not needed any more.
    fn finish(mut self) -> Result<(u64, Vec<PathBuf>), ArchiveError> {
        for (path, meta) in self.directories.iter().rev() {
            self.place.finish_directory(path, meta).map_err(|problem| {
                let shown = || String::from_utf8_lossy(&path.join(&b'/')).into_owned();
                match problem {
                    Problem::Refused(reason) => ArchiveError::Refused {
                        path: shown(),
                        reason,
                    },
                    Problem::Read(source) | Problem::Write(source) => ArchiveError::Write {
                        path: shown(),
                        source,
                    },
                }
            })?;
        }
        let root = std::iter::once(Vec::new());
        let mut undescribed: Vec<Vec<Vec<u8>>> = self.place.made().iter().cloned().chain(root).collect();
        undescribed.retain(|path| !self.directories.contains_key(path));
        if self.into == Into::Layer {
            // The same archive makes the same layer, whenever that is.
            for path in &undescribed {
                let timeless = self.place.without_time(path);
                timeless.map_err(|errno| ArchiveError::Write {
                    path: String::from_utf8_lossy(&path.join(&b'/')).into_owned(),
                    source: errno.into(),
                })?;
            }
        }
        undescribed.retain(|path| !path.is_empty());
        let paths = undescribed
            .iter()
            .map(|path| PathBuf::from(OsStr::from_bytes(&path.join(&b'/'))));
        Ok((self.size, paths.collect()))
    }
}

/// Why an entry could not be put in its place.
#[derive(Debug)]
enum Problem {
    Refused(&'static str),
    Read(io::Error),
    Write(io::Error),
}

impl From<&'static str> for Problem {
    fn from(reason: &'static str) -> Self {
        Self::Refused(reason)
    }
}

impl From<rustix::io::Errno> for Problem {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Write(errno.into())
    }
}

/// The parts of a path, taken from the root of the layer.
fn parts(path: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    if path.is_empty() {
        return Err("has an empty name");
    }
    let mut found = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => return Err("leads out of the layer"),
            part => found.push(checked(part)?.to_vec()),
        }
        if found.len() > DEPTH_LIMIT {
            return Err("is too deep");
        }
    }
    Ok(found)
}

/// A name that a directory can hold.
fn checked(part: &[u8]) -> Result<&[u8], &'static str> {
    /// The limit of file systems, in bytes.
    const PART_LIMIT: usize = 255;
    match part {
        b"" | b"." | b".." => Err("is a whiteout of nothing"),
        part if part.len() > PART_LIMIT => Err("has a name that is too long"),
        part => Ok(part),
    }
}

#[cfg(test)]
pub(crate) mod tests;
