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

use super::descriptors::lasting;
use crate::log::{LineCount, Lines, Stream, ends, rfc3339};

/// The permission bits of a new log.
const MODE: u32 = 0o640;

/// How often a log that lacks lines tries to say so while its container is silent. Without room each try may take the disk some
/// time.
const AGAIN: Duration = Duration::from_secs(1);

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
    lost: Option<Lost>,
}

/// Lines that could not be written.
#[derive(Debug)]
struct Lost {
    lines: u64,
    reason: io::Error,
    tried: Instant,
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
            lines: limit.map(|_| LineCount::of(&file, size)).unwrap_or_default(),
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
        let (mut begun, mut place) = (0, 0);
        let mut taken = self.size;
        for record in records.split_inclusive(|byte| *byte == b'\n') {
            if taken >= limit.max_size {
                self.write(&records[begun..place]);
                begun = place;
                if self.size >= limit.max_size {
                    self.next_file(limit);
                }
                taken = self.size;
            }
            place += record.len();
            taken += u64::try_from(record.len()).unwrap_or(u64::MAX);
        }
        self.write(&records[begun..]);
    }

    /// Whether lines are missing of which the log does not tell yet.
    pub(super) fn lacks_lines(&self) -> bool {
        self.lost.is_some()
    }

    /// Tells of missing lines, if that was not tried just now. False while it is still to be done.
    pub(super) fn settle(&mut self, now: Instant) -> bool {
        if self.lost.as_ref().is_some_and(|lost| now < lost.tried + AGAIN) {
            return false;
        }
        // Nobody reads one that was removed.
        self.tell_lost() || self.file.metadata().is_ok_and(|found| found.nlink() == 0)
    }

    fn write(&mut self, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        if self.tell_lost() {
            self.lost = self.put(records).err();
        } else if let Some(lost) = &mut self.lost {
            lost.lines += ends(records);
        }
    }

    /// Puts a record in the place of the missing ones. False while there is no room for it.
    fn tell_lost(&mut self) -> bool {
        let Some(mut lost) = self.lost.take() else {
            return true;
        };
        let (are, reason) = (
            if lost.lines == 1 { "line is" } else { "lines are" },
            &lost.reason,
        );
        let text = format!("berth: {} {are} missing here: {reason}\n", lost.lines);
        let mut record = Vec::new();
        Lines::new(Stream::Stderr).push(text.as_bytes(), &rfc3339(SystemTime::now()), &mut record);
        let told = self.put(&record).is_ok();
        if !told {
            lost.tried = Instant::now();
            self.lost = Some(lost);
        }
        told
    }

    /// Writes records as far as there is room. The error has those that are lost, the one that was cut too.
    fn put(&mut self, records: &[u8]) -> Result<(), Lost> {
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
            self.lines.here += end as u64 + ends(whole);
        }
        result.map_err(|reason| Lost {
            lines: ends(rest),
            reason,
            tried: Instant::now(),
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
    fn next_file(&mut self, limit: LogLimit) {
        if limit.max_files < 2 {
            // Without room for another one it is emptied.
            if self.replace().is_err() && self.file.set_len(0).is_ok() {
                self.begin(self.lines.next(&self.file));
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
        self.begin(lines);
        Ok(())
    }

    /// The file is an empty one.
    fn begin(&mut self, lines: LineCount) {
        (self.lines, self.size, self.torn) = (lines, 0, false);
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if self.limit.is_some() {
            self.lines.keep(&self.file);
        }
    }
}

fn open(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(MODE);
    // What is no file must not hold all others up.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = options.custom_flags(flags.bits().cast_signed()).open(path)?;
    Ok(lasting(file.into()).into())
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
    fn told(path: &Path) -> Vec<String> {
        let said = |line: &str| {
            let record: serde_json::Value = serde_json::from_str(line).ok()?;
            Some(record.get("log")?.as_str()?.to_owned())
        };
        let text = fs::read_to_string(path).unwrap();
        text.lines()
            .map(|line| said(line).unwrap_or_else(|| line.to_owned()))
            .collect()
    }

    #[test]
    fn a_log_tells_of_lines_that_found_no_room() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("log");
        let mut log = LogFile::open(&path, None).unwrap();
        log.append(b"1\n");
        log.file = File::options().write(true).open("/dev/full").unwrap();
        log.append(b"2\n3\n");
        log.append(b"4\n");
        assert!(log.lacks_lines() && !log.settle(Instant::now() + AGAIN));
        log.file = open(&path).unwrap();
        assert!(!log.settle(Instant::now()), "it was tried just now");
        log.append(b"5\n");
        assert!(!log.lacks_lines());
        let missing = "berth: 3 lines are missing here: No space left on device (os error 28)\n";
        assert_eq!(told(&path), ["1", missing, "5"]);
        // A silent container has nothing to append.
        log.file = File::options().write(true).open("/dev/full").unwrap();
        log.append(b"6\n");
        log.file = open(&path).unwrap();
        assert!(log.settle(Instant::now() + AGAIN) && told(&path).len() == 4);
        assert!(told(&path)[3].contains("1 line is missing here"));
    }

    #[test]
    fn a_record_that_was_cut_is_one_of_the_lost_and_spoils_no_other() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("log");
        fs::write(&path, "whole\ncu").unwrap();
        let mut log = LogFile::open(&path, None).unwrap();
        log.append(b"1\n");
        assert_eq!(told(&path), ["whole", "cu", "1"]);
        // Takes a page, and then nothing.
        let (_reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::NONBLOCK).unwrap();
        let room = rustix::pipe::fcntl_setpipe_size(&writer, 4096).unwrap();
        log.file = File::from(writer);
        log.append("12345\n".repeat(room).as_bytes());
        assert_eq!(log.lost.as_ref().unwrap().lines, (room - room / 6) as u64);
        assert_eq!(log.torn, room % 6 > 0);
    }

    #[test]
    fn each_file_knows_how_many_lines_there_were_before() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("log");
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
    fn full_files_are_renamed_and_the_oldest_goes() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("log");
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
        let alone = place.path().join("alone");
        let mut log = LogFile::open(&alone, limit(1)).unwrap();
        log.append(b"1\n2\n3\n");
        assert_eq!(contents(&alone), ["3\n"]);
        let mut endless = LogFile::open(&place.path().join("endless"), None).unwrap();
        endless.append(b"1\n2\n3\n");
        assert_eq!(contents(&place.path().join("endless")), ["1\n2\n3\n"]);
    }
}
