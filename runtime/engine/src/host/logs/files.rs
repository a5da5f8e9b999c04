//! The files of one log, oldest first: `NAME.2`, `NAME.1`, `NAME`. The keeper renames full ones while they are read, and removes
//! the oldest.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_exec::{count_lines, line_ends, lines_before};
use serde::{Deserialize, Serialize};

use super::disk_budget::{DiskReservation, MIN_BYTES_PER_FILE};
use super::{MAX_RECORD_BYTES, Record};
use crate::model::clock;

/// How much of a file is searched at a time.
const BLOCK_BYTES: usize = 64 * 1024;

/// Files of one log that are looked for; a log has no more.
const MAX_FILES: usize = 1001;

/// What a read came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// So many bytes of the same file.
    Bytes(usize),
    /// The next bytes are another file's, and so many lines between the two are gone.
    NextFile(u64),
    /// There is no more at present.
    End,
}

/// Where a line of a log begins. It holds as long as its file is there, under whichever name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogPosition {
    inode: u64,
    /// When the file was made, in nanoseconds: the number of one that is gone is soon another one's.
    made: i64,
    pub(super) offset: u64,
    /// How many lines the log had before, where that is known.
    line: Option<u64>,
}

/// Where to begin.
#[derive(Debug, Clone, Copy)]
pub(super) enum Start {
    /// With the first line that is kept.
    First,
    /// With the last so many lines.
    Tail(u64),
    /// Not long before the first line of this time. Lines from before the clock was set back may be passed over.
    Since(i64),
    /// So many lines after a place; the reader has to leave them out itself, if it is there.
    After(LogPosition, u64),
}

/// The open files that are still to be read.
#[derive(Debug)]
pub(super) struct LogFiles {
    path: PathBuf,
    /// The one that is being read.
    file: File,
    /// Bytes of it that have been read.
    position: u64,
    /// The lines of the log up to there. None where that is not known, as after a search for the last lines.
    line: Option<u64>,
    /// Those after it.
    next: VecDeque<File>,
    /// Files that come later belong to it as well.
    follow: bool,
    reservation: DiskReservation,
    /// Lines that are gone before the first one that is read.
    missing: u64,
    /// Lines of files that were given up, if nothing else tells how many there were.
    dropped_lines: u64,
}

impl LogFiles {
    /// Opens all of them; none when there is no log.
    pub(super) fn open(path: &Path, start: Start, follow: bool) -> io::Result<Option<Self>> {
        let mut files = newest_first(path, None)?;
        let (mut position, mut line, mut missing) = (0, None, 0);
        match start {
            Start::First => {}
            Start::Tail(lines) => position = skip_to_tail(&mut files, lines)?,
            Start::Since(time) => position = skip_to_time(&mut files, time)?,
            Start::After(saved, lines) => match find(&files, saved)? {
                Some(number) => {
                    files.truncate(number + 1);
                    (position, line) = (saved.offset, saved.line);
                }
                None => {
                    let first = files.last().and_then(lines_before);
                    missing = line_gap(saved.line.map(|line| line + lines), first);
                }
            },
        }
        let Some(mut file) = files.pop() else {
            return Ok(None);
        };
        file.seek(SeekFrom::Start(position))?;
        if position == 0 {
            line = lines_before(&file);
        }
        for file in &mut files {
            file.rewind()?;
        }
        Ok(Some(Self {
            path: path.to_owned(),
            file,
            position,
            line,
            next: files.into_iter().rev().collect(),
            follow,
            reservation: DiskReservation::default(),
            missing,
            dropped_lines: 0,
        }))
    }

