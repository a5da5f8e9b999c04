//! How many lines a log had before those of one of its files. It is noted at the file itself, so that whoever reads on in a later
//! file knows how many lines it has missed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::XattrFlags;

/// The attribute: the number of lines before the file. When nobody writes to the file any more, its own lines and its size follow.
const ATTRIBUTE: &str = "user.berth.lines";

/// Three numbers and the spaces between them.
const LONGEST: usize = 64;

/// How much of a file is looked through at a time.
const BLOCK: usize = 64 * 1024;

/// The lines of a log up to the end of one of its files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LineCount {
    /// Those in the files before it.
    before: u64,
    /// Those in the file.
    pub(crate) here: u64,
}

impl LineCount {
    /// That of a file of this size, which may be from an earlier keeper. What nobody has noted is counted.
    pub(crate) fn of(file: &File, size: u64) -> Self {
        let noted = noted(file);
        let here = match noted[..] {
            [_, here, then] if then == size => here,
            // One that cannot be read has no reader who could miss lines.
            _ => lines_of(file).unwrap_or_default(),
        };
        let before = noted.first().copied();
        if before.is_none() {
            note(file, "0");
        }
        Self {
            before: before.unwrap_or_default(),
            here,
        }
    }

    /// That of an empty file in which the log goes on.
    pub(crate) fn next(self, file: &File) -> Self {
        let before = self.before + self.here;
        note(file, &before.to_string());
        Self { before, here: 0 }
    }

    /// For whoever writes to the file next.
    pub(crate) fn keep(self, file: &File) {
        if let Ok(found) = file.metadata() {
            note(file, &format!("{} {} {}", self.before, self.here, found.len()));
        }
    }
}

/// How many lines a log had before those of this file of it. None where that was not noted: the keeper was an older one, or the
/// file system has no room for it.
#[must_use]
pub fn lines_before(file: &File) -> Option<u64> {
    noted(file).first().copied()
}

/// How many lines a file has.
///
/// # Errors
/// When it cannot be read.
pub fn lines_of(file: &File) -> io::Result<u64> {
    let (mut lines, mut place) = (0, 0);
    let mut block = vec![0; BLOCK];
    loop {
        let length = file.read_at(&mut block, place)?;
        if length == 0 {
            return Ok(lines);
        }
        lines += ends(&block[..length]);
        place += length as u64;
    }
}

/// How many lines end in these bytes.
#[must_use]
pub fn ends(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

fn noted(file: &File) -> Vec<u64> {
    let mut value = [0; LONGEST];
    let Ok(length) = rustix::fs::fgetxattr(file, ATTRIBUTE, &mut value[..]) else {
        return Vec::new();
    };
    let text = String::from_utf8_lossy(&value[..length]).into_owned();
    let numbers: Option<Vec<u64>> = text.split(' ').map(|word| word.parse().ok()).collect();
    numbers.unwrap_or_default()
}

fn note(file: &File, text: &str) {
    // Without it a reader that has missed lines is not told.
    let _ = rustix::fs::fsetxattr(file, ATTRIBUTE, text.as_bytes(), XattrFlags::empty());
}
