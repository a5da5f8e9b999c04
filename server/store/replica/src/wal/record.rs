//! The WAL record format: a header with two checksums, then data. Checksums are seeded per segment and cover
//! the offset, so a record is valid only at the offset and in the segment instance it was written for.

use crate::effect::SnapshotMeta;
use raft::eraftpb::HardState;

/// Size of a record header: header checksum, data checksum, length, synced offset, kind, flags (4 bytes
/// each), index, term (8 each).
pub const HEADER_BYTES: usize = 40;

/// Record alignment, which reduces the offsets to check when searching for a record.
pub const RECORD_ALIGNMENT: usize = 8;

/// Flags the last record of a batch; a batch without it is incomplete and is discarded.
const FLAG_LAST_IN_BATCH: u32 = 1;

const HARD_STATE_BYTES: usize = 24;

/// The record type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A log entry.
    Entry,
    /// Raft's hard state: the current term, vote and commit index.
    HardState,
    /// A marker that a snapshot replaces all log entries before this record.
    Snapshot,
    /// Marks the segment as complete and durable; the log continues in the next one.
    Seal,
}

impl Kind {
    fn type_code(self) -> u32 {
        match self {
            Kind::Entry => 1,
            Kind::HardState => 2,
            Kind::Snapshot => 3,
            Kind::Seal => 4,
        }
    }
}

/// A record to write.
#[derive(Debug)]
pub struct Record {
    /// The record type.
    pub kind: Kind,
    /// The log index of an entry or snapshot record.
    pub index: u64,
    /// The term of an entry or snapshot record.
    pub term: u64,
    /// The payload, which depends on the record type.
    pub data: Vec<u8>,
}

impl Record {
    /// Creates a hard state record: term, vote and commit index.
    pub fn hard_state(state: &HardState) -> Record {
        let mut data = Vec::with_capacity(HARD_STATE_BYTES);
        for number in [state.term, state.vote, state.commit] {
            data.extend_from_slice(&number.to_le_bytes());
        }
        Record {
            kind: Kind::HardState,
            index: 0,
            term: 0,
            data,
        }
    }

    /// Creates a snapshot record, which replaces all earlier entries.
    pub fn snapshot(meta: &SnapshotMeta) -> Record {
        Record {
            kind: Kind::Snapshot,
            index: meta.index,
            term: meta.term,
            data: Vec::new(),
        }
    }

    /// Creates the seal record that ends a segment.
    pub fn seal() -> Record {
        Record {
            kind: Kind::Seal,
            index: 0,
            term: 0,
            data: Vec::new(),
        }
    }

    /// The record's size on disk.
    pub fn disk_size(&self) -> usize {
        disk_size(self.data.len())
    }
}

/// Decodes the payload of a hard state record.
pub(super) fn read_hard_state(data: &[u8]) -> Option<HardState> {
    let whole: &[u8; HARD_STATE_BYTES] = data.try_into().ok()?;
    Some(HardState {
        term: u64_at(whole, 0)?,
        vote: u64_at(whole, 8)?,
        commit: u64_at(whole, 16)?,
    })
}

/// The on-disk size of a record with this payload length.
pub(super) fn disk_size(data: usize) -> usize {
    HEADER_BYTES + data.next_multiple_of(RECORD_ALIGNMENT)
}

/// A record's position in its segment and batch.
#[derive(Clone, Copy, Debug)]
pub struct RecordPosition {
    /// The per-segment initial value for the record's checksum.
    pub seed: u32,
    /// The record's offset in the segment.
    pub offset: u32,
    /// The offset up to which the segment had been fsynced before this record's batch was written.
    pub synced: u32,
    /// Whether this is the last record of its batch.
    pub last: bool,
}

