//! How many lines a log had before those of one of its files. It is noted at the file itself, so that whoever reads on in a later
//! file knows how many lines it has missed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::XattrFlags;

/// The attribute: the number of lines before the file. When nobody writes to the file any more, its own lines and its size follow.
const LINES_XATTR: &str = "user.berth.lines";

/// Three numbers and the spaces between them.
const MAX_XATTR_BYTES: usize = 64;

/// How much of a file is looked through at a time.
const READ_CHUNK_BYTES: usize = 64 * 1024;

/// The lines of a log up to the end of one of its files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LineCount {
    /// Those in the files before it.
    before: u64,
    /// Those in the file.
    pub(crate) in_file: u64,
}

impl LineCount {
    /// That of a file of this size, which may be from an earlier keeper. What nobody has noted is counted.
    pub(crate) fn load(file: &File, size: u64) -> Self {
        let saved = read_xattr(file);
        let here = match saved[..] {
            [_, here, saved_size] if saved_size == size => here,
            // One that cannot be read has no reader who could miss lines.
            _ => count_lines(file).unwrap_or_default(),
        };
        let before = saved.first().copied();
        if before.is_none() {
            write_xattr(file, "0");
        }
        Self {
            before: before.unwrap_or_default(),
            in_file: here,
        }
    }

    /// That of an empty file in which the log goes on.
    pub(crate) fn next(self, file: &File) -> Self {
        let before = self.before + self.in_file;
        write_xattr(file, &before.to_string());
        Self { before, in_file: 0 }
    }

    /// For whoever writes to the file next.
    pub(crate) fn save(self, file: &File) {
        if let Ok(found) = file.metadata() {
            write_xattr(file, &format!("{} {} {}", self.before, self.in_file, found.len()));
        }
    }
}

/// How many lines a log had before those of this file of it. None where that was not noted: the keeper was an older one, or the
/// file system has no room for it.
#[must_use]
pub fn lines_before(file: &File) -> Option<u64> {
    read_xattr(file).first().copied()
}

/// How many lines a file has.
///
/// # Errors
/// When it cannot be read.
pub fn count_lines(file: &File) -> io::Result<u64> {
    let (mut lines, mut offset) = (0, 0);
    let mut block = vec![0; READ_CHUNK_BYTES];
    loop {
        let length = file.read_at(&mut block, offset)?;
        if length == 0 {
            return Ok(lines);
        }
        lines += count_newlines(&block[..length]);
        offset += length as u64;
    }
}

/// How many lines end in these bytes.
#[must_use]
pub fn count_newlines(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

fn read_xattr(file: &File) -> Vec<u64> {
    let mut value = [0; MAX_XATTR_BYTES];
    let Ok(length) = rustix::fs::fgetxattr(file, LINES_XATTR, &mut value[..]) else {
        return Vec::new();
    };
    let text = String::from_utf8_lossy(&value[..length]).into_owned();
    let numbers: Option<Vec<u64>> = text.split(' ').map(|field| field.parse().ok()).collect();
    numbers.unwrap_or_default()
}

fn write_xattr(file: &File, text: &str) {
    // Without it a reader that has missed lines is not told.
    let _ = rustix::fs::fsetxattr(file, LINES_XATTR, text.as_bytes(), XattrFlags::empty());
}
