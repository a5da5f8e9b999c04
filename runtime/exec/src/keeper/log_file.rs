//! The log of a container on disk, with a bound if one is asked for.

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
use crate::log::{LineCount, LineSplitter, Stream, count_newlines, rfc3339};

/// The permission bits of a new log.
const MODE: u32 = 0o640;

/// How often a log that lacks lines tries to say so while its container is silent. Without room each try may take the disk some
/// time.
const NOTICE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The file that is written, and those before it.
#[derive(Debug)]
pub(super) struct LogFile {
    file: File,
    path: PathBuf,
    limit: Option<LogLimit>,
    /// Bytes in the file; counted only with a limit.
    size: u64,
    /// Its lines and those before it; counted only with a limit.
    lines: LineCount,
    /// The last record was cut: the next one begins a new line, so that no more than one is lost.
    torn: bool,
    /// Lines that are missing at the end, until the log itself says so.
    lost: Option<LostLines>,
}

/// Lines that could not be written.
#[derive(Debug)]
struct LostLines {
    lines: u64,
    reason: io::Error,
    last_attempt: Instant,
}

impl LogFile {
    /// Appends to what is there.
    pub(super) fn open(path: &Path, limit: Option<LogLimit>) -> Result<Self, Errno> {
        let opened = open(path).and_then(|file| {
            let size = file.metadata()?.len();
            Ok((file, size))
        });
        let (file, size) = opened.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
        let mut last = [b'\n'];
        // What cannot be read is as good as whole.
        let _ = file.read_at(&mut last, size.saturating_sub(1));
        Ok(Self {
            lines: limit.map(|_| LineCount::load(&file, size)).unwrap_or_default(),
            file,
            path: path.to_owned(),
            limit,
            size,
            torn: last != [b'\n'],
            lost: None,
        })
    }

