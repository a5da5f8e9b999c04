//! The WAL segment format: the header, and scanning the records.

use crate::wal::error::{WalError, corruption_error};
use crate::wal::record::{Header, Kind, RECORD_ALIGNMENT, u32_at, u64_at};
use crate::wal::tail::{self, Tail};
use std::path::{Path, PathBuf};

/// Size of a segment header: magic (8 bytes), version, checksum (4 each), segment number, salt (8 each).
pub const SEGMENT_HEADER_BYTES: usize = 32;

const MAGIC: &[u8; 8] = b"BERTHLOG";

/// Format version of segments and records. Any other version is rejected.
pub const SEGMENT_VERSION: u32 = 1;

/// Maximum size of a segment when reading. Segments are 16 MiB, and grow beyond that only to hold a larger entry.
pub const MAX_SEGMENT_BYTES: u64 = 64 << 20;

/// Encodes a segment header. The salt is random, so a client cannot store a value that passes for a record.
pub fn encode_segment_header(number: u64, salt: u64) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&SEGMENT_VERSION.to_le_bytes());
    bytes[16..24].copy_from_slice(&number.to_le_bytes());
    bytes[24..32].copy_from_slice(&salt.to_le_bytes());
    let crc = crc32c::crc32c(&bytes);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// The seed for the checksums of a segment's records.
pub fn checksum_seed(header: &[u8]) -> u32 {
    crc32c::crc32c(header)
}

/// The path of a segment.
pub fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.wal"))
}

/// Parses the segment number from a file name; `None` for other files.
pub fn parse_segment_number(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?.strip_suffix(".wal")?;
    u64::from_str_radix(name, 16)
        .ok()
        .filter(|_| name.len() == 16)
        .filter(|number| *number > 0)
}

/// Whether all bytes are zero.
pub fn is_all_zeros(bytes: &[u8]) -> bool {
    // Comparing slices is faster than comparing byte by byte.
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

/// Validates a segment header and returns the checksum seed.
pub fn check_header(path: &Path, number: u64, bytes: &[u8]) -> Result<u32, WalError> {
    let damaged = |reason| corruption_error(path, 0, reason);
    let stored = bytes
        .get(..SEGMENT_HEADER_BYTES)
        .ok_or_else(|| damaged("no segment header"))?;
    if &stored[..8] != MAGIC {
        return Err(damaged("not a log segment"));
    }
    let version = u32_at(stored, 8).unwrap_or(0);
    if version != SEGMENT_VERSION {
        return Err(WalError::Version {
            path: path.to_path_buf(),
            found: version.into(),
            supported: SEGMENT_VERSION.into(),
        });
    }
    let salt = u64_at(stored, 24).unwrap_or(0);
    if u64_at(stored, 16) != Some(number) || stored != encode_segment_header(number, salt) {
        return Err(damaged("the header does not match this segment"));
    }
    Ok(checksum_seed(stored))
}

/// A record read from a segment, with its offset.
#[derive(Debug)]
pub struct ScannedRecord<'a> {
    /// The record type.
    pub kind: Kind,
    /// The log index of an entry or snapshot record.
    pub index: u64,
    /// The term of an entry or snapshot record.
    pub term: u64,
    /// The WAL record's payload; its format depends on the record type.
    pub data: &'a [u8],
    /// The record's offset in the segment.
    pub offset: usize,
}

/// The result of scanning a segment.
#[derive(Debug)]
pub struct SegmentScan<'a> {
    /// The records of all complete batches, in order.
    pub records: Vec<ScannedRecord<'a>>,
    /// The end offset of the last complete batch.
    pub end: usize,
    /// Whether the segment is sealed, so the log continues in the next one.
    pub sealed: bool,
    /// What follows the last complete batch.
    pub tail: Tail,
    /// Whether the segment contains any record, even a partially written one.
    pub used: bool,
}

/// Scans a segment. Fails if a later record shows that data after the last complete batch had been synced.
pub fn scan<'a>(path: &Path, seed: u32, bytes: &'a [u8]) -> Result<SegmentScan<'a>, WalError> {
    let mut scan = SegmentScan {
        records: Vec::new(),
        end: SEGMENT_HEADER_BYTES,
        sealed: false,
        tail: Tail::Empty,
        used: false,
    };

    let mut batch = Vec::new();
    let mut at = SEGMENT_HEADER_BYTES;
    while !scan.sealed
        && let Some(header) = Header::parse_at(bytes, seed, at)
        && let Some(data) = header.data(bytes, seed, at)
    {
        let Some((kind, ends_batch)) = header.parse_kind() else {
            return Err(WalError::Record {
                path: path.to_path_buf(),
                offset: at as u64,
                kind: header.kind,
            });
        };

        batch.push(ScannedRecord {
            kind,
            index: header.index,
            term: header.term,
            data,
            offset: at,
        });
        at += header.disk_size();

        // A batch is atomic, so its records count only once the last of them has been read.
        if ends_batch {
            scan.records.append(&mut batch);
            scan.end = at;
            scan.sealed = kind == Kind::Seal;
        }
    }

    scan.used = at > SEGMENT_HEADER_BYTES;
    if scan.sealed || is_all_zeros(bytes.get(scan.end..).unwrap_or_default()) {
        return Ok(scan);
    }

    check_later_records(path, seed, bytes, &mut scan)?;
    scan.tail = if tail::may_be_torn(bytes, seed, at) {
        Tail::Torn
    } else {
        Tail::Damaged
    };
    Ok(scan)
}

fn check_later_records(path: &Path, seed: u32, bytes: &[u8], scan: &mut SegmentScan<'_>) -> Result<(), WalError> {
    for offset in (scan.end..bytes.len()).step_by(RECORD_ALIGNMENT) {
        if let Some(header) = Header::parse_at(bytes, seed, offset) {
            scan.used = true;
            if header.synced > scan.end && header.synced <= offset {
                return Err(corruption_error(
                    path,
                    scan.end,
                    "no valid record, but later records show that this offset was synced",
                ));
            }
        }
    }
    Ok(())
}