    /// Reads what comes next.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<ReadOutcome> {
        if self.missing > 0 {
            return Ok(ReadOutcome::NextFile(std::mem::take(&mut self.missing)));
        }
        // Whoever reads slowly may be overtaken, too.
        self.retain_new_files()?;
        let mut count = self.file.read(buffer)?;
        if count == 0 && self.next.is_empty() {
            if self.file.metadata()?.len() < self.position {
                // It was full, and has been emptied.
                self.file.rewind()?;
                self.position = 0;
                let before = lines_before(&self.file);
                let missing = line_gap(self.line, before);
                self.line = self.line.max(before);
                return Ok(ReadOutcome::NextFile(missing));
            }
            self.retain_new_files()?;
            if self.next.is_empty() {
                return Ok(ReadOutcome::End);
            }
            // What was written between the last read and the renaming.
            count = self.file.read(buffer)?;
        }
        if count > 0 {
            self.position += count as u64;
            self.line = self.line.map(|line| line + line_ends(&buffer[..count]));
            return Ok(ReadOutcome::Bytes(count));
        }
        Ok(ReadOutcome::NextFile(self.advance()?))
    }

    /// Where the last so many bytes that were read begin. There must be whole lines before them only.
    pub(super) fn log_position(&self, unused: usize) -> io::Result<LogPosition> {
        let file = self.file.metadata()?;
        Ok(LogPosition {
            inode: file.ino(),
            made: created_at(&file),
            offset: self.position - unused as u64,
            line: self.line,
        })
    }

    /// Opens what has come since the last look, so that it is still there when it is wanted. Files that are removed meanwhile go on to
    /// take room on the disk, of which there is only so much for that: then the oldest are given up.
    pub(super) fn retain_new_files(&mut self) -> io::Result<()> {
        if !self.follow || !self.open_newer()? {
            return Ok(());
        }
        while !self.reservation.set(self.deleted_bytes()?) {
            // What still has its name takes no room of its own.
            if self
                .next
                .front()
                .map(retained_size)
                .transpose()?
                .unwrap_or_default()
                == 0
            {
                break;
            }
            let Some(file) = self.next.pop_front() else { break };
            if lines_before(&file).is_none() {
                self.dropped_lines += count_lines(&file)?;
            }
        }
        Ok(())
    }

    /// What the removed ones take.
    fn deleted_bytes(&self) -> io::Result<u64> {
        std::iter::once(&self.file)
            .chain(&self.next)
            .map(retained_size)
            .sum()
    }

    /// Files that have come after the last one that is known. As long as that is the newest, this costs one look at its name.
    fn open_newer(&mut self) -> io::Result<bool> {
        let known = identity(self.next.back().unwrap_or(&self.file))?;
        if fs::metadata(&self.path).is_ok_and(|newest| (newest.dev(), newest.ino()) == known) {
            return Ok(false);
        }
        let newer = newest_first(&self.path, Some(known))?;
        let found = !newer.is_empty();
        self.next.extend(newer.into_iter().rev());
        Ok(found)
    }

    /// Begins with the next file. How many lines between the two are gone.
    fn advance(&mut self) -> io::Result<u64> {
        let Some(file) = self.next.pop_front() else {
            return Ok(0);
        };
        let first = lines_before(&file);
        if self.line.is_none() && first.is_some() {
            let before = lines_before(&self.file);
            self.line = before
                .map(|before| Ok::<_, io::Error>(before + count_lines(&self.file)?))
                .transpose()?;
        }
        let missing = line_gap(self.line, first).max(std::mem::take(&mut self.dropped_lines));
        (self.file, self.position, self.line) = (file, 0, first);
        if self.next.is_empty() {
            self.reservation.set(0);
        }
        Ok(missing)
    }
}

/// How many lines there are between the last one that was read and the first one that comes.
fn line_gap(read: Option<u64>, next: Option<u64>) -> u64 {
    read.zip(next).map_or(0, |(read, next)| next.saturating_sub(read))
}

