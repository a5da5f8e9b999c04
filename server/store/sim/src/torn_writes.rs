//! Classifies where a crash tore a write, in the WAL or another file, for coverage reporting.

use berth_replica::wal::{self, HEADER_BYTES, RECORD_ALIGNMENT, TEMP_SEGMENT_NAME};
use std::collections::BTreeMap;
use std::path::Path;

/// Offsets of the length and flags fields in a WAL record header.
const LENGTH_OFFSET: usize = 8;
const FLAGS_OFFSET: usize = 20;

/// How many writes were cut off by simulated crashes, keyed by a label that says where the cut fell.
pub(crate) type TornWrites = BTreeMap<&'static str, u64>;

/// The coverage report's label for a write of which only the first `kept` bytes survived a crash; `None` if
/// all or none survived.
pub(crate) fn truncated_write_label(path: Option<&Path>, bytes: &[u8], kept: usize) -> Option<&'static str> {
    if kept == 0 || kept >= bytes.len() {
        return None;
    }
    match path {
        Some(path) if path.ends_with(TEMP_SEGMENT_NAME) => Some("torn: a temporary segment"),
        Some(path) if wal::parse_segment_number(path).is_some() => Some(torn_batch_label(bytes, kept)),
        Some(_) => Some("torn: a snapshot"),
        None => Some("torn: a file without a name"),
    }
}

/// The coverage report's label for a write to `path` of which only some disk sectors survived a crash.
pub(crate) fn lost_sectors_label(path: Option<&Path>) -> &'static str {
    match path {
        Some(path) if path.ends_with(TEMP_SEGMENT_NAME) => "torn: sectors of a temporary segment",
        Some(path) if wal::parse_segment_number(path).is_some() => "torn: sectors of a batch",
        Some(_) => "torn: sectors of a snapshot",
        None => "torn: sectors of a file without a name",
    }
}

fn read_u32(bytes: &[u8], at: usize) -> usize {
    let field = bytes.get(at..at + 4).and_then(|field| field.first_chunk());
    field.map_or(0, |field| usize::try_from(u32::from_le_bytes(*field)).unwrap_or(0))
}

/// The end of the last complete record within the first `kept` bytes of a batch, or `kept` if there is none.
pub(crate) fn last_complete_record_end(bytes: &[u8], kept: usize) -> usize {
    let (mut at, mut found) = (0, None);
    while at + HEADER_BYTES <= kept {
        at += HEADER_BYTES + read_u32(bytes, at + LENGTH_OFFSET).next_multiple_of(RECORD_ALIGNMENT);
        if at <= kept {
            found = Some(at);
        }
    }
    found.unwrap_or(kept)
}

/// Names the place where a crash cut off a WAL batch write after `kept` bytes, for the coverage report.
fn torn_batch_label(bytes: &[u8], kept: usize) -> &'static str {
    let mut at = 0;
    while at < bytes.len() {
        let last = read_u32(bytes, at + FLAGS_OFFSET) != 0;
        let data = at + HEADER_BYTES;
        let end = data + read_u32(bytes, at + LENGTH_OFFSET).next_multiple_of(RECORD_ALIGNMENT);
        if kept < data {
            return match (kept == at, last) {
                (true, _) => "torn: between two records",
                (false, true) => "torn: the header of a last record",
                (false, false) => "torn: the header of a record",
            };
        }
        if kept < end {
            return if last {
                "torn: the data of a last record"
            } else {
                "torn: the data of a record"
            };
        }
        at = end;
    }
    "torn: between two records"
}

#[cfg(test)]
mod tests {
    use super::{last_complete_record_end, truncated_write_label};
    use berth_replica::wal::{Kind, Record, RecordPosition, write_record};
    use std::path::Path;

    #[test]
    fn every_tear_offset_in_a_batch_has_a_label() {
        let mut batch = Vec::new();
        for last in [false, true] {
            let record = Record {
                kind: Kind::Entry,
                index: 1,
                term: 1,
                data: vec![7; 24],
            };
            let offset = u32::try_from(batch.len()).unwrap();
            let position = RecordPosition {
                seed: 1,
                offset,
                synced: 0,
                last,
            };
            write_record(&mut batch, &record, &position);
        }
        let path = Path::new("log/0000000000000001.wal");
        assert_eq!(
            [10, 64, 100, 128].map(|kept| last_complete_record_end(&batch, kept)),
            [10, 64, 64, 128]
        );
        let label = |kept| truncated_write_label(Some(path), &batch, kept);
        assert_eq!(label(0), None);
        assert_eq!(label(8), Some("torn: the header of a record"));
        assert_eq!(label(50), Some("torn: the data of a record"));
        assert_eq!(label(64), Some("torn: between two records"));
        assert_eq!(label(70), Some("torn: the header of a last record"));
        assert_eq!(label(110), Some("torn: the data of a last record"));
        assert_eq!(label(128), None);
        assert_eq!(
            truncated_write_label(Some(Path::new("log/prepare.tmp")), &batch, 9),
            Some("torn: a temporary segment")
        );
    }
}
