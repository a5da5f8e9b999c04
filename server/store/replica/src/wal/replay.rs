//! Replays WAL records into entries, their base snapshot position and the latest hard state.

use crate::codec::decode_shared_entry;
use crate::effect::SnapshotMeta;
use crate::wal::error::{WalError, corruption_error};
use crate::wal::record::{self, HEADER_BYTES, Kind};
use crate::wal::segment::{ScannedRecord, SegmentScan};
use crate::wal::tail::Tail;
use prost::bytes::Bytes;
use raft::eraftpb::{Entry, HardState};
use std::path::Path;

/// The replayed contents of a WAL.
#[derive(Debug, Default)]
pub struct ReplayedLog {
    /// The log entries, contiguous.
    pub entries: Vec<Entry>,
    /// Index and term of the leader's snapshot after which `entries` start, if one was installed.
    pub base: Option<(u64, u64)>,
    /// The latest hard state.
    pub hard_state: HardState,
}

/// The part of the log that follows a snapshot.
#[derive(Debug)]
pub struct LogSuffix {
    /// The entries after the snapshot.
    pub entries: Vec<Entry>,
    /// Whether a snapshot record must be appended before further entries, which would otherwise not be
    /// contiguous with the WAL.
    pub needs_snapshot_record: bool,
}

impl ReplayedLog {
    /// The last log index.
    pub fn last_index(&self) -> u64 {
        let base = self.base.map_or(0, |(index, _)| index);
        self.entries.last().map_or(base, |entry| entry.index)
    }

