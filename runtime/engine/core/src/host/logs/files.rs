//! Reads a rotated log, oldest file first: `NAME.2`, `NAME.1`, `NAME`. The keeper, which
//! writes the log, may rename and delete files concurrently.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_exec::{count_lines, freed_until, line_ends, lines_in_earlier_files};
use serde::{Deserialize, Serialize};

use super::disk_budget::{DiskReservation, MIN_BYTES_PER_FILE};
use super::{MAX_RECORD_BYTES, Record};
use crate::model::clock;

/// Block size for backward scans.
const BLOCK_BYTES: usize = 64 * 1024;

/// The maximum number of files in one log.
const MAX_FILES: usize = 1001;

/// The result of one read from a container's log files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// This many bytes were read from the current file.
    Bytes(usize),
    /// Reading continues in the next log file. Holds the number of lines lost to rotation in between.
    NextFile(u64),
    /// Reading continues after lines that were freed for a full disk. Holds the time of the next line.
    Freed(i64),
    /// The end of the log was reached; more may be written later.
    End,
}

/// Position of a line in a log. Stays valid when its file is renamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogPosition {
    inode: u64,
    /// The file's creation time in nanoseconds, to guard against inode reuse.
    made: i64,
    pub(super) offset: u64,
    /// The number of preceding log lines, if known.
    line: Option<u64>,
}

/// Where to start reading a container's log.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReadStart {
    /// Start at the oldest log line still on disk.
    First,
    /// Start N lines before the end of the log.
    Tail(u64),
    /// Start shortly before the first line with this timestamp. Lines written before the clock was set back
    /// may be skipped.
    Since(i64),
    /// Resume N lines after a saved log position. If that position still exists, reading starts there and the
    /// caller skips the N lines.
    After(LogPosition, u64),
}

/// The open files that are still to be read.
#[derive(Debug)]
pub(super) struct LogFiles {
    path: PathBuf,
    /// The log file being read.
    file: File,
    /// Read offset in the current file.
    position: u64,
    /// Log line number at `position`; `None` if unknown, as after a tail seek.
    line: Option<u64>,
    /// The log files to read after the current one, oldest first.
    next: VecDeque<File>,
    /// Whether to also read log files that later rotations create.
    follow: bool,
    reservation: DiskReservation,
    /// Number of requested lines that rotation deleted before reading began.
    missing: u64,
    /// Number of log lines lost because their files were closed unread to free disk space. Covers only files
    /// that lack the xattr recording their starting line number.
    dropped_lines: u64,
}

impl LogFiles {
    /// Opens all files of a log, positioned at `start`; `None` if there are none.
    pub(super) fn open(path: &Path, start: ReadStart, follow: bool) -> io::Result<Option<Self>> {
        let mut files = open_newest_first(path, None)?;

        // Drop the files that lie before `start`, and find the offset in the oldest one that is left.
        let mut position = 0;
        let mut line = None;
        let mut missing = 0;
        match start {
            ReadStart::First => {}
            ReadStart::Tail(lines) => position = skip_to_tail(&mut files, lines)?,
            ReadStart::Since(time) => position = skip_to_time(&mut files, time)?,
            ReadStart::After(saved, lines) => match find_file_with_position(&files, saved)? {
                Some(number) => {
                    files.truncate(number + 1);
                    position = saved.offset;
                    line = saved.line;
                }
                // Rotation has deleted that file, so reading starts with the oldest that is left.
                None => {
                    let first = files.last().and_then(lines_in_earlier_files);
                    missing = count_lost_lines(saved.line.map(|line| line + lines), first);
                }
            },
        }

        let Some(mut file) = files.pop() else {
            return Ok(None);
        };
        file.seek(SeekFrom::Start(position))?;
        if position == 0 {
            line = lines_in_earlier_files(&file);
        }
        // The search for the start has moved their offsets.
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

    /// Reads the next bytes, following rotation.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<ReadOutcome> {
        if self.missing > 0 {
            return Ok(ReadOutcome::NextFile(std::mem::take(&mut self.missing)));
        }

        // Open newly rotated log files now, before rotation can delete them ahead of a slow reader.
        self.retain_new_files()?;
        let mut count = self.file.read(buffer)?;
        if count == 0 && self.next.is_empty() {
            if self.file.metadata()?.len() < self.position {
                // The log file reached its size limit and was truncated, so read it again from the start.
                self.file.rewind()?;
                self.position = 0;
                let before = lines_in_earlier_files(&self.file);
                let missing = count_lost_lines(self.line, before);
                self.line = self.line.max(before);
                return Ok(ReadOutcome::NextFile(missing));
            }

            self.retain_new_files()?;
            if self.next.is_empty() {
                return Ok(ReadOutcome::End);
            }
            // The log was rotated. Read the old file once more, in case data was appended just before it was renamed.
            count = self.file.read(buffer)?;
        }

        // No record has a NUL, but a hole reads as such.
        if buffer[..count].contains(&0)
            && let Some(outcome) = self.skip_freed_lines()?
        {
            return Ok(outcome);
        }
        if count > 0 {
            self.position += count as u64;
            self.line = self.line.map(|line| line + line_ends(&buffer[..count]));
            return Ok(ReadOutcome::Bytes(count));
        }
        Ok(ReadOutcome::NextFile(self.advance()?))
    }