/// What a file takes on the disk that only its readers keep there.
fn retained_size(file: &File) -> io::Result<u64> {
    let file = file.metadata()?;
    Ok(if file.nlink() == 0 {
        file.len().max(MIN_BYTES_PER_FILE)
    } else {
        0
    })
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

fn created_at(file: &Metadata) -> i64 {
    // Some file systems do not know.
    file.created().map_or(0, clock::nanos)
}

/// Which of the files has a place.
fn find(files: &[File], position: LogPosition) -> io::Result<Option<usize>> {
    for (number, file) in files.iter().enumerate() {
        let file = file.metadata()?;
        if (file.ino(), created_at(&file)) == (position.inode, position.made) && file.len() >= position.offset
        {
            return Ok(Some(number));
        }
    }
    Ok(None)
}

/// All that are there, or those that are newer than one, while the keeper may rename them.
fn newest_first(path: &Path, newer_than: Option<(u64, u64)>) -> io::Result<Vec<File>> {
    let mut files: Vec<File> = Vec::new();
    let mut seen = Vec::new();
    let mut holes = 0;
    for number in 0..MAX_FILES {
        let opened = if number == 0 {
            File::open(path)
        } else {
            let mut name = OsString::from(path);
            name.push(format!(".{number}"));
            File::open(name)
        };
        match opened {
            Ok(file) => {
                holes = 0;
                let identity = identity(&file)?;
                if newer_than == Some(identity) {
                    break;
                }
                match seen.iter().position(|known| *known == identity) {
                    None => {
                        seen.push(identity);
                        files.push(file);
                    }
                    // It was renamed meanwhile, and what was met since is newer: that is for the next look.
                    Some(index) => {
                        seen.truncate(index + 1);
                        files.truncate(index + 1);
                    }
                }
            }
            // While files are renamed one name is free.
            Err(error) if error.kind() == io::ErrorKind::NotFound && holes == 0 => holes = 1,
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) => return Err(error),
        }
    }
    Ok(files)
}

/// Leaves those that have the last lines. Gives the place in the first of them where these begin.
fn skip_to_tail(files: &mut Vec<File>, mut lines: u64) -> io::Result<u64> {
    for number in 0..files.len() {
        let (start, missing) = tail_start(&mut files[number], lines)?;
        if missing == 0 {
            files.truncate(number + 1);
            return Ok(start);
        }
        lines = missing;
    }
    Ok(0)
}

/// Leaves those that have lines of a time or later. Gives a place in the first of them before these.
fn skip_to_time(files: &mut Vec<File>, time: i64) -> io::Result<u64> {
    for number in 0..files.len() {
        if let Some(offset) = offset_before(&mut files[number], time)? {
            files.truncate(number + 1);
            return Ok(offset);
        }
    }
    Ok(0)
}

/// Where a line begins that is earlier than a time; none if all are later. Each step back from the end is as long as all before it, so
/// that the way costs no more than reading what comes after it.
fn offset_before(file: &mut File, time: i64) -> io::Result<Option<u64>> {
    let end = file.seek(SeekFrom::End(0))?;
    let mut back = BLOCK_BYTES as u64;
    loop {
        let start = end.saturating_sub(back);
        let found = line_after(file, start)?.filter(|(_, written)| *written < time);
        if found.is_some() || start == 0 {
            return Ok(found.map(|(offset, _)| offset));
        }
        back *= 2;
    }
}

/// The first whole line after a place, and when it was written.
fn line_after(file: &mut File, start: u64) -> io::Result<Option<(u64, i64)>> {
    file.seek(SeekFrom::Start(start))?;
    let mut reader = BufReader::new(file).take(2 * MAX_RECORD_BYTES as u64);
    let mut offset = start;
    if start > 0 {
        offset += reader.skip_until(b'\n')? as u64;
    }
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line)?;
    let written = serde_json::from_slice::<Record<'_>>(&line).ok();
    let written = written.and_then(|record| clock::parse_rfc3339(&record.time));
    Ok(written.map(|written| (offset, written)))
}

/// Where the last `lines` lines of a file begin, found by reading backwards, and how many lines it lacks.
fn tail_start(file: &mut File, lines: u64) -> io::Result<(u64, u64)> {
    let mut end = file.seek(SeekFrom::End(0))?;
    if lines == 0 {
        return Ok((end, 0));
    }
    // The newline that ends the last line begins none.
    let mut missing = lines.saturating_add(1);
    let mut block = vec![0u8; BLOCK_BYTES];
    while end > 0 {
        let start = end.saturating_sub(BLOCK_BYTES as u64);
        let size = usize::try_from(end - start).unwrap_or(BLOCK_BYTES);
        file.seek(SeekFrom::Start(start))?;
        file.read_exact(&mut block[..size])?;
        let newlines = block[..size].iter().enumerate().rev();
        for (index, _) in newlines.filter(|(_, byte)| **byte == b'\n') {
            missing -= 1;
            if missing == 0 {
                return Ok((start + index as u64 + 1, 0));
            }
        }
        end = start;
    }
    // The first line of a file has no newline before it.
    Ok((0, missing - 1))
}
