//! Opens the WAL: reads the segments in order and classifies them as sealed, current or preallocated.

use crate::wal::error::{WalError, corruption_error};
use crate::wal::files::Files;
use crate::wal::journal::{Journal, SealedSegment, Segment};
use crate::wal::record::HEADER_BYTES;
use crate::wal::replay::ReplayedLog;
use crate::wal::segment::{self, MAX_SEGMENT_BYTES, SegmentScan};
use crate::wal::spare::{self, SpareSegment, TEMP_SEGMENT_NAME};
use crate::wal::tail::Tail;
use std::collections::VecDeque;
use std::path::Path;

/// The result of opening the WAL.
#[derive(Debug)]
pub struct OpenedJournal<F: Files> {
    /// The WAL, ready for appending.
    pub journal: Journal<F>,
    /// The log entries and hard state read from the WAL.
    pub replay: ReplayedLog,
    /// Preallocated segments, in order of use.
    pub spares: VecDeque<SpareSegment<F::File>>,
    /// The number of the next segment to allocate.
    pub next: u64,
}

/// Opens the WAL in `dir`. It may be missing only for a new (`fresh`) member. Entries before the index
/// `needed_from` may lack their data, so recovery then needs a snapshot at that index.
pub fn open<F: Files>(
    files: F,
    dir: &Path,
    segment_bytes: u64,
    fresh: bool,
    needed_from: u64,
) -> Result<OpenedJournal<F>, F::Error> {
    // Remove a partially created segment left by a previous run.
    files.remove(&dir.join(TEMP_SEGMENT_NAME))?;

    let mut reader = Reader::new(&files, dir, segment_bytes);
    reader.read_all(fresh, needed_from)?;
    let Reader {
        replay,
        older,
        current,
        spares,
        next_number: next,
        ..
    } = reader;

    // Without an unsealed segment, the log is new.
    let (current, next) = match current {
        Some(current) => (current, next),
        None => (
            Segment::new(dir, spare::preallocate(&files, dir, next, segment_bytes)?),
            next + 1,
        ),
    };

    // Sync what was just read: after a process crash, the data and directory entries may exist only in the page cache.
    files.sync_all(&current.file, &current.path)?;
    files.sync_dir(dir)?;

    Ok(OpenedJournal {
        journal: Journal::new(files, dir, segment_bytes, older, current, &replay),
        replay,
        spares,
        next,
    })
}

struct Reader<'a, F: Files> {
    files: &'a F,
    dir: &'a Path,
    segment_bytes: u64,
    replay: ReplayedLog,
    older: VecDeque<SealedSegment>,
    current: Option<Segment<F::File>>,
    /// Where the newest sealed segment has its seal.
    seal_offset: usize,
    spares: VecDeque<SpareSegment<F::File>>,
    next_number: u64,
}