    /// Moves to the first whole line after the file's hole; `None` if the position is beyond that already.
    fn skip_freed_lines(&mut self) -> io::Result<Option<ReadOutcome>> {
        let end_of_hole = freed_until(&self.file)?;
        if end_of_hole <= self.position {
            return Ok(None);
        }

        let (position, time) = match find_next_full_line(&mut self.file, end_of_hole)? {
            Some(line) => line,
            None => (end_of_hole, modified_at(&self.file.metadata()?)),
        };
        self.position = self.file.seek(SeekFrom::Start(position))?;
        self.line = None;
        Ok(Some(ReadOutcome::Freed(time)))
    }

    /// The log position of the next unprocessed line, given that the last `unused` bytes read are
    /// unprocessed. Those bytes must begin a line.
    pub(super) fn log_position(&self, unused: usize) -> io::Result<LogPosition> {
        let file = self.file.metadata()?;
        Ok(LogPosition {
            inode: file.ino(),
            made: created_at(&file),
            offset: self.position - unused as u64,
            line: self.line,
        })
    }

    /// Opens newly rotated files, so that they stay readable after deletion. Deleted open files count against
    /// a disk budget; beyond it the oldest are dropped.
    pub(super) fn retain_new_files(&mut self) -> io::Result<()> {
        if !self.follow || !self.open_newer()? {
            return Ok(());
        }
        while !self.reservation.set(self.deleted_bytes()?) {
            // Stop at a log file that has not been deleted, because closing it would free no disk space.
            let Some(oldest) = self.next.front() else { break };
            if retained_size_if_deleted(oldest)? == 0 {
                break;
            }

            let Some(file) = self.next.pop_front() else { break };
            if lines_in_earlier_files(&file).is_none() {
                self.dropped_lines += count_lines(&file)?;
            }
        }
        Ok(())
    }

    /// Total size of the open files that have been deleted.
    fn deleted_bytes(&self) -> io::Result<u64> {
        std::iter::once(&self.file)
            .chain(&self.next)
            .map(retained_size_if_deleted)
            .sum()
    }

    /// Opens files newer than the last known one. Costs a single `stat` if the log has not rotated.
    fn open_newer(&mut self) -> io::Result<bool> {
        let known = device_and_inode(self.next.back().unwrap_or(&self.file))?;
        if fs::metadata(&self.path).is_ok_and(|newest| (newest.dev(), newest.ino()) == known) {
            return Ok(false);
        }
        let newer = open_newest_first(&self.path, Some(known))?;
        let found = !newer.is_empty();
        self.next.extend(newer.into_iter().rev());
        Ok(found)
    }

    /// Moves to the next file and returns the number of lines lost in between.
    fn advance(&mut self) -> io::Result<u64> {
        let Some(file) = self.next.pop_front() else {
            return Ok(0);
        };
        let first = lines_in_earlier_files(&file);
        if self.line.is_none() && first.is_some() && freed_until(&self.file)? == 0 {
            let before = lines_in_earlier_files(&self.file);
            self.line = before
                .map(|before| Ok::<_, io::Error>(before + count_lines(&self.file)?))
                .transpose()?;
        }
        let missing = count_lost_lines(self.line, first).max(std::mem::take(&mut self.dropped_lines));
        self.file = file;
        self.position = 0;
        self.line = first;
        if self.next.is_empty() {
            self.reservation.set(0);
        }
        Ok(missing)
    }
}

/// Number of log lines lost between the last line read and the next one available; 0 if unknown.
fn count_lost_lines(read: Option<u64>, next: Option<u64>) -> u64 {
    read.zip(next).map_or(0, |(read, next)| next.saturating_sub(read))
}

/// The size that a deleted but still open log file counts towards the disk limit; 0 if it is not deleted.
fn retained_size_if_deleted(file: &File) -> io::Result<u64> {
    let file = file.metadata()?;
    Ok(if file.nlink() == 0 {
        file.len().max(MIN_BYTES_PER_FILE)
    } else {
        0
    })
}

