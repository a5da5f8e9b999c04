//! The WAL writer: numbered fixed-size segments, written in batches with one write and one sync each.
//!
//! Batches are atomic and never span segments. A segment starts with the current hard state, so that older
//! segments can be deleted, and ends with a seal record, so that truncation of an older segment is detected.
//!
//! Only a later record shows that a batch was synced. So a log that falls idle gets a *confirmation*, a repeat of the
//! hard state. Without it, the next start could take damage in the last batch for a torn write, and discard it.

use crate::codec::{MAX_ENTRY_BYTES, encode_entry};
use crate::effect::SnapshotMeta;
use crate::input::Millis;
use crate::wal::error::WalError;
use crate::wal::files::Files;
use crate::wal::record::{self, HEADER_BYTES, Kind, Record, RecordPosition};
use crate::wal::replay::ReplayedLog;
use crate::wal::segment::{self, SEGMENT_HEADER_BYTES};
use crate::wal::spare::SpareSegment;
use crate::wal::tail::SECTOR_BYTES;
use raft::eraftpb::{Entry, HardState};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

/// Space reserved at the end of a segment for the seal record.
const SEAL_RECORD_BYTES: usize = HEADER_BYTES;

/// Size of the hard state record at the start of a segment.
const HARD_STATE_BYTES: usize = HEADER_BYTES + 24;

/// Every batch leaves space for its confirmation and for the seal, so that a full disk cannot prevent either.
const TRAILER_BYTES: usize = HARD_STATE_BYTES + SEAL_RECORD_BYTES;

/// The largest sector of common disks. Only a stop or a long pause spends that much on a confirmation.
const BLOCK_BYTES: usize = 4096;

/// A pause that is this long is rare enough for that: it adds at most 35 MB to the log in a day.
const LONG_PAUSE_MS: Millis = 10_000;

/// The last batch is confirmed after this long without a write. A client that awaits each response is faster.
pub const CONFIRMATION_DELAY_MS: Millis = 50;

/// A confirmation is synced after this long without a write. Until then, it can share the next batch's sync.
pub const CONFIRMATION_SYNC_DELAY_MS: Millis = 1_000;

/// Supplies the next preallocated segment; if none can be created in time, the write that needs it fails.
type SegmentSupplier<'a, F> = dyn FnMut() -> Result<SpareSegment<<F as Files>::File>, <F as Files>::Error> + 'a;

/// The open WAL of a running member.
#[derive(Debug)]
pub struct Journal<F: Files> {
    files: F,
    dir: PathBuf,
    segment_bytes: usize,
    /// Sealed segments, oldest first.
    older: VecDeque<SealedSegment>,
    current: Segment<F::File>,
    hard_state: HardState,
    /// The index of the last Raft log entry in the WAL.
    last: u64,
    /// Whether no record shows yet that the last batch was synced.
    needs_confirmation: bool,
    /// The offset in the current segment after which only confirmations follow.
    batch_end: usize,
    buffer: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct SealedSegment {
    pub(super) path: PathBuf,
    /// The highest log index in the segment.
    pub(super) max_index: u64,
}

#[derive(Debug)]
pub(super) struct Segment<F> {
    pub(super) path: PathBuf,
    pub(super) file: F,
    pub(super) seed: u32,
    /// The byte offset in the segment file at which the next batch of records is written.
    pub(super) offset: usize,
    /// The offset up to which the segment is synced.
    pub(super) synced: usize,
    pub(super) max_index: u64,
}

impl<F> Segment<F> {
    pub(super) fn new(dir: &Path, spare: SpareSegment<F>) -> Segment<F> {
        Segment {
            path: segment::path(dir, spare.number),
            file: spare.file,
            seed: spare.seed,
            offset: SEGMENT_HEADER_BYTES,
            synced: SEGMENT_HEADER_BYTES,
            max_index: 0,
        }
    }

    /// Whether the segment contains only its header and no records yet.
    fn is_empty(&self) -> bool {
        self.offset == SEGMENT_HEADER_BYTES
    }
}

impl<F: Files> Journal<F> {
    pub(super) fn new(
        files: F,
        dir: &Path,
        segment_bytes: u64,
        older: VecDeque<SealedSegment>,
        current: Segment<F::File>,
        replay: &ReplayedLog,
    ) -> Journal<F> {
        let segment_bytes = usize::try_from(segment_bytes).unwrap_or(usize::MAX);
        // A crash may have come before the confirmation. If it did not, a second one does no harm where it fits.
        let needs_confirmation = !current.is_empty() && current.offset + TRAILER_BYTES <= segment_bytes;
        Journal {
            files,
            dir: dir.to_path_buf(),
            segment_bytes,
            older,
            batch_end: current.offset,
            current,
            hard_state: replay.hard_state.clone(),
            last: replay.last_index(),
            needs_confirmation,
            buffer: Vec::new(),
        }
    }

