//! Snapshot retention: the latest two are kept, so that if the latest is unreadable, the previous one plus
//! the log reproduce the same state. A full disk gives up this fallback.

/// Number of snapshots to retain.
const RETAINED_SNAPSHOTS: usize = 2;

/// A log position: index and term. Later positions compare greater.
pub type LogPosition = (u64, u64);

/// The snapshots kept on disk, tracked by log position.
#[derive(Clone, Debug, Default)]
pub struct RetainedSnapshots {
    /// Log positions of the retained snapshots, oldest first.
    positions: Vec<LogPosition>,
    /// The log before this index was given up together with the older snapshots.
    given_up_before: u64,
}

impl RetainedSnapshots {
    /// Creates the list from the snapshots found on disk.
    pub fn new(found: impl IntoIterator<Item = LogPosition>) -> RetainedSnapshots {
        let mut kept: Vec<LogPosition> = found.into_iter().collect();
        kept.sort_unstable();
        RetainedSnapshots {
            positions: kept,
            given_up_before: 0,
        }
    }

    /// Formats a snapshot's name from its index and term.
    pub fn format_name((index, term): LogPosition) -> String {
        format!("{index:016x}-{term:016x}")
    }

    /// Parses the log position from a snapshot name; `None` for other names.
    pub fn parse_name(name: &str) -> Option<LogPosition> {
        let (index, term) = name.split_once('-')?;
        if index.len() != 16 || term.len() != 16 {
            return None;
        }
        Some((
            u64::from_str_radix(index, 16).ok()?,
            u64::from_str_radix(term, 16).ok()?,
        ))
    }

    /// Whether a snapshot exists at this position.
    pub fn contains(&self, position: LogPosition) -> bool {
        self.positions.contains(&position)
    }

    /// Records a snapshot that is durable under its final name; returns the snapshots to delete.
    pub fn add_and_prune(&mut self, position: LogPosition) -> Vec<LogPosition> {
        self.positions.push(position);
        self.positions.sort_unstable();
        let surplus = self.positions.len().saturating_sub(RETAINED_SNAPSHOTS);
        self.positions.drain(..surplus).collect()
    }

    /// Keeps only the newest snapshot and the log from there on; returns the snapshots to delete.
    pub fn give_up_fallback(&mut self) -> Vec<LogPosition> {
        let Some(&(newest, _)) = self.positions.last() else {
            return Vec::new();
        };
        self.given_up_before = newest;
        let older = self.positions.len() - 1;
        self.positions.drain(..older).collect()
    }

    /// Removes a snapshot from the list.
    pub fn remove(&mut self, position: LogPosition) {
        self.positions.retain(|kept| *kept != position);
    }

    /// The snapshot positions, newest first.
    pub fn newest_first(&self) -> Vec<LogPosition> {
        self.positions.iter().rev().copied().collect()
    }

    /// The first log index to keep: that of the older of the two retained snapshots. A single one falls back
    /// to the whole log, unless that was given up.
    pub fn first_index_to_keep(&self) -> u64 {
        let older = self.positions.len().checked_sub(RETAINED_SNAPSHOTS);
        older
            .map_or(0, |older| self.positions[older].0)
            .max(self.given_up_before)
    }
}

#[cfg(test)]
mod tests {
    use super::RetainedSnapshots;

    #[test]
    fn retains_two_snapshots_and_the_log_since_the_older_one() {
        let mut kept = RetainedSnapshots::new([(7, 1)]);
        assert_eq!(kept.first_index_to_keep(), 0);
        assert!(kept.add_and_prune((9, 1)).is_empty());
        assert_eq!(kept.first_index_to_keep(), 7);
        assert_eq!(kept.add_and_prune((12, 2)), [(7, 1)]);
        assert_eq!(kept.newest_first(), [(12, 2), (9, 1)]);
        kept.remove((12, 2));
        assert_eq!((kept.first_index_to_keep(), kept.contains((12, 2))), (0, false));
    }

    #[test]
    fn the_next_snapshot_brings_back_a_fallback_that_was_given_up() {
        let mut kept = RetainedSnapshots::new([(7, 1), (9, 1)]);
        assert_eq!(kept.give_up_fallback(), [(7, 1)]);
        assert_eq!(kept.first_index_to_keep(), 9);
        assert!(kept.add_and_prune((12, 1)).is_empty());
        assert_eq!(kept.first_index_to_keep(), 9);
        assert_eq!(kept.newest_first(), [(12, 1), (9, 1)]);
    }

    #[test]
    fn snapshot_names_round_trip_and_other_names_are_rejected() {
        assert_eq!(
            RetainedSnapshots::parse_name(&RetainedSnapshots::format_name((12, 300))),
            Some((12, 300))
        );
        for name in ["", "1-2", "manifest", "000000000000000g-0000000000000001"] {
            assert_eq!(RetainedSnapshots::parse_name(name), None, "{name}");
        }
    }
}
