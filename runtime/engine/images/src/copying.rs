//! Copies files between directory trees during a build.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use berth_archive::{IgnoreRules, PackMode, digest, end_archive, pack_file, pack_filtered};
use berth_wire::glob;
use rustix::fs::{Dir, Mode, OFlags};

use crate::compression::decompress;
use crate::error::ArchiveError;
use crate::extraction::{ExtractOptions, extract, pipe_archive};

/// The file or directory that a build step copies from.
#[derive(Debug)]
pub enum CopySource {
    /// Copies the entries of a directory that pass the filter, not the directory itself.
    Contents(OwnedFd, CopyFilter),
    /// Copies a single file, link or device. The fields are its parent directory, its name there, and its
    /// name at the destination.
    File(OwnedFd, Vec<u8>, Vec<u8>),
}

/// Selects the paths to copy, relative to the source directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopyFilter {
    /// Paths to copy, with their parent directories. Empty means all.
    pub included: Vec<Vec<u8>>,
    /// Paths to skip, including their contents.
    pub excluded: Vec<Vec<u8>>,
}

impl CopyFilter {
    /// Excludes paths that match `.dockerignore`-style patterns.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn exclude_matching(&mut self, directory: &OwnedFd, ignored: &IgnoreRules) -> io::Result<()> {
        self.exclude_recursive(directory, "", ignored)
    }

    fn exclude_recursive(&mut self, directory: &OwnedFd, prefix: &str, ignored: &IgnoreRules) -> io::Result<()> {
        for name in matching_names(directory, "*")? {
            let path = format!("{prefix}{}", name.to_string_lossy());
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
            let inner = rustix::fs::openat(directory, name.as_bytes(), flags, Mode::empty()).ok();
            if ignored.excludes(&path) && !(inner.is_some() && ignored.has_negations()) {
                self.excluded.push([prefix.as_bytes(), name.as_bytes()].concat());
            } else if let Some(inner) = inner {
                self.exclude_recursive(&inner, &format!("{path}/"), ignored)?;
            }
        }
        Ok(())
    }
}

fn as_byte_slices(paths: &[Vec<u8>]) -> Vec<&[u8]> {
    paths.iter().map(Vec::as_slice).collect()
}

impl CopySource {
    fn pack(&self, mode: PackMode, writer: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::Contents(directory, filter) => {
                let filter = (as_byte_slices(&filter.included), as_byte_slices(&filter.excluded));
                pack_filtered(directory, mode, (&filter.0, &filter.1), writer)?;
            }
            Self::File(parent, name, dest_name) => pack_file(parent, name, dest_name, (mode, None), writer)?,
        }
        end_archive(writer)
    }

    /// Copies these files into the directory `to`.
    ///
    /// # Errors
    /// If reading the source or writing the destination fails.
    pub fn copy(&self, to: OwnedFd, options: ExtractOptions) -> Result<(), ArchiveError> {
        pipe_archive(
            |writer| self.pack(PackMode::Everything, writer),
            |reader| extract(reader, to, options),
            ArchiveError::Read,
        )
    }

    /// Hashes the names, modes and contents of the files to copy. Ownership and timestamps are ignored.
    ///
    /// # Errors
    /// If the source cannot be read.
    pub fn digest(&self) -> io::Result<String> {
        let mut writer = digest::Writer::new(io::sink());
        self.pack(PackMode::Contents, &mut writer)?;
        Ok(writer.finish().0)
    }
}

/// Size of a tar block.
const TAR_BLOCK_BYTES: usize = 512;

/// Byte range of the checksum field in a tar header.
const CHECKSUM_FIELD: std::ops::Range<usize> = 148..156;

/// Whether a file is an archive, compressed or not.
///
/// # Errors
/// If the file cannot be read.
pub fn is_archive(file: File) -> io::Result<bool> {
    let mut block = [0; TAR_BLOCK_BYTES];
    let read = decompress(file).and_then(|(_, mut plain)| plain.read_exact(&mut block));
    if let Err(error) = read {
        // A file that is too short or fails to decompress is not an archive.
        let format_errors = [
            io::ErrorKind::UnexpectedEof,
            io::ErrorKind::InvalidData,
            io::ErrorKind::InvalidInput,
            io::ErrorKind::Other,
        ];
        return if format_errors.contains(&error.kind()) {
            Ok(false)
        } else {
            Err(error)
        };
    }
    let digits = String::from_utf8_lossy(&block[CHECKSUM_FIELD]).into_owned();
    let stored_sum = u32::from_str_radix(digits.trim_matches(['\0', ' ']), 8);
    block[CHECKSUM_FIELD].fill(b' ');
    let sum = block.iter().map(|byte| u32::from(*byte)).sum();
    Ok(stored_sum == Ok(sum))
}

/// Opens a file without following symlinks or blocking. Returns `None` if it is not a regular file.
///
/// # Errors
/// If the file cannot be opened.
pub fn open_file(parent: &OwnedFd, name: &[u8]) -> io::Result<Option<File>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?);
    let is_file = file.metadata()?.is_file();
    Ok(is_file.then_some(file))
}

/// Returns the sorted names of the directory entries that match a glob pattern.
///
/// # Errors
/// If the directory cannot be read.
pub fn matching_names(directory: &OwnedFd, pattern: &str) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
        if name != "." && name != ".." && glob::matches_path(pattern, &name.to_string_lossy()) {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}
