//! Turns an engine's log into whole lines with their times. Each of its records begins with a timestamp, and a long
//! line has several records.

use berth_wire::clock;
use berth_wire::docker::{Frame, Stream};

/// Maximum length of a printed log line; longer lines are split.
const MAX_LINE_BYTES: usize = 64 << 10;
/// The length of a timestamp, with the space after it.
const STAMP_BYTES: usize = 31;
/// Engines end a record before the end of its line only at about this length.
const FULL_RECORD_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct Line {
    /// In Unix nanoseconds.
    pub(super) time: i64,
    pub(super) text: Vec<u8>,
}

#[derive(Debug, Default)]
pub(super) struct LineSplitter {
    /// Whether the log has no frames that would delimit its records.
    has_tty: bool,
    /// The unfinished record of such a log.
    record: Vec<u8>,
    /// The unfinished lines of standard output and standard error.
    partial: [Line; 2],
}

impl LineSplitter {
    pub(super) fn new(has_tty: bool) -> Self {
        Self {
            has_tty,
            ..Self::default()
        }
    }

    /// Returns the lines that `frame` completes.
    pub(super) fn push(&mut self, frame: &Frame) -> Vec<Line> {
        if !self.has_tty {
            return Vec::from_iter(self.add_record(frame.stream, &frame.payload));
        }
        let mut lines = Vec::new();
        for part in frame.payload.split_inclusive(|byte| b" \n".contains(byte)) {
            self.record.extend_from_slice(part);
            let mut end = self.record.len();
            if end >= FULL_RECORD_BYTES + STAMP_BYTES && split_stamp(&self.record[end - STAMP_BYTES..]).is_some() {
                end -= STAMP_BYTES;
            } else if !part.ends_with(b"\n") && end <= MAX_LINE_BYTES {
                continue;
            }
            let record: Vec<u8> = self.record.drain(..end).collect();
            lines.extend(self.add_record(Stream::Stdout, &record));
        }
        lines
    }

    /// Returns the lines that have no end.
    pub(super) fn finish(mut self) -> Vec<Line> {
        let record = std::mem::take(&mut self.record);
        let last = self.add_record(Stream::Stdout, &record);
        last.into_iter()
            .chain(self.partial)
            .filter(|line| !line.text.is_empty())
            .collect()
    }

    fn add_record(&mut self, stream: Stream, record: &[u8]) -> Option<Line> {
        let line = &mut self.partial[usize::from(stream == Stream::Stderr)];
        let (time, text) = split_stamp(record).unwrap_or((line.time, record));
        line.time = time;
        line.text.extend_from_slice(text);
        (text.ends_with(b"\n") || line.text.len() > MAX_LINE_BYTES).then(|| Line {
            time,
            text: std::mem::take(&mut line.text),
        })
    }
}

fn split_stamp(record: &[u8]) -> Option<(i64, &[u8])> {
    let (stamp, text) = record.split_at_checked(STAMP_BYTES)?;
    Some((
        clock::parse_rfc3339(str::from_utf8(stamp.strip_suffix(b" ")?).ok()?)?,
        text,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_engines_timestamps_are_removed() {
        let (own, long) = (clock::render_fixed(9) + " a\n", "x".repeat(FULL_RECORD_BYTES));
        let records = [(1, own.as_str()), (2, long.as_str()), (2, "y\n"), (3, "end")];
        let expected = [(1, own.clone()), (2, format!("{long}y\n")), (3, "end".to_owned())];
        for (has_tty, chunk_bytes) in [(false, usize::MAX), (true, usize::MAX), (true, 7)] {
            let (mut splitter, mut lines) = (LineSplitter::new(has_tty), Vec::new());
            for (time, text) in records {
                let record = format!("{} {text}", clock::render_fixed(time));
                for chunk in record.as_bytes().chunks(chunk_bytes) {
                    let (stream, payload) = (Stream::Stdout, chunk.to_vec());
                    lines.extend(splitter.push(&Frame { stream, payload }));
                }
            }
            lines.extend(splitter.finish());
            let lines = lines
                .into_iter()
                .map(|line| (line.time, String::from_utf8(line.text).unwrap()));
            assert_eq!(lines.collect::<Vec<_>>(), expected);
        }
    }
}
