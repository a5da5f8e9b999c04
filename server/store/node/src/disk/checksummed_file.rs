//! Small checksummed text files: a header line with format name and version, key-value lines, and a final CRC line.

use crate::disk::error::{DiskError, corruption_error};
use crate::disk::files;
use std::fmt::Display;
use std::path::Path;

/// Read size limit, far above any real file: snapshots have few files and clusters few members.
const MAX_FILE_BYTES: u64 = 2 << 20;

/// Builder for the text of a checksummed file.
pub(super) struct ChecksummedFile {
    text: String,
}

impl ChecksummedFile {
    pub(super) fn new(name: &str, version: u64) -> ChecksummedFile {
        ChecksummedFile {
            text: format!("{name} {version}\n"),
        }
    }

    pub(super) fn add_line(mut self, key: &str, rest: impl Display) -> ChecksummedFile {
        self.text.push_str(&format!("{key} {rest}\n"));
        self
    }

    /// Writes the file atomically and durably.
    pub(super) fn write(self, path: &Path) -> Result<(), DiskError> {
        let crc = crc32c::crc32c(self.text.as_bytes());
        files::write_atomic(path, format!("{}crc {crc:08x}\n", self.text).as_bytes())
    }
}

/// Returns the key-value lines between the header and the checksum. Distinguishes an unknown version from corruption.
pub(super) fn read(path: &Path, name: &str, version: u64) -> Result<Vec<(String, String)>, DiskError> {
    let bytes = files::read_limited(path, MAX_FILE_BYTES)?;
    let damaged = |reason| corruption_error(path, 0, reason);
    let text = String::from_utf8(bytes).map_err(|_| damaged("not text"))?;
    let first = text.lines().next().and_then(|line| line.split_once(' '));
    let found = match first {
        Some((found, number)) if found == name => number.parse().map_err(|_| damaged("no version"))?,
        Some(_) | None => return Err(damaged("not a file of this kind")),
    };
    if found != version {
        return Err(DiskError::Version {
            path: path.to_path_buf(),
            found,
            known: version,
        });
    }
    let end = text.rfind("crc ").ok_or_else(|| damaged("no checksum"))?;
    if text[end..] != format!("crc {:08x}\n", crc32c::crc32c(&text.as_bytes()[..end])) {
        return Err(damaged("the checksum does not match"));
    }
    let lines = text[..end].lines().skip(1).map(|line| {
        let (key, rest) = line.split_once(' ').unwrap_or((line, ""));
        (key.to_owned(), rest.to_owned())
    });
    Ok(lines.collect())
}
