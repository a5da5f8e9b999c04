//! A container's log file, with optional size-based rotation.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use berth_plan::LogLimit;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::descriptors::move_to_high_fd;
use crate::log::{
    LineCount, LineSplitter, OldLines, Stream, count_newlines, disk_space_of, format_rfc3339, free_old_lines,
    log_reserve, rotated_path,
};

/// The permission bits of a new log.
const LOG_FILE_MODE: u32 = 0o640;

/// How often to retry logging the notice that lines were dropped, while the container writes nothing. Each
/// attempt can be slow on a full disk.
const NOTICE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The free space is checked whenever a log has grown by this much, so that no speed of writing escapes the check.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 256 << 10;

/// The current log file and its rotation state.
#[derive(Debug)]
pub(super) struct LogFile {
    file: File,
    path: PathBuf,
    limit: Option<LogLimit>,
    /// Size of the log file in bytes; tracked only if the log has a size limit.
    size: u64,
    /// Line counts of the current and earlier log files; tracked only if the log has a size limit.
    lines: LineCount,
    /// The last record was only partly written. The next one starts a new line, so that only one record is lost.
    torn: bool,
    /// Dropped lines that have not yet been reported in the log.
    lost: Option<LostLines>,
    /// Bytes appended since the free space was checked.
    unchecked: u64,
}

/// Lines that could not be written.
#[derive(Debug)]
struct LostLines {
    lines: u64,
    reason: io::Error,
    last_attempt: Instant,
}

impl LogFile {
    /// Opens the log for appending.
    pub(super) fn open(path: &Path, limit: Option<LogLimit>) -> Result<Self, Errno> {
        let opened = open(path).and_then(|file| {
            let size = file.metadata()?.len();
            Ok((file, size))
        });
        let (file, size) = opened.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
        let mut last = [b'\n'];
        // If the last byte cannot be read, assume that the last record is complete.
        let _ = file.read_at(&mut last, size.saturating_sub(1));
        Ok(Self {
            lines: limit.map(|_| LineCount::load(&file, size)).unwrap_or_default(),
            file,
            path: path.to_owned(),
            limit,
            size,
            torn: last != [b'\n'],
            lost: None,
            // The short runs of a crash loop add up.
            unchecked: size % SPACE_CHECK_INTERVAL_BYTES,
        })
    }

    /// Appends complete records. If the disk is full they are dropped and the container keeps running; their
    /// count is logged as soon as possible.
    pub(super) fn append(&mut self, records: &[u8]) {
        self.unchecked += records.len() as u64;
        if self.unchecked >= SPACE_CHECK_INTERVAL_BYTES {
            self.stop_growth_on_full_disk();
        }

        let Some(limit) = self.limit else {
            return self.write(records);
        };
        // Write the batch to the current file up to its size limit, then rotate.
        let (mut start, mut offset) = (0, 0);
        let mut used = self.size;
        for record in records.split_inclusive(|byte| *byte == b'\n') {
            if used >= limit.max_size {
                self.write(&records[start..offset]);
                start = offset;
                if self.size >= limit.max_size {
                    self.rotate(limit);
                }
                used = self.size;
            }
            offset += record.len();
            used += u64::try_from(record.len()).unwrap_or(u64::MAX);
        }
        self.write(&records[start..]);
    }

    /// Frees the log's oldest lines for its new ones, once half of the reserve is used up. The daemon frees the
    /// reserve in a better order, but it may be stopped, or slower than the container.
    fn stop_growth_on_full_disk(&mut self) {
        let grown = std::mem::take(&mut self.unchecked);
        if disk_space_of(&self.file).is_ok_and(|disk| disk.free < log_reserve(disk.total) / 2) {
            // The daemon meets the same error, and has a log for it.
            let _ = free_old_lines(&OldLines::of_log(&self.path), grown);
        }
    }

    /// Whether lines were dropped and a notice saying so has yet to be written to the log.
    pub(super) fn has_unreported_dropped_lines(&self) -> bool {
        self.lost.is_some()
    }

    /// Retries logging the notice that lines were dropped, unless that was tried recently. Returns false
    /// while the notice is still unwritten.
    pub(super) fn retry_dropped_lines_notice(&mut self, now: Instant) -> bool {
        if self
            .lost
            .as_ref()
            .is_some_and(|lost| now < lost.last_attempt + NOTICE_RETRY_INTERVAL)
        {
            return false;
        }
        // If the log file has been deleted, there is no need to report the dropped lines in it.
        self.write_dropped_lines_notice() || self.file.metadata().is_ok_and(|found| found.nlink() == 0)
    }