    /// Appends whole records. Without room on the disk they are lost, and the container goes on; the log tells how many there were
    /// as soon as it can.
    pub(super) fn append(&mut self, records: &[u8]) {
        let Some(limit) = self.limit else {
            return self.write(records);
        };
        // A batch goes into one file as far as that has room.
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

    /// Whether lines are missing of which the log does not tell yet.
    pub(super) fn has_unreported_loss(&self) -> bool {
        self.lost.is_some()
    }

    /// Tells of missing lines, if that was not tried just now. False while it is still to be done.
    pub(super) fn retry_loss_notice(&mut self, now: Instant) -> bool {
        if self
            .lost
            .as_ref()
            .is_some_and(|lost| now < lost.last_attempt + NOTICE_RETRY_INTERVAL)
        {
            return false;
        }
        // Nobody reads one that was removed.
        self.write_loss_notice() || self.file.metadata().is_ok_and(|found| found.nlink() == 0)
    }

    fn write(&mut self, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        if self.write_loss_notice() {
            self.lost = self.write_records(records).err();
        } else if let Some(lost) = &mut self.lost {
            lost.lines += count_newlines(records);
        }
    }

    /// Puts a record in the place of the missing ones. False while there is no room for it.
    fn write_loss_notice(&mut self) -> bool {
        let Some(mut lost) = self.lost.take() else {
            return true;
        };
        let (are, reason) = (
            if lost.lines == 1 { "line is" } else { "lines are" },
            &lost.reason,
        );
        let text = format!("berth: {} {are} missing here: {reason}\n", lost.lines);
        let mut record = Vec::new();
        LineSplitter::new(Stream::Stderr).push(text.as_bytes(), &rfc3339(SystemTime::now()), &mut record);
        let written = self.write_records(&record).is_ok();
        if !written {
            lost.last_attempt = Instant::now();
            self.lost = Some(lost);
        }
        written
    }

    /// Writes records as far as there is room. The error has those that are lost, the one that was cut too.
    fn write_records(&mut self, records: &[u8]) -> Result<(), LostLines> {
        let (end, mut result) = if self.torn {
            self.write_some(b"\n")
        } else {
            (0, Ok(()))
        };
        let mut written = 0;
        if result.is_ok() {
            (written, result) = self.write_some(records);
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

    /// How many bytes were written, and why not all.
    fn write_some(&mut self, bytes: &[u8]) -> (usize, io::Result<()>) {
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

    /// The file is full. What cannot be renamed or made stays as it is: the log grows then, and nothing is lost.
    fn rotate(&mut self, limit: LogLimit) {
        if limit.max_files < 2 {
            // Without room for another one it is emptied.
            if self.replace().is_err() && self.file.set_len(0).is_ok() {
                self.reset(self.lines.next(&self.file));
            }
            return;
        }
        for number in (1..limit.max_files - 1).rev() {
            // Those that are not there yet are no failure.
            let _ = fs::rename(numbered(&self.path, number), numbered(&self.path, number + 1));
        }
        if fs::rename(&self.path, numbered(&self.path, 1)).is_ok() {
            // Without another one it goes on under its new name.
            let _ = self.replace();
        }
    }

    /// Puts an empty file in the place of the one that is full. Whoever reads that has it until its end.
    fn replace(&mut self) -> io::Result<()> {
        let mut name = OsString::from(&self.path);
        name.push(".new");
        let file = open(Path::new(&name))?;
        // Noted before anybody can open it.
        let lines = self.lines.next(&file);
        fs::rename(&name, &self.path)?;
        self.file = file;
        self.reset(lines);
        Ok(())
    }

    /// The file is an empty one.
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
    options.read(true).append(true).create(true).mode(MODE);
    // What is no file must not hold all others up.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = options.custom_flags(flags.bits().cast_signed()).open(path)?;
    Ok(move_to_high_fd(file.into()).into())
}

fn numbered(path: &Path, number: u32) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(format!(".{number}"));
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::lines_before;

    fn contents(path: &Path) -> Vec<String> {
        let files = std::iter::once(path.to_owned()).chain((1..9).map(|number| numbered(path, number)));
        files.map_while(|path| fs::read_to_string(path).ok()).collect()
    }

    /// The lines of a file, and of records what they say.
    fn messages(path: &Path) -> Vec<String> {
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
        assert!(log.has_unreported_loss() && !log.retry_loss_notice(Instant::now() + NOTICE_RETRY_INTERVAL));
        log.file = open(&path).unwrap();
        assert!(!log.retry_loss_notice(Instant::now()), "it was tried just now");
        log.append(b"5\n");
        assert!(!log.has_unreported_loss());
        let missing = "berth: 3 lines are missing here: No space left on device (os error 28)\n";
        assert_eq!(messages(&path), ["1", missing, "5"]);
        // A silent container has nothing to append.
        log.file = File::options().write(true).open("/dev/full").unwrap();
        log.append(b"6\n");
        log.file = open(&path).unwrap();
        assert!(log.retry_loss_notice(Instant::now() + NOTICE_RETRY_INTERVAL) && messages(&path).len() == 4);
        assert!(messages(&path)[3].contains("1 line is missing here"));
    }

    #[test]
    fn torn_record_counts_as_lost_and_corrupts_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "whole\ncu").unwrap();
        let mut log = LogFile::open(&path, None).unwrap();
        log.append(b"1\n");
        assert_eq!(messages(&path), ["whole", "cu", "1"]);
        // Takes a page, and then nothing.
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
        let before = |number| lines_before(&File::open(numbered(&path, number)).unwrap());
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
        // Of a keeper that did not live to note it.
        fs::write(&path, "6\n7\n").unwrap();
        LogFile::open(&path, limit).unwrap().append(b"8\n9\n");
        assert_eq!(lines_before(&File::open(&path).unwrap()), Some(8));
    }

    #[test]
    fn rotation_renames_full_files_and_drops_oldest() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let limit = |max_files| {
            Some(LogLimit {
                max_size: 4,
                max_files,
            })
        };
        let mut log = LogFile::open(&path, limit(3)).unwrap();
        for number in 0..7 {
            log.append(format!("{number}\n").as_bytes());
        }
        assert_eq!(contents(&path), ["6\n", "4\n5\n", "2\n3\n"]);
        // A batch over several files, after a restart.
        let mut log = LogFile::open(&path, limit(3)).unwrap();
        log.append(b"7\n8\n9\na\nb\n");
        assert_eq!(contents(&path), ["a\nb\n", "8\n9\n", "6\n7\n"]);
        let alone = dir.path().join("alone");
        let mut log = LogFile::open(&alone, limit(1)).unwrap();
        log.append(b"1\n2\n3\n");
        assert_eq!(contents(&alone), ["3\n"]);
        let mut endless = LogFile::open(&dir.path().join("endless"), None).unwrap();
        endless.append(b"1\n2\n3\n");
        assert_eq!(contents(&dir.path().join("endless")), ["1\n2\n3\n"]);
    }
}