    /// Whether at least half of the current segment is free.
    pub fn is_half_free(&self) -> bool {
        self.current.offset <= self.segment_bytes / 2
    }

    /// The largest batch that needs no segment beyond the current one and, if there is one, a spare.
    pub fn max_batch_bytes(&self, has_spare: bool) -> usize {
        let used = if has_spare { 0 } else { self.current.offset };
        self.segment_bytes.saturating_sub(used)
    }

    /// The size of the segments that [`Journal::compact`] can drop if the log is needed from index `keep_from` on.
    pub fn bytes_before(&self, keep_from: u64) -> u64 {
        let segments = self.older.iter().take_while(|sealed| sealed.max_index < keep_from);
        segments.count() as u64 * self.segment_bytes as u64
    }

    /// The segment directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes one batch: an optional snapshot record that invalidates all earlier entries, the entries, and
    /// the hard state.
    pub fn append(
        &mut self,
        next_segment: &mut SegmentSupplier<'_, F>,
        meta: Option<&SnapshotMeta>,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        must_sync: bool,
    ) -> Result<(), F::Error> {
        let after = meta.map_or(self.last, |meta| meta.index);
        if let Some(first) = entries.first().filter(|entry| entry.index > after + 1) {
            return Err(WalError::Gap {
                after,
                found: first.index,
            }
            .into());
        }
        // With space for a snapshot and a hard state.
        let mut records = Vec::with_capacity(entries.len() + 2);
        records.extend(meta.map(Record::snapshot));
        for entry in entries {
            records.push(entry_record(entry)?);
        }
        self.write_records(next_segment, records, hard_state)?;
        self.last = entries.last().map_or(after, |entry| entry.index);
        if must_sync {
            self.sync()?;
        }
        Ok(())
    }

    /// Writes records as one batch, splitting it only if it exceeds a segment. The new term and vote then go
    /// in the first batch and the new commit index in the last, so that every prefix is a recoverable state.
    fn write_records(
        &mut self,
        next_segment: &mut SegmentSupplier<'_, F>,
        mut records: Vec<Record>,
        hard_state: Option<&HardState>,
    ) -> Result<(), F::Error> {
        // Leave space for two hard states: the one that starts a segment, and the batch's own.
        let capacity = self.segment_bytes - SEGMENT_HEADER_BYTES - TRAILER_BYTES - 2 * HARD_STATE_BYTES;
        let mut size: usize = records.iter().map(Record::disk_size).sum();
        let needs_split = |size: usize, records: &[Record]| size > capacity && records.len() > 1;

        if needs_split(size, &records)
            && let Some(state) = hard_state
        {
            let with_old_commit = HardState {
                commit: self.hard_state.commit,
                ..state.clone()
            };
            self.write_batch(next_segment, &[Record::hard_state(&with_old_commit)])?;
            self.hard_state = with_old_commit;
        }

        while needs_split(size, &records) {
            let mut bytes = 0;
            let fitting = records.iter().take_while(|record| {
                bytes += record.disk_size();
                bytes <= capacity
            });
            // A record that exceeds a segment is written alone, and the segment grows to hold it.
            let rest = records.split_off(fitting.count().max(1));
            self.write_batch(next_segment, &records)?;
            size -= records.iter().map(Record::disk_size).sum::<usize>();
            records = rest;
        }

        records.extend(hard_state.map(Record::hard_state));
        if !records.is_empty() {
            self.write_batch(next_segment, &records)?;
        }
        if let Some(state) = hard_state {
            self.hard_state = state.clone();
        }
        Ok(())
    }

    fn write_batch(&mut self, next_segment: &mut SegmentSupplier<'_, F>, records: &[Record]) -> Result<(), F::Error> {
        let size: usize = records.iter().map(Record::disk_size).sum();
        if !self.current.is_empty() && self.current.offset + size + TRAILER_BYTES > self.segment_bytes {
            self.rotate_segment(next_segment)?;
        }

        self.needs_confirmation = true;
        if self.current.is_empty() {
            let hard_state = Record::hard_state(&self.hard_state);
            self.write_to_current(std::iter::once(&hard_state).chain(records))?;
        } else {
            self.write_to_current(records.iter())?;
        }
        self.batch_end = self.current.offset;
        Ok(())
    }

    fn write_to_current<'a>(&mut self, records: impl Iterator<Item = &'a Record>) -> Result<(), F::Error> {
        let Segment {
            path,
            file,
            seed,
            offset,
            synced,
            max_index,
        } = &mut self.current;
        self.buffer.clear();
        let mut records = records.peekable();
        while let Some(next) = records.next() {
            let position = RecordPosition {
                seed: *seed,
                offset: offset_u32(*offset + self.buffer.len()),
                synced: offset_u32(*synced),
                last: records.peek().is_none(),
            };
            record::write(&mut self.buffer, next, &position);
            *max_index = (*max_index).max(next.index);
        }
        self.files.append(file, path, &self.buffer, *offset as u64)?;
        *offset += self.buffer.len();
        Ok(())
    }

