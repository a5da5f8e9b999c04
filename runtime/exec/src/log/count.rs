//! Tracks how many log lines precede each rotated file. The count is stored in an extended attribute, so that
//! a reader that skips to a later file knows how many lines it missed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::XattrFlags;

/// The extended attribute with the number of preceding lines. When the writer closes the file, it appends the
/// file's own line count and size.
const LINES_XATTR: &str = "user.berth.lines";

/// Buffer size for the line count attribute: enough for three space-separated numbers.
const MAX_XATTR_BYTES: usize = 64;

/// Bytes read at a time when counting lines.
const READ_CHUNK_BYTES: usize = 64 * 1024;

/// Line counts for one file of a rotated log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LineCount {
    /// Lines in all earlier files.
    before: u64,
    /// Lines in this file.
    pub(crate) in_file: u64,
}

impl LineCount {
    /// Loads the counts of a file, possibly written by an earlier keeper. Recounts the lines if the saved
    /// count is missing or stale.
    pub(crate) fn load(file: &File, size: u64) -> Self {
        let saved = read_xattr(file);
        let here = match saved[..] {
            [_, here, saved_size] if saved_size == size => here,
            // An unreadable file has no readers, so its count does not matter.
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

    /// Returns and saves the counts for the next, empty log file.
    pub(crate) fn start_next_file(self, file: &File) -> Self {
        let before = self.before + self.in_file;
        write_xattr(file, &before.to_string());
        Self { before, in_file: 0 }
    }

    /// Saves the counts for the file's next writer.
    pub(crate) fn save(self, file: &File) {
        if let Ok(found) = file.metadata() {
            write_xattr(file, &format!("{} {} {}", self.before, self.in_file, found.len()));
        }
    }
}

/// The number of log lines before this file. `None` if not recorded, because the keeper was older or the file
/// system could not store the attribute.
#[must_use]
pub fn lines_in_earlier_files(file: &File) -> Option<u64> {
    read_xattr(file).first().copied()
}

/// How many lines a file has.
///
/// # Errors
/// When the file cannot be read.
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

/// Counts the newlines in `bytes`.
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
    // Ignore a failure: the only effect is that log readers cannot learn how many lines they missed through rotation.
    let _ = rustix::fs::fsetxattr(file, LINES_XATTR, text.as_bytes(), XattrFlags::empty());
}
