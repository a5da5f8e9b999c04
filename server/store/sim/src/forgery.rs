//! Simulates injected bugs in the WAL reader by rewriting invalid records so that the real reader accepts them.

use berth_replica::wal::{HEADER_BYTES, Header, Kind, RECORD_ALIGNMENT, Record, RecordPosition, write_record};

/// A parsed record and its offset.
struct RawRecord {
    offset: usize,
    synced: u32,
    record: Record,
}

/// Rewrites the records after the last complete batch as a valid batch; returns false if there are none. With
/// `damaged`, corrupt records are included too.
pub(crate) fn complete_torn_batch(bytes: &mut [u8], seed: u32, end: usize, damaged: bool) -> bool {
    let mut raws = Vec::new();
    let mut at = end;
    while let Some(raw) = read_raw_record(bytes, seed, at, damaged) {
        at += raw.record.disk_size();
        raws.push(raw);
    }
    let count = raws.len();
    for (number, raw) in raws.iter().enumerate() {
        let position = RecordPosition {
            seed,
            offset: u32::try_from(raw.offset).unwrap_or(u32::MAX),
            synced: raw.synced,
            last: number + 1 == count,
        };
        let mut out = Vec::new();
        write_record(&mut out, &raw.record, &position);
        if let Some(old) = bytes.get_mut(raw.offset..raw.offset + out.len()) {
            old.copy_from_slice(&out);
        }
    }
    count > 0
}

fn read_raw_record(bytes: &[u8], seed: u32, at: usize, damaged: bool) -> Option<RawRecord> {
    if !damaged {
        let header = Header::parse_at(bytes, seed, at)?;
        header.data(bytes, seed, at)?;
    }
    let header_bytes = bytes.get(at..at + HEADER_BYTES)?;
    let read_u32 = |at: usize| {
        let field = header_bytes.get(at..at + 4)?.first_chunk()?;
        Some(u32::from_le_bytes(*field))
    };
    let read_u64 = |at: usize| {
        let field = header_bytes.get(at..at + 8)?.first_chunk()?;
        Some(u64::from_le_bytes(*field))
    };
    let kind = match read_u32(16)? {
        1 => Kind::Entry,
        2 => Kind::HardState,
        3 => Kind::Snapshot,
        _ => return None,
    };
    let start = at + HEADER_BYTES;
    let length = usize::try_from(read_u32(8)?).ok()?;
    let data = bytes.get(start..start.checked_add(length)?)?.to_vec();
    bytes.get(start..start + length.next_multiple_of(RECORD_ALIGNMENT))?;
    Some(RawRecord {
        offset: at,
        synced: read_u32(12)?,
        record: Record {
            kind,
            index: read_u64(24)?,
            term: read_u64(32)?,
            data,
        },
    })
}
