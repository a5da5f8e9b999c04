//! Unpacking an archive into an empty directory of its own: nothing outside of it is read, written or linked.

mod entry_writer;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::archive::{Archive, Entry, Kind};
use crate::compression::decompress;
use crate::digest;
use crate::error::ArchiveError;
use crate::extraction::ExtractOptions;
use entry_writer::{EntryMetadata, EntryWriter};

/// The depth up to which directories are made. Real images stay below 30.
const DEPTH_LIMIT: usize = 256;

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const WHITEOUT_META: &[u8] = b".wh..wh.";
const WHITEOUT_OPAQUE: &[u8] = b".wh..wh..opq";

/// How much an archive may hold.
#[derive(Debug, Clone, Copy)]
pub struct ArchiveLimits {
    /// Entries, directories and skipped ones included.
    pub entries: u64,
    /// Bytes of the archive after decompression.
    pub bytes: u64,
}

impl Default for ArchiveLimits {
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
pub(crate) struct UnpackedLayer {
    /// The digest of the archive without compression.
    pub(crate) diff_id: String,
    /// Bytes of all files.
    pub(crate) size: u64,
    /// Directories that are there because something is in them.
    pub(crate) implicit_dirs: Vec<PathBuf>,
}

/// What an archive goes into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnpackTarget {
    /// An empty directory of its own, which becomes a layer.
    Layer,
    /// A directory that is there and used by others; no name in it means anything.
    ExistingDir(ExtractOptions),
}

/// What is in a directory now.
#[derive(Debug)]
pub(crate) struct UnpackedFiles {
    size: u64,
    implicit_dirs: Vec<PathBuf>,
}

impl UnpackedFiles {
    /// As a layer with this digest.
    pub(crate) fn with_diff_id(self, diff_id: String) -> UnpackedLayer {
        UnpackedLayer {
            diff_id,
            size: self.size,
            implicit_dirs: self.implicit_dirs,
        }
    }
}

/// Unpacks an archive, plain or compressed by gzip, bzip2, xz or zstd, into `root`, an empty directory that nobody else
/// touches.
pub(crate) fn unpack(
    reader: impl Read + Send,
    root: OwnedFd,
    limits: ArchiveLimits,
) -> Result<UnpackedLayer, ArchiveError> {
    let (_, plain) = decompress(reader).map_err(ArchiveError::Read)?;
    unpack_plain(plain, root, limits)
}

/// Unpacks an archive without compression.
pub(crate) fn unpack_plain(
    reader: impl Read,
    root: OwnedFd,
    limits: ArchiveLimits,
) -> Result<UnpackedLayer, ArchiveError> {
    let mut hashed = digest::Reader::new(reader);
    let files = unpack_entries(&mut hashed, root, limits, UnpackTarget::Layer, Vec::new())?;
    Ok(files.with_diff_id(hashed.finish()))
}

/// Unpacks an archive whose digest means nothing, compressed or not.
pub(crate) fn unpack_files(
    reader: impl Read + Send,
    root: OwnedFd,
    limits: ArchiveLimits,
    destination: UnpackTarget,
) -> Result<UnpackedFiles, ArchiveError> {
    let (_, plain) = decompress(reader).map_err(ArchiveError::Read)?;
    unpack_entries(plain, root, limits, destination, Vec::new())
}

/// The same below a directory of `root`.
pub(crate) fn unpack_into_subdir(
    reader: impl Read + Send,
    root: OwnedFd,
    prefix: &Path,
    destination: UnpackTarget,
) -> Result<UnpackedFiles, ArchiveError> {
    let (_, plain) = decompress(reader).map_err(ArchiveError::Read)?;
    let prefix =
        path_components(prefix.as_os_str().as_bytes()).map_err(|reason| ArchiveError::EntryRejected {
            path: prefix.display().to_string(),
            reason,
        })?;
    unpack_entries(plain, root, ArchiveLimits::default(), destination, prefix)
}

