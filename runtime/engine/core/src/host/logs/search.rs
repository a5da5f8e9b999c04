//! Offers the lines of one container's log to a search.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;

use berth_wire::log_search::Matches;
use berth_wire::logs::rotation_notice;

use super::files::{LogFiles, ReadOutcome, ReadStart, rotated_until};
use super::{MAX_LINE_BYTES, MAX_RECORD_BYTES, READ_SIZE, Record};
use crate::model::clock;

/// The writer splits a line at 16 KiB, or just before. A shorter record without a line break is the last of a run.
const MIN_SPLIT_BYTES: usize = 16_000;

/// The bytes of all files of a log.
struct Joined(LogFiles);

impl Read for Joined {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            ReadOutcome::Bytes(count) => Ok(count),
            ReadOutcome::End => Ok(0),
            // Ends a record that a crash has cut, so that it does not spoil the next one.
            ReadOutcome::NextFile(_) | ReadOutcome::Freed(_) => (&b"\n"[..]).read(buffer),
        }
    }
}

/// The first records of a long line.
#[derive(Default)]
struct PartialLine {
    time: i64,
    text: String,
}

/// Searches the log at `path`, of the container with this name. Returns false if there is none.
pub(crate) fn search_log(path: &Path, name: &str, matches: &mut Matches) -> io::Result<bool> {
    let (since, follow) = (matches.search().since, false);
    let Some(files) = LogFiles::open(path, ReadStart::Since(since), follow)? else {
        return Ok(false);
    };
    if let Some(begins) = rotated_until(path)?.filter(|begins| *begins > since) {
        matches.add_notice(format!("{name}: {}", rotation_notice(begins)));
    }

    let mut reader = BufReader::with_capacity(READ_SIZE, Joined(files));
    let mut partial_lines: [PartialLine; 2] = Default::default();
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        let mut one_record = reader.by_ref().take(MAX_RECORD_BYTES as u64);
        if one_record.read_until(b'\n', &mut bytes)? == 0 {
            break;
        }
        if let Ok(record) = serde_json::from_slice::<Record<'_>>(&bytes) {
            offer_record(&record, &mut partial_lines, name, matches);
        }
    }

    for (line, is_stderr) in partial_lines.iter().zip([false, true]) {
        if !line.text.is_empty() {
            matches.offer(name, is_stderr, &line.text, || line.time);
        }
    }
    Ok(true)
}

/// `partial_lines` has those of standard output and standard error.
fn offer_record(record: &Record<'_>, partial_lines: &mut [PartialLine; 2], name: &str, matches: &mut Matches) {
    let is_stderr = record.stream == "stderr";
    let time = || clock::parse_rfc3339(&record.time).unwrap_or_default();
    let line = &mut partial_lines[usize::from(is_stderr)];
    let ends_line = record.log.ends_with('\n') || record.log.len() < MIN_SPLIT_BYTES;
    if line.text.is_empty() {
        if ends_line {
            return matches.offer(name, is_stderr, &record.log, time);
        }
        line.time = time();
    }

    line.text += &record.log;
    if ends_line || line.text.len() >= MAX_LINE_BYTES {
        matches.offer(name, is_stderr, &line.text, || line.time);
        line.text.clear();
    }
}