/// Appends the encoded record to `out`.
pub fn write(out: &mut Vec<u8>, record: &Record, position: &RecordPosition) {
    let start = out.len();
    let length = u32::try_from(record.data.len()).expect("an entry is bounded far below 4 GiB");
    let padding = record.data.len().next_multiple_of(RECORD_ALIGNMENT) - record.data.len();
    let initial = initial_crc(position.seed, position.offset);
    let data_crc = crc32c::crc32c_append(
        crc32c::crc32c_append(initial, &record.data),
        &[0; RECORD_ALIGNMENT][..padding],
    );
    out.extend_from_slice(&[0; 4]);
    let flags = if position.last { FLAG_LAST_IN_BATCH } else { 0 };
    for number in [data_crc, length, position.synced, record.kind.type_code(), flags] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&record.index.to_le_bytes());
    out.extend_from_slice(&record.term.to_le_bytes());
    let crc = crc32c::crc32c_append(initial, &out[start + 4..]);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(&record.data);
    out.resize(out.len() + padding, 0);
}

fn initial_crc(seed: u32, offset: u32) -> u32 {
    crc32c::crc32c_append(seed, &offset.to_le_bytes())
}

/// A record header with a verified checksum.
#[derive(Debug)]
pub struct Header {
    data_crc: u32,
    /// The length of the payload, without its padding.
    pub(super) length: usize,
    /// The offset up to which the segment had been fsynced before this record's batch was written.
    pub synced: usize,
    /// The numeric record type.
    pub kind: u32,
    flags: u32,
    /// The log index of an entry or snapshot record.
    pub index: u64,
    /// The term of an entry or snapshot record.
    pub term: u64,
}

impl Header {
    /// Parses the header at `offset`; `None` if no record starts there.
    pub fn parse_at(segment: &[u8], seed: u32, offset: usize) -> Option<Header> {
        let bytes = segment.get(offset..offset.checked_add(HEADER_BYTES)?)?;
        let kind = u32_at(bytes, 16)?;
        // Zeroed space is never a record, even if the checksum matches.
        if kind == 0 {
            return None;
        }
        let crc = crc32c::crc32c_append(initial_crc(seed, u32::try_from(offset).ok()?), &bytes[4..]);
        if crc != u32_at(bytes, 0)? {
            return None;
        }
        Some(Header {
            data_crc: u32_at(bytes, 4)?,
            length: usize::try_from(u32_at(bytes, 8)?).ok()?,
            synced: usize::try_from(u32_at(bytes, 12)?).ok()?,
            kind,
            flags: u32_at(bytes, 20)?,
            index: u64_at(bytes, 24)?,
            term: u64_at(bytes, 32)?,
        })
    }

    /// The record's payload; `None` if it is corrupt.
    pub fn data<'a>(&self, segment: &'a [u8], seed: u32, offset: usize) -> Option<&'a [u8]> {
        let start = offset.checked_add(HEADER_BYTES)?;
        let padded = segment.get(start..offset.checked_add(disk_size(self.length))?)?;
        let crc = crc32c::crc32c_append(initial_crc(seed, u32::try_from(offset).ok()?), padded);
        if crc != self.data_crc {
            return None;
        }
        padded.get(..self.length)
    }

    /// The record's size on disk.
    pub fn disk_size(&self) -> usize {
        disk_size(self.length)
    }

    /// The record type and whether it ends a batch; `None` if written by a newer version.
    pub fn parse_kind(&self) -> Option<(Kind, bool)> {
        let kind = match self.kind {
            1 => Kind::Entry,
            2 => Kind::HardState,
            3 => Kind::Snapshot,
            4 => Kind::Seal,
            _ => return None,
        };
        (self.flags & !FLAG_LAST_IN_BATCH == 0).then_some((kind, self.flags == FLAG_LAST_IN_BATCH))
    }
}

/// Reads a little-endian `u32` at an offset.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..at + 4)?.try_into().ok()?;
    Some(u32::from_le_bytes(bytes))
}

/// Reads a little-endian `u64` at an offset.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes = bytes.get(at..at + 8)?.try_into().ok()?;
    Some(u64::from_le_bytes(bytes))
}