fn unpack_entries(
    reader: impl Read,
    root: OwnedFd,
    limits: ArchiveLimits,
    destination: UnpackTarget,
    prefix: Vec<Vec<u8>>,
) -> Result<UnpackedFiles, ArchiveError> {
    let mut archive = Archive::new(LimitedReader {
        inner: reader,
        remaining: limits.bytes,
        limit: limits.bytes,
    });
    let mut unpacker = Unpacker {
        writer: EntryWriter::new(root, destination),
        destination,
        prefix,
        directories: BTreeMap::new(),
        size: 0,
    };
    let mut entries = 0;
    while let Some(entry) = archive.next()? {
        entries += 1;
        if entries > limits.entries {
            return Err(ArchiveError::Limit(format!("{} entries", limits.entries)));
        }
        unpacker.unpack_entry(&entry, &mut archive.content())?;
    }
    // The digest covers what writers append behind the end.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(ArchiveError::Read)?;
    let (size, implicit_dirs) = unpacker.finish()?;
    Ok(UnpackedFiles { size, implicit_dirs })
}

/// Ends with an error when there is more than allowed.
struct LimitedReader<R> {
    inner: R,
    remaining: u64,
    limit: u64,
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let remaining = self.remaining.checked_sub(length as u64);
        self.remaining =
            remaining.ok_or_else(|| io::Error::other(format!("more than {} bytes", self.limit)))?;
        Ok(length)
    }
}

struct Unpacker {
    writer: EntryWriter,
    destination: UnpackTarget,
    /// The directory that everything goes into.
    prefix: Vec<Vec<u8>>,
    /// Mode, owner and time of directories, set at the end: what is put into a directory changes its time.
    directories: BTreeMap<Vec<Vec<u8>>, EntryMetadata>,
    size: u64,
}

impl Unpacker {
    fn unpack_entry(&mut self, entry: &Entry, content: &mut impl Read) -> Result<(), ArchiveError> {
        let display_path = || String::from_utf8_lossy(&entry.path).into_owned();
        let rejected = |reason| ArchiveError::EntryRejected {
            path: display_path(),
            reason,
        };
        let parts = path_components(&entry.path).map_err(rejected)?;
        let Some((name, parents)) = parts.split_last() else {
            // The root of the layer itself.
            return match entry.kind {
                Kind::Directory if matches!(self.destination, UnpackTarget::ExistingDir(options) if options.keep_root) => {
                    Ok(())
                }
                Kind::Directory => {
                    let meta = self.meta(entry).map_err(rejected)?;
                    self.directories.insert(self.prefix.clone(), meta);
                    Ok(())
                }
                Kind::Unknown => Ok(()),
                Kind::File
                | Kind::HardLink
                | Kind::Symlink
                | Kind::CharacterDevice
                | Kind::BlockDevice
                | Kind::Fifo => Err(rejected("has no name")),
            };
        };
        let is_aufs_metadata = name.starts_with(WHITEOUT_META) && name != WHITEOUT_OPAQUE;
        if entry.kind == Kind::Unknown || (self.destination == UnpackTarget::Layer && is_aufs_metadata) {
            return Ok(());
        }
        let result = self.write_entry(entry, parents, name, content);
        result.map_err(|error| match error {
            EntryError::Rejected(reason) => rejected(reason),
            EntryError::Read(source) => ArchiveError::Read(source),
            EntryError::Write(source) => ArchiveError::Write {
                path: display_path(),
                source,
            },
        })
    }

    fn write_entry(
        &mut self,
        entry: &Entry,
        parents: &[Vec<u8>],
        name: &[u8],
        content: &mut impl Read,
    ) -> Result<(), EntryError> {
        let parents = [self.prefix.as_slice(), parents].concat();
        self.writer.enter(&parents)?;
        let is_layer = self.destination == UnpackTarget::Layer;
        if is_layer && name == WHITEOUT_OPAQUE {
            return self.writer.make_opaque();
        }
        if is_layer && let Some(hidden) = name.strip_prefix(WHITEOUT_PREFIX) {
            return self
                .writer
                .create_whiteout(validate_component(hidden).map_err(EntryError::Rejected)?);
        }
        match entry.kind {
            Kind::Directory => {
                self.writer.create_directory(name)?;
                let mut path = parents;
                path.push(name.to_vec());
                let meta = self.meta(entry)?;
                self.directories.insert(path, meta);
            }
            Kind::File => {
                let content = (content, entry.sparse.as_ref());
                self.writer.file(name, &self.meta(entry)?, content)?;
                self.size = self.size.saturating_add(entry.size);
            }
            Kind::Symlink => self.writer.symlink(name, &entry.link, &self.meta(entry)?)?,
            Kind::HardLink => {
                let target = self::path_components(&entry.link).map_err(EntryError::Rejected)?;
                self.writer
                    .hard_link(name, &[self.prefix.as_slice(), &target].concat())?;
            }
            Kind::CharacterDevice | Kind::BlockDevice | Kind::Fifo => {
                self.writer
                    .create_special_file(name, entry.kind, entry.device, &self.meta(entry)?)?;
            }
            Kind::Unknown => {}
        }
        Ok(())
    }

