//! Tracks how many log lines precede each rotated file. The count is stored in an extended attribute, so that
//! a reader that skips to a later file knows how many lines it missed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::XattrFlags;

/// The extended attribute in which a log file stores the line count of all earlier files. When the file is
/// closed, its own line count and size are added to the attribute.
const LINES_XATTR: &str = "user.berth.lines";

/// Buffer size for the line count attribute: enough for three space-separated numbers.
const MAX_XATTR_BYTES: usize = 64;

/// Bytes read at a time when counting lines.
const READ_CHUNK_BYTES: usize = 64 * 1024;

/// Line counts for one file of a rotated log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LineCount {
    /// Total lines in the log files that were rotated out before this one.
    before: u64,
    /// Lines in this file.
    pub(crate) in_file: u64,
}

impl LineCount {
    /// Loads a log file's line counts from its extended attribute, which an earlier keeper
    /// may have written. Recounts the lines if the saved count is missing or stale.
    pub(crate) fn load(file: &File, size: u64) -> Self {
        let saved = read_xattr(file);
        let here = match saved[..] {
            [_, here, saved_size] if saved_size == size => here,
            // Fall back to 0: if the log file cannot be read, its line count is never used.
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

    /// Starts the line count of a new, empty log file after a rotation, and stores the number of earlier
    /// lines in its extended attribute.
    pub(crate) fn start_next_file(self, file: &File) -> Self {
        let before = self.before + self.in_file;
        write_xattr(file, &before.to_string());
        Self { before, in_file: 0 }
    }

    /// Saves the line counts in the log file's extended attribute, so that its next writer need not recount.
    pub(crate) fn save(self, file: &File) {
        if let Ok(found) = file.metadata() {
            write_xattr(file, &format!("{} {} {}", self.before, self.in_file, found.len()));
        }
    }
}

/// The number of log lines in earlier, rotated files. `None` if an older keeper wrote this
/// file, or the file system could not store the extended attribute.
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