fn device_and_inode(file: &File) -> io::Result<(u64, u64)> {
    let metadata = file.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

fn created_at(file: &Metadata) -> i64 {
    // Some file systems have no creation time.
    file.created().map_or(0, clock::unix_nanos)
}

/// When a file was last written, in Unix nanoseconds.
pub(super) fn modified_at(file: &Metadata) -> i64 {
    file.modified().map_or(i64::MAX, clock::unix_nanos)
}

/// The time at which a log begins, if rotation or a full disk has deleted earlier lines.
pub(crate) fn rotated_until(path: &Path) -> io::Result<Option<i64>> {
    let mut files = open_newest_first(path, None)?;
    let Some(oldest) = files.last() else {
        return Ok(None);
    };
    if lines_in_earlier_files(oldest).unwrap_or(0) == 0 && freed_until(oldest)? == 0 {
        return Ok(None);
    }

    let modified = modified_at(&oldest.metadata()?);
    for file in files.iter_mut().rev() {
        if let Some((_, time)) = find_next_full_line(file, 0)? {
            return Ok(Some(time));
        }
    }
    Ok(Some(modified))
}

/// Index of the file that contains a position.
fn find_file_with_position(files: &[File], position: LogPosition) -> io::Result<Option<usize>> {
    for (number, file) in files.iter().enumerate() {
        let file = file.metadata()?;
        if (file.ino(), created_at(&file)) == (position.inode, position.made) && file.len() >= position.offset {
            return Ok(Some(number));
        }
    }
    Ok(None)
}

/// Opens all of a log's files, or those newer than `newer_than`, tolerating concurrent rotation.
pub(super) fn open_newest_first(path: &Path, newer_than: Option<(u64, u64)>) -> io::Result<Vec<File>> {
    let mut files: Vec<File> = Vec::new();
    let mut seen = Vec::new();
    let mut follows_gap = false;

    for number in 0..MAX_FILES {
        let opened = if number == 0 {
            File::open(path)
        } else {
            let mut name = OsString::from(path);
            name.push(format!(".{number}"));
            File::open(name)
        };
        let file = match opened {
            Ok(file) => file,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) if follows_gap => break,
            // Tolerate one gap in the numbered log files, which occurs while rotation renames them.
            Err(_) => {
                follows_gap = true;
                continue;
            }
        };
        follows_gap = false;

        let identity = device_and_inode(&file)?;
        if newer_than == Some(identity) {
            break;
        }
        match seen.iter().position(|known| *known == identity) {
            None => {
                seen.push(identity);
                files.push(file);
            }
            // This file was already opened under another name, so the log rotated during the scan.
            // The files opened after it are newer; leave them for the next scan.
            Some(index) => {
                seen.truncate(index + 1);
                files.truncate(index + 1);
            }
        }
    }
    Ok(files)
}

/// Keeps only the files with the last `lines` lines, and returns the start offset in the oldest.
fn skip_to_tail(files: &mut Vec<File>, mut lines: u64) -> io::Result<u64> {
    for number in 0..files.len() {
        let (start, missing) = find_tail_offset(&mut files[number], lines)?;
        if missing == 0 {
            files.truncate(number + 1);
            return Ok(start);
        }
        lines = missing;
    }
    Ok(0)
}

/// Drops the log files that contain only lines older than `time`. Returns the offset at which to start
/// reading the oldest remaining file.
fn skip_to_time(files: &mut Vec<File>, time: i64) -> io::Result<u64> {
    for number in 0..files.len() {
        if let Some(offset) = offset_before(&mut files[number], time)? {
            files.truncate(number + 1);
            return Ok(offset);
        }
    }
    Ok(0)
}

/// Offset of a log line older than `time`, not necessarily the last such line. Searches backwards in doubling
/// steps, which costs no more than reading from there to the end.
fn offset_before(file: &mut File, time: i64) -> io::Result<Option<u64>> {
    let end = file.seek(SeekFrom::End(0))?;
    let mut back = BLOCK_BYTES as u64;
    loop {
        let start = end.saturating_sub(back);
        let found = find_next_full_line(file, start)?.filter(|(_, written)| *written < time);
        if found.is_some() || start == 0 {
            return Ok(found.map(|(offset, _)| offset));
        }
        back *= 2;
    }
}

/// Offset and timestamp of the first complete line after `start`.
fn find_next_full_line(file: &mut File, start: u64) -> io::Result<Option<(u64, i64)>> {
    let start = start.max(freed_until(file)?);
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

/// Scans backwards for the offset of the last `lines` lines. Also returns how many more lines are needed if
/// the file has too few.
fn find_tail_offset(file: &mut File, lines: u64) -> io::Result<(u64, u64)> {
    let mut end = file.seek(SeekFrom::End(0))?;
    if lines == 0 {
        return Ok((end, 0));
    }
    // The final newline does not start a line.
    let mut missing = lines.saturating_add(1);
    let mut block = vec![0u8; BLOCK_BYTES];
    let first = freed_until(file)?;
    while end > first {
        let start = end.saturating_sub(BLOCK_BYTES as u64).max(first);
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
    // Count the file's first line too, which the scan for newlines misses.
    Ok((0, missing - 1))
}
