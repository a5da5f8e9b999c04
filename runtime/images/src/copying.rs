//! Files that a build copies from one tree into another.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{Dir, Mode, OFlags};

use crate::compression::inflate;
use crate::digest;
use crate::error::ArchiveError;
use crate::pack::{PackMode, end_archive, pack_chosen, pack_file};
use crate::patterns::{Ignored, name_fits};
use crate::place_files::{Extract, extract, through_pipe};

/// What is copied.
#[derive(Debug)]
pub enum Source {
    /// What is in a directory.
    Contents(OwnedFd, Choice),
    /// A file, link or device of a directory, by its name there, and the name that it gets.
    File(OwnedFd, Vec<u8>, Vec<u8>),
}

/// What of a directory is copied, by paths below it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// Only these, with the directories that they are in; everything if there are none.
    pub only: Vec<Vec<u8>>,
    /// Not these, nor what is in them.
    pub left_out: Vec<Vec<u8>>,
}

impl Choice {
    /// Leaves out what patterns say, in the way of `.dockerignore`.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn leave_out(&mut self, directory: &OwnedFd, ignored: &Ignored) -> io::Result<()> {
        self.leave_out_below(directory, "", ignored)
    }

    fn leave_out_below(&mut self, directory: &OwnedFd, below: &str, ignored: &Ignored) -> io::Result<()> {
        for name in path_names(directory, "*")? {
            let path = format!("{below}{}", name.to_string_lossy());
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
            let inner = rustix::fs::openat(directory, name.as_bytes(), flags, Mode::empty()).ok();
            if ignored.has(&path) && !(inner.is_some() && ignored.takes_back()) {
                self.left_out.push([below.as_bytes(), name.as_bytes()].concat());
            } else if let Some(inner) = inner {
                self.leave_out_below(&inner, &format!("{path}/"), ignored)?;
            }
        }
        Ok(())
    }
}

fn slices(paths: &[Vec<u8>]) -> Vec<&[u8]> {
    paths.iter().map(Vec::as_slice).collect()
}

impl Source {
    fn pack(&self, manner: PackMode, writer: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::Contents(directory, choice) => {
                let choice = (slices(&choice.only), slices(&choice.left_out));
                pack_chosen(directory, manner, (&choice.0, &choice.1), writer)?;
            }
            Self::File(parent, name, shown) => pack_file(parent, name, shown, (manner, None), writer)?,
        }
        end_archive(writer)
    }

    /// Copies it into a directory.
    ///
    /// # Errors
    /// When it cannot be read, or not be written there.
    pub fn copy(&self, to: OwnedFd, how: Extract) -> Result<(), ArchiveError> {
        through_pipe(
            |writer| self.pack(PackMode::Everything, writer),
            |reader| extract(reader, to, how),
            ArchiveError::Read,
        )
    }

    /// A digest of names, modes and contents: equal trees have the same, whoever owns them and whenever they were written.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn digest(&self) -> io::Result<String> {
        let mut writer = digest::Writer::new(io::sink());
        self.pack(PackMode::Contents, &mut writer)?;
        Ok(writer.finish().0)
    }
}

/// A block of an archive.
const BLOCK: usize = 512;

/// Where the sum of its first block stands.
const SUM: std::ops::Range<usize> = 148..156;

/// Whether a file is an archive, compressed or not.
///
/// # Errors
/// When it cannot be read.
pub fn is_archive(file: File) -> io::Result<bool> {
    let mut block = [0; BLOCK];
    let read = inflate(file).and_then(|(_, mut plain)| plain.read_exact(&mut block));
    if let Err(error) = read {
        // What is shorter, or looks compressed and is not, is a file like others.
        let is_content = [
            io::ErrorKind::UnexpectedEof,
            io::ErrorKind::InvalidData,
            io::ErrorKind::InvalidInput,
            io::ErrorKind::Other,
        ];
        return if is_content.contains(&error.kind()) {
            Ok(false)
        } else {
            Err(error)
        };
    }
    let digits = String::from_utf8_lossy(&block[SUM]).into_owned();
    let said = u32::from_str_radix(digits.trim_matches(['\0', ' ']), 8);
    block[SUM].fill(b' ');
    let sum = block.iter().map(|byte| u32::from(*byte)).sum();
    Ok(said == Ok(sum))
}

/// Opens a plain file of a directory; none if it is no such file. No link is followed, and nothing is waited for.
///
/// # Errors
/// When it cannot be opened.
pub fn open_file(parent: &OwnedFd, name: &[u8]) -> io::Result<Option<File>> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(parent, name, flags, Mode::empty())?);
    let is_file = file.metadata()?.is_file();
    Ok(is_file.then_some(file))
}

/// The names in a directory that a pattern fits, in order.
///
/// # Errors
/// When it cannot be read.
pub fn path_names(directory: &OwnedFd, pattern: &str) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
        if name != "." && name != ".." && name_fits(pattern, &name.to_string_lossy()) {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}