impl<'a, F: Files> Reader<'a, F> {
    fn new(files: &'a F, dir: &'a Path, segment_bytes: u64) -> Reader<'a, F> {
        Reader {
            files,
            dir,
            segment_bytes,
            replay: ReplayedLog::default(),
            older: VecDeque::new(),
            current: None,
            seal_offset: 0,
            spares: VecDeque::new(),
            next_number: 1,
        }
    }

    fn read_all(&mut self, fresh: bool, needed_from: u64) -> Result<(), F::Error> {
        let paths = self.files.list(self.dir)?;
        let numbered = paths
            .iter()
            .filter_map(|path| segment::parse_segment_number(path).map(|number| (number, path)));
        let mut previous = None;
        for (number, path) in numbered {
            if previous.is_some_and(|previous| number != previous + 1) {
                return Err(corruption_error(path, 0, "a segment before this one is missing").into());
            }
            previous = Some(number);
            self.read(number, path, needed_from)?;
        }
        if previous.is_none() && !fresh {
            return Err(corruption_error(self.dir, 0, "this member's log is missing").into());
        }

        // A segment is sealed only once the next one exists.
        if let Some(last) = self.older.back().filter(|_| self.current.is_none()) {
            let reason = "the segment after this one is missing";
            return Err(corruption_error(&last.path, self.seal_offset, reason).into());
        }
        Ok(())
    }

    /// Reads the next segment in order. Sealed ones and the first unsealed one, which becomes `current`, are replayed.
    /// Any later one must be unused, and is kept as a spare or removed.
    fn read(&mut self, number: u64, path: &Path, needed_from: u64) -> Result<(), F::Error> {
        let bytes = self.files.read(path, MAX_SEGMENT_BYTES)?;
        if self.current.is_some() && segment::is_all_zeros(&bytes) {
            return self.files.remove(path);
        }

        let seed = segment::check_header(path, number, &bytes)?;
        let scan = segment::scan(path, seed, &bytes)?;
        let file = self.files.open(path)?;

        if let Some(current) = &self.current {
            if scan.used {
                let reason = "the log continues in the next segment, but this one is not sealed";
                return Err(corruption_error(&current.path, current.offset, reason).into());
            }
            let spare = SpareSegment { number, file, seed };
            return self.keep_or_remove_spare(spare, path, &scan, bytes.len());
        }

        self.check_nothing_is_missing(number, path, &scan, bytes.len() as u64)?;
        self.replay.apply(path, &bytes, &scan, needed_from)?;
        self.next_number = number + 1;
        let max_index = scan.records.iter().map(|record| record.index).max().unwrap_or(0);

        if scan.sealed {
            // After a process crash, the seal may exist only in the page cache.
            self.files.sync_data(&file, path)?;
            self.seal_offset = scan.end - HEADER_BYTES;
            self.older.push_back(SealedSegment {
                path: path.to_path_buf(),
                max_index,
            });
            return Ok(());
        }

        self.erase_torn_write(path, &file, &scan, bytes.len() as u64)?;
        self.current = Some(Segment {
            path: path.to_path_buf(),
            file,
            seed,
            offset: scan.end,
            synced: scan.end,
            max_index,
        });
        Ok(())
    }

    /// Fails on a segment that shows a loss which no crash explains. `truncate` at the error's offset accepts the loss.
    fn check_nothing_is_missing(
        &self,
        number: u64,
        path: &Path,
        scan: &SegmentScan<'_>,
        length: u64,
    ) -> Result<(), WalError> {
        // A segment has its full length before its first write.
        let is_short = length < self.segment_bytes;
        if is_short && scan.tail == Tail::Torn {
            return Err(corruption_error(path, scan.end, "the file was cut short"));
        }

        // A segment is deleted only once a later one is in use.
        if !is_short && !scan.used && number > 1 && self.older.is_empty() {
            return Err(corruption_error(
                path,
                scan.end,
                "the segment before this one is missing",
            ));
        }
        Ok(())
    }

    /// Zeroes the remains of a torn write, so that they are not mistaken for records once the log grows to that offset.
    fn erase_torn_write(
        &self,
        path: &Path,
        file: &F::File,
        scan: &SegmentScan<'_>,
        length: u64,
    ) -> Result<(), F::Error> {
        if scan.tail == Tail::Torn {
            tracing::warn!(
                segment = %path.display(),
                offset = scan.end,
                "removing the unfinished last write of the log"
            );
            self.files.write_zeros(file, path, scan.end as u64, length)?;
        }
        self.files.write_zeros(file, path, length, self.segment_bytes)
    }

    fn keep_or_remove_spare(
        &mut self,
        spare: SpareSegment<F::File>,
        path: &Path,
        scan: &SegmentScan<'_>,
        length: usize,
    ) -> Result<(), F::Error> {
        if spare.number != self.next_number || scan.tail != Tail::Empty || (length as u64) < self.segment_bytes {
            return self.files.remove(path);
        }
        self.next_number = spare.number + 1;
        self.spares.push_back(spare);
        Ok(())
    }
}
