//! The json-file log: output as one JSON object for each line.

mod count;
mod space;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_wire::clock::Timestamp;

pub(crate) use count::LineCount;
pub use count::{count_lines, count_newlines, lines_in_earlier_files};
pub use space::{OldLines, disk_space_of, free_old_lines, freed_until, log_reserve};

/// Longer lines are split into chunks of at most this many bytes, as in Docker.
const MAX_LINE_BYTES: usize = 16 * 1024;

/// Maximum continuation bytes in a UTF-8 character.
const MAX_UTF8_CONTINUATION_BYTES: usize = 3;

/// Stdout or stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub(crate) const BOTH: [Self; 2] = [Self::Stdout, Self::Stderr];

    fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }

    /// The stream ID in Docker's multiplexing header.
    fn multiplex_id(self) -> u8 {
        match self {
            Self::Stdout => 1,
            Self::Stderr => 2,
        }
    }
}

/// The path of a log's rotated file. The newest has the number 1.
pub(crate) fn rotated_path(path: &Path, number: u32) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(format!(".{number}"));
    PathBuf::from(name)
}

/// Builds the Docker multiplexing header for attached clients.
pub(crate) fn frame_header(stream: Stream, length: u32) -> [u8; 8] {
    let [a, b, c, d] = length.to_be_bytes();
    [stream.multiplex_id(), 0, 0, 0, a, b, c, d]
}

/// Splits an output stream into lines.
#[derive(Debug)]
pub(crate) struct LineSplitter {
    stream: Stream,
    /// An incomplete line, shorter than [`MAX_LINE_BYTES`].
    partial: Vec<u8>,
}

impl LineSplitter {
    pub(crate) fn new(stream: Stream) -> Self {
        Self {
            stream,
            partial: Vec::new(),
        }
    }

    /// Consumes output and appends a record to `out` for each complete line.
    pub(crate) fn push(&mut self, mut bytes: &[u8], time: &str, out: &mut Vec<u8>) {
        while !bytes.is_empty() {
            let space = MAX_LINE_BYTES - self.partial.len();
            let (chunk, complete) = match bytes.iter().take(space).position(|byte| *byte == b'\n') {
                Some(end) => (end + 1, true),
                None => (space.min(bytes.len()), bytes.len() >= space),
            };
            let (chunk, rest) = bytes.split_at(chunk);
            bytes = rest;
            self.partial.extend_from_slice(chunk);
            if complete {
                // Do not split a UTF-8 character across records.
                let left = self.partial.split_off(utf8_boundary(&self.partial));
                self.emit_record(time, out);
                self.partial = left;
            }
        }
    }

    /// Appends a record for any incomplete line at EOF.
    pub(crate) fn finish(&mut self, time: &str, out: &mut Vec<u8>) {
        if !self.partial.is_empty() {
            self.emit_record(time, out);
        }
    }

    fn emit_record(&mut self, time: &str, out: &mut Vec<u8>) {
        let text = String::from_utf8_lossy(&self.partial);
        out.extend_from_slice(b"{\"log\":");
        // Serialising a string into a `Vec` cannot fail.
        drop(serde_json::to_writer(&mut *out, text.as_ref()));
        out.extend_from_slice(b",\"stream\":\"");
        out.extend_from_slice(self.stream.name().as_bytes());
        out.extend_from_slice(b"\",\"time\":\"");
        out.extend_from_slice(time.as_bytes());
        out.extend_from_slice(b"\"}\n");
        self.partial.clear();
    }
}

/// The last offset that does not split a UTF-8 character, or the full length for invalid UTF-8.
fn utf8_boundary(bytes: &[u8]) -> usize {
    let tail = bytes.iter().rev().take(MAX_UTF8_CONTINUATION_BYTES + 1);
    for (back, byte) in tail.enumerate() {
        let wanted = match byte {
            0x80..=0xbf => continue,
            0xc2..=0xdf => 2,
            0xe0..=0xef => 3,
            0xf0..=0xf4 => 4,
            _ => return bytes.len(),
        };
        return if back + 1 < wanted {
            bytes.len() - back - 1
        } else {
            bytes.len()
        };
    }
    bytes.len()
}

/// Nanoseconds since the Unix epoch; 0 for earlier times.
pub(crate) fn to_unix_nanos(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts nanoseconds since the Unix epoch to a time.
pub(crate) fn time_from_unix_nanos(nanos: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(nanos)
}

/// Formats as RFC 3339 in UTC, without trailing zeros in the fractional seconds.
pub(crate) fn format_rfc3339(time: SystemTime) -> String {
    Timestamp::try_from(time).unwrap_or_default().to_string()
}

#[cfg(test)]
mod tests;