    fn write(&mut self, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        if self.write_dropped_lines_notice() {
            self.lost = self.write_records(records).err();
        } else if let Some(lost) = &mut self.lost {
            lost.lines += count_newlines(records);
        }
    }

    /// Writes a record that says how many lines were dropped. Returns false if the write fails.
    fn write_dropped_lines_notice(&mut self) -> bool {
        let Some(mut lost) = self.lost.take() else {
            return true;
        };
        let (are, reason) = (if lost.lines == 1 { "line is" } else { "lines are" }, &lost.reason);
        let text = format!("berth: {} {are} missing here: {reason}\n", lost.lines);
        let mut record = Vec::new();
        LineSplitter::new(Stream::Stderr).push(text.as_bytes(), &format_rfc3339(SystemTime::now()), &mut record);
        let written = self.write_records(&record).is_ok();
        if !written {
            lost.last_attempt = Instant::now();
            self.lost = Some(lost);
        }
        written
    }

    /// Writes as many records as fit. The error counts the lost records, including a partly written one.
    fn write_records(&mut self, records: &[u8]) -> Result<(), LostLines> {
        let (end, mut result) = if self.torn {
            self.write_until_error(b"\n")
        } else {
            (0, Ok(()))
        };
        let mut written = 0;
        if result.is_ok() {
            (written, result) = self.write_until_error(records);
        }
        let (whole, rest) = records.split_at(written);
        self.torn = whole.last().map_or(self.torn && end == 0, |last| *last != b'\n');
        if self.limit.is_some() {
            self.size += (end + written) as u64;
            self.lines.in_file += end as u64 + count_newlines(whole);
        }
        result.map_err(|reason| LostLines {
            lines: count_newlines(rest),
            reason,
            last_attempt: Instant::now(),
        })
    }

    /// Returns the number of bytes written, and the error if the write was short.
    fn write_until_error(&mut self, bytes: &[u8]) -> (usize, io::Result<()>) {
        let mut written = 0;
        while written < bytes.len() {
            match self.file.write(&bytes[written..]) {
                Ok(0) => return (written, Err(ErrorKind::WriteZero.into())),
                Ok(length) => written += length,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return (written, Err(error)),
            }
        }
        (written, Ok(()))
    }

    /// Rotates a full log. If a rename or create fails, the current file keeps growing and nothing is lost.
    fn rotate(&mut self, limit: LogLimit) {
        if limit.max_files < 2 {
            // Truncate the file if a new one cannot be created.
            if self.replace_with_empty_file().is_err() && self.file.set_len(0).is_ok() {
                self.reset(self.lines.start_next_file(&self.file));
            }
            return;
        }
        for number in (1..limit.max_files - 1).rev() {
            // Ignore errors: the older rotated log files may not exist yet.
            let _ = fs::rename(rotated_path(&self.path, number), rotated_path(&self.path, number + 1));
        }
        if fs::rename(&self.path, rotated_path(&self.path, 1)).is_ok() {
            // If a new file cannot be created, keep writing to the renamed one.
            let _ = self.replace_with_empty_file();
        }
    }

    /// Replaces the full log file with an empty one. Current readers can still read the old file to its end.
    fn replace_with_empty_file(&mut self) -> io::Result<()> {
        let mut name = OsString::from(&self.path);
        name.push(".new");
        let file = open(Path::new(&name))?;
        // Tag the new file with the line count of the earlier log files. Do so before the rename makes it
        // visible to readers.
        let lines = self.lines.start_next_file(&file);
        fs::rename(&name, &self.path)?;
        self.file = file;
        self.reset(lines);
        Ok(())
    }

    /// Resets the size and line counters after switching to an empty log file.
    fn reset(&mut self, lines: LineCount) {
        (self.lines, self.size, self.torn) = (lines, 0, false);
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if self.limit.is_some() {
            self.lines.save(&self.file);
        }
    }
}