    /// Seals and syncs the current segment, then switches to the next.
    fn rotate_segment(&mut self, next_segment: &mut SegmentSupplier<'_, F>) -> Result<(), F::Error> {
        let spare = next_segment()?;
        self.write_to_current(std::iter::once(&Record::seal()))?;
        self.sync_current()?;
        let next = Segment::new(&self.dir, spare);
        let sealed = std::mem::replace(&mut self.current, next);
        self.older.push_back(SealedSegment {
            path: sealed.path,
            max_index: sealed.max_index,
        });
        Ok(())
    }

    fn sync(&mut self) -> Result<(), F::Error> {
        if self.current.synced < self.current.offset {
            self.sync_current()?;
        }
        Ok(())
    }

    fn sync_current(&mut self) -> Result<(), F::Error> {
        self.files.sync_data(&self.current.file, &self.current.path)?;
        self.current.synced = self.current.offset;
        Ok(())
    }

    /// Confirms the last batch once that is due. `idle_ms` is the time since the last [`Journal::append`].
    pub fn confirm_if_idle(&mut self, idle_ms: Millis) -> Result<(), F::Error> {
        if idle_ms >= LONG_PAUSE_MS {
            self.confirm_durably(BLOCK_BYTES)
        } else if idle_ms >= CONFIRMATION_SYNC_DELAY_MS {
            self.confirm_durably(SECTOR_BYTES)
        } else if idle_ms >= CONFIRMATION_DELAY_MS {
            self.write_confirmation()
        } else {
            Ok(())
        }
    }

    /// Confirms the last batch for a clean stop. Never waits for disk space.
    pub fn confirm_last_batch(&mut self) -> Result<(), F::Error> {
        self.confirm_durably(BLOCK_BYTES)
    }

    /// A disk that loses the `unit` of bytes in which the batch ends would lose a confirmation there too. So it is
    /// repeated until one lies in the next unit, if the segment has one.
    fn confirm_durably(&mut self, unit: usize) -> Result<(), F::Error> {
        self.write_confirmation()?;

        let end = self.batch_end.next_multiple_of(unit) + HARD_STATE_BYTES;
        let repeats = end.saturating_sub(self.current.offset).div_ceil(HARD_STATE_BYTES);
        let fits = self.current.offset + repeats * HARD_STATE_BYTES + TRAILER_BYTES <= self.segment_bytes;
        if repeats > 0 && fits && !self.current.is_empty() {
            self.write_to_current(std::iter::repeat_n(&Record::hard_state(&self.hard_state), repeats))?;
        }
        self.sync()
    }

    fn write_confirmation(&mut self) -> Result<(), F::Error> {
        if !std::mem::take(&mut self.needs_confirmation) {
            return Ok(());
        }
        self.sync()?;
        self.write_to_current(std::iter::once(&Record::hard_state(&self.hard_state)))
    }

    /// Drops the oldest segments whose entry indexes are all `< keep_from` and `<= through`, and returns
    /// their paths, which the caller must pass to [`remove_segment`] in order, now or later. The entry at a
    /// snapshot's index is kept, because its term shows whether the log matches the snapshot.
    pub fn compact(&mut self, through: u64, keep_from: u64) -> Result<Vec<PathBuf>, F::Error> {
        let done = self
            .older
            .iter()
            .take_while(|sealed| sealed.max_index < keep_from && sealed.max_index <= through)
            .count();
        // Delete nothing while the current segment is empty: it must hold a copy of the hard state first.
        if done == 0 || self.current.is_empty() {
            return Ok(Vec::new());
        }
        self.sync()?;
        Ok(self.older.drain(..done).map(|sealed| sealed.path).collect())
    }
}

/// Durably removes the oldest segment, so that a crash cannot leave a gap in the segment sequence.
pub fn remove_segment<F: Files>(files: &F, dir: &Path, segment: &Path) -> Result<(), F::Error> {
    files.remove(segment)?;
    files.sync_dir(dir)
}

/// Converts a segment offset to `u32`; segments are at most `MAX_SEGMENT_BYTES`.
fn offset_u32(offset: usize) -> u32 {
    u32::try_from(offset).unwrap_or(u32::MAX)
}

fn entry_record(entry: &Entry) -> Result<Record, WalError> {
    let data = encode_entry(entry);
    if data.len() > MAX_ENTRY_BYTES {
        return Err(WalError::TooLarge {
            index: entry.index,
            bytes: data.len(),
            limit: MAX_ENTRY_BYTES,
        });
    }
    Ok(Record {
        kind: Kind::Entry,
        index: entry.index,
        term: entry.term,
        data,
    })
}