    fn meta(&self, entry: &Entry) -> Result<EntryMetadata, &'static str> {
        match self.destination {
            UnpackTarget::Layer => Ok(EntryMetadata::from_entry(entry)),
            UnpackTarget::ExistingDir(options) => EntryMetadata::from_entry(entry)
                .owned_by(options.owner)
                .with_mode(options.mode, entry.kind == Kind::Directory)
                .map_to_host(options.ids),
        }
    }

    /// Deepest first: a directory that may not be written any more is not needed any more.
    fn finish(mut self) -> Result<(u64, Vec<PathBuf>), ArchiveError> {
        for (path, meta) in self.directories.iter().rev() {
            self.writer.finish_directory(path, meta).map_err(|error| {
                let display_path = || String::from_utf8_lossy(&path.join(&b'/')).into_owned();
                match error {
                    EntryError::Rejected(reason) => ArchiveError::EntryRejected {
                        path: display_path(),
                        reason,
                    },
                    EntryError::Read(source) | EntryError::Write(source) => ArchiveError::Write {
                        path: display_path(),
                        source,
                    },
                }
            })?;
        }
        let root = std::iter::once(Vec::new());
        let mut implicit_dirs: Vec<Vec<Vec<u8>>> = self
            .writer
            .created_parents()
            .iter()
            .cloned()
            .chain(root)
            .collect();
        implicit_dirs.retain(|path| !self.directories.contains_key(path));
        if self.destination == UnpackTarget::Layer {
            // The same archive makes the same layer, whenever that is.
            for path in &implicit_dirs {
                let result = self.writer.zero_timestamps(path);
                result.map_err(|errno| ArchiveError::Write {
                    path: String::from_utf8_lossy(&path.join(&b'/')).into_owned(),
                    source: errno.into(),
                })?;
            }
        }
        implicit_dirs.retain(|path| !path.is_empty());
        let paths = implicit_dirs
            .iter()
            .map(|path| PathBuf::from(OsStr::from_bytes(&path.join(&b'/'))));
        Ok((self.size, paths.collect()))
    }
}

/// Why an entry could not be put in its place.
#[derive(Debug)]
enum EntryError {
    Rejected(&'static str),
    Read(io::Error),
    Write(io::Error),
}

impl From<&'static str> for EntryError {
    fn from(reason: &'static str) -> Self {
        Self::Rejected(reason)
    }
}

impl From<rustix::io::Errno> for EntryError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Write(errno.into())
    }
}

/// The parts of a path, taken from the root of the layer.
fn path_components(path: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    if path.is_empty() {
        return Err("has an empty name");
    }
    let mut components = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => return Err("leads out of the layer"),
            part => components.push(validate_component(part)?.to_vec()),
        }
        if components.len() > DEPTH_LIMIT {
            return Err("is too deep");
        }
    }
    Ok(components)
}

/// A name that a directory can hold.
fn validate_component(part: &[u8]) -> Result<&[u8], &'static str> {
    /// The limit of file systems, in bytes.
    const MAX_COMPONENT_BYTES: usize = 255;
    match part {
        b"" | b"." | b".." => Err("is a whiteout of nothing"),
        part if part.len() > MAX_COMPONENT_BYTES => Err("has a name that is too long"),
        part => Ok(part),
    }
}

#[cfg(test)]
pub(crate) mod tests;