    /// Whether nothing was ever written.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.base.is_none() && self.hard_state == HardState::default()
    }

    /// Applies the records of the next segment, whose content is `bytes`. Entries before the index `needed_from` may be
    /// left without their data.
    pub fn apply(
        &mut self,
        path: &Path,
        bytes: &[u8],
        scan: &SegmentScan<'_>,
        needed_from: u64,
    ) -> Result<(), WalError> {
        if scan.tail == Tail::Damaged {
            let reason = "the last write is invalid in a way that no crash explains";
            return Err(corruption_error(path, scan.end, reason));
        }

        let is_needed = |record: &&ScannedRecord<'_>| record.kind == Kind::Entry && record.index >= needed_from;
        let first = scan
            .records
            .iter()
            .find(is_needed)
            .map_or(scan.end, |record| record.offset);
        let needed = Bytes::copy_from_slice(&bytes[first..scan.end]);
        scan.records.iter().try_for_each(|record| {
            let start = record.offset.checked_sub(first).map(|start| start + HEADER_BYTES);
            self.apply_record(
                path,
                record,
                start.map(|start| needed.slice(start..start + record.data.len())),
            )
        })
    }

    /// Applies one record. `data` is `None` for a record before the first needed entry; such an entry keeps only its
    /// index and term.
    fn apply_record(&mut self, path: &Path, scanned: &ScannedRecord<'_>, data: Option<Bytes>) -> Result<(), WalError> {
        let damaged = |reason| corruption_error(path, scanned.offset, reason);
        match scanned.kind {
            Kind::Entry => {
                let entry = match data {
                    Some(data) => decode_shared_entry(data).map_err(|_| damaged("the entry cannot be decoded"))?,
                    None => Entry {
                        index: scanned.index,
                        term: scanned.term,
                        ..Entry::default()
                    },
                };

                if (entry.index, entry.term) != (scanned.index, scanned.term) {
                    return Err(damaged("the entry does not match its record header"));
                }
                self.push(entry)
                    .map_err(|()| damaged("the entry is not contiguous with the log"))
            }

            Kind::HardState => {
                let state = record::read_hard_state(scanned.data);
                self.hard_state = state.ok_or_else(|| damaged("the hard state cannot be read"))?;
                Ok(())
            }
            Kind::Snapshot => {
                self.entries.clear();
                self.base = Some((scanned.index, scanned.term));
                Ok(())
            }
            Kind::Seal => Ok(()),
        }
    }

    /// Appends an entry, overwriting the log from its index on.
    fn push(&mut self, entry: Entry) -> Result<(), ()> {
        let first = match (self.entries.first(), self.base) {
            // A compacted log may start with an entry that was later overwritten, followed by replacement
            // entries that start at a lower index.
            (Some(first), None) => first.index.min(entry.index.max(1)),
            (Some(first), Some(_)) => first.index,
            (None, Some((index, _))) => index.saturating_add(1),
            // The log may start at any index, since earlier entries were compacted.
            (None, None) => entry.index.max(1),
        };
        if entry.index < first || entry.index > first.saturating_add(self.entries.len() as u64) {
            return Err(());
        }
        self.entries
            .truncate(usize::try_from(entry.index - first).map_err(|_| ())?);
        self.entries.push(entry);
        Ok(())
    }

    /// Returns the entries after the snapshot `meta`, or all entries if there is no snapshot. Fails with a
    /// reason if the log and the snapshot do not fit together.
    pub fn suffix_after(&mut self, meta: Option<&SnapshotMeta>) -> Result<LogSuffix, &'static str> {
        let first = self.entries.first().map(|entry| entry.index);
        let Some(meta) = meta else {
            let is_whole_log = self.base.is_none() && first.is_none_or(|first| first == 1);
            if !is_whole_log {
                return Err("the log starts after a missing snapshot");
            }
            return Ok(self.split_suffix(0));
        };

        if self.base.is_some_and(|(index, _)| index > meta.index) {
            return Err("the log continues from a newer snapshot that cannot be read");
        }
        if self.base == Some((meta.index, meta.term)) {
            return Ok(self.split_suffix(meta.index));
        }

        let empty_suffix = LogSuffix {
            entries: Vec::new(),
            needs_snapshot_record: true,
        };
        if self.last_index() < meta.index {
            return Ok(empty_suffix);
        }

        match self.entry_at(meta.index) {
            Some(entry) if entry.term == meta.term => Ok(self.split_suffix(meta.index)),
            // The terms differ, so discard the entries: they conflicted with the leader's log, which is why
            // the leader sent the snapshot.
            Some(_) => Ok(empty_suffix),
            None => Err("the log does not reach back to the snapshot"),
        }
    }

    fn entry_at(&self, index: u64) -> Option<&Entry> {
        let position = index.checked_sub(self.entries.first()?.index)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    fn split_suffix(&mut self, after: u64) -> LogSuffix {
        let skipped = self.entries.partition_point(|entry| entry.index <= after);
        LogSuffix {
            entries: self.entries.split_off(skipped),
            needs_snapshot_record: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReplayedLog;
    use crate::effect::SnapshotMeta;
    use raft::eraftpb::Entry;

    fn replay(base: Option<(u64, u64)>, entries: &[(u64, u64)]) -> Option<Vec<(u64, u64)>> {
        let mut replay = ReplayedLog {
            base,
            ..ReplayedLog::default()
        };
        for (index, term) in entries {
            let entry = Entry {
                index: *index,
                term: *term,
                ..Entry::default()
            };
            replay.push(entry).ok()?;
        }
        let kept = replay.entries.iter().map(|entry| (entry.index, entry.term));
        Some(kept.collect())
    }

    #[test]
    fn compacted_log_may_start_with_overwritten_entries() {
        // Scenario: the oldest remaining WAL segment starts at entry 10, and a new leader then overwrote the
        // log from entry 8 on.
        let cut = [(10, 1), (11, 1), (8, 2), (9, 2), (10, 2)];
        assert_eq!(replay(None, &cut), Some(vec![(8, 2), (9, 2), (10, 2)]));
        let mut kept = ReplayedLog {
            entries: vec![],
            ..ReplayedLog::default()
        };
        for (index, term) in [(10, 1), (8, 2), (9, 2)] {
            let entry = Entry {
                index,
                term,
                ..Entry::default()
            };
            kept.push(entry).expect("the entry is contiguous");
        }
        let meta = SnapshotMeta {
            index: 8,
            term: 2,
            ..SnapshotMeta::default()
        };
        assert_eq!(
            kept.suffix_after(Some(&meta))
                .expect("the log matches the snapshot")
                .entries
                .len(),
            1
        );
    }

    #[test]
    fn gaps_and_entries_covered_by_a_snapshot_are_rejected() {
        assert_eq!(replay(None, &[(10, 1), (12, 1)]), None);
        assert_eq!(replay(None, &[(0, 1)]), None);
        assert_eq!(replay(Some((9, 1)), &[(10, 1), (9, 2)]), None);
        assert_eq!(replay(Some((9, 1)), &[(11, 1)]), None);
    }
}