fn open(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(LOG_FILE_MODE);
    // Use `O_NONBLOCK`, so that a FIFO or device at this path cannot block the event loop.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = options.custom_flags(flags.bits().cast_signed()).open(path)?;
    Ok(move_to_high_fd(file.into()).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::lines_in_earlier_files;

    fn read_log_files(path: &Path) -> Vec<String> {
        let files = std::iter::once(path.to_owned()).chain((1..9).map(|number| rotated_path(path, number)));
        files.map_while(|path| fs::read_to_string(path).ok()).collect()
    }

    /// Returns a file's lines, with JSON records reduced to their `log` field.
    fn read_log_messages(path: &Path) -> Vec<String> {
        let message = |line: &str| {
            let record: serde_json::Value = serde_json::from_str(line).ok()?;
            Some(record.get("log")?.as_str()?.to_owned())
        };
        let text = fs::read_to_string(path).unwrap();
        text.lines()
            .map(|line| message(line).unwrap_or_else(|| line.to_owned()))
            .collect()
    }

    #[test]
    fn log_reports_lines_dropped_on_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = LogFile::open(&path, None).unwrap();
        log.append(b"1\n");
        log.file = File::options().write(true).open("/dev/full").unwrap();
        log.append(b"2\n3\n");
        log.append(b"4\n");
        assert!(
            log.has_unreported_dropped_lines()
                && !log.retry_dropped_lines_notice(Instant::now() + NOTICE_RETRY_INTERVAL)
        );
        log.file = open(&path).unwrap();
        assert!(
            !log.retry_dropped_lines_notice(Instant::now()),
            "the retry interval has not elapsed"
        );
        log.append(b"5\n");
        assert!(!log.has_unreported_dropped_lines());
        let missing = "berth: 3 lines are missing here: No space left on device (os error 28)\n";
        assert_eq!(read_log_messages(&path), ["1", missing, "5"]);
        // The notice about dropped lines must be written even if the container produces no more output.
        log.file = File::options().write(true).open("/dev/full").unwrap();
        log.append(b"6\n");
        log.file = open(&path).unwrap();
        assert!(
            log.retry_dropped_lines_notice(Instant::now() + NOTICE_RETRY_INTERVAL)
                && read_log_messages(&path).len() == 4
        );
        assert!(read_log_messages(&path)[3].contains("1 line is missing here"));
    }

    #[test]
    fn torn_record_counts_as_lost_and_corrupts_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "whole\ncu").unwrap();
        let mut log = LogFile::open(&path, None).unwrap();
        log.append(b"1\n");
        assert_eq!(read_log_messages(&path), ["whole", "cu", "1"]);
        // Simulate a full disk with a non-blocking pipe that holds only one page.
        let (_reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::NONBLOCK).unwrap();
        let space = rustix::pipe::fcntl_setpipe_size(&writer, 4096).unwrap();
        log.file = File::from(writer);
        log.append("12345\n".repeat(space).as_bytes());
        assert_eq!(log.lost.as_ref().unwrap().lines, (space - space / 6) as u64);
        assert_eq!(log.torn, space % 6 > 0);
    }

    #[test]
    fn each_file_records_preceding_line_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let before = |number| lines_in_earlier_files(&File::open(rotated_path(&path, number)).unwrap());
        let limit = Some(LogLimit {
            max_size: 4,
            max_files: 3,
        });
        let mut log = LogFile::open(&path, limit).unwrap();
        log.append(b"0\n1\n2\n3\n4\n");
        assert_eq!((before(2), before(1)), (Some(0), Some(2)));
        drop(log);
        LogFile::open(&path, limit).unwrap().append(b"5\n6\n");
        assert_eq!(before(1), Some(4));
        // Simulate a log writer that died before saving the line count.
        fs::write(&path, "6\n7\n").unwrap();
        LogFile::open(&path, limit).unwrap().append(b"8\n9\n");
        assert_eq!(lines_in_earlier_files(&File::open(&path).unwrap()), Some(8));
    }

    #[test]
    fn rotation_renames_full_files_and_drops_oldest() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let limit = |max_files| Some(LogLimit { max_size: 4, max_files });
        let mut log = LogFile::open(&path, limit(3)).unwrap();
        for number in 0..7 {
            log.append(format!("{number}\n").as_bytes());
        }
        assert_eq!(read_log_files(&path), ["6\n", "4\n5\n", "2\n3\n"]);
        // Reopen the log and append a batch that is large enough to rotate it twice.
        let mut log = LogFile::open(&path, limit(3)).unwrap();
        log.append(b"7\n8\n9\na\nb\n");
        assert_eq!(read_log_files(&path), ["a\nb\n", "8\n9\n", "6\n7\n"]);
        let alone = dir.path().join("alone");
        let mut log = LogFile::open(&alone, limit(1)).unwrap();
        log.append(b"1\n2\n3\n");
        assert_eq!(read_log_files(&alone), ["3\n"]);
        let mut endless = LogFile::open(&dir.path().join("endless"), None).unwrap();
        endless.append(b"1\n2\n3\n");
        assert_eq!(read_log_files(&dir.path().join("endless")), ["1\n2\n3\n"]);
    }
}
