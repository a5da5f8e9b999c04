//! When to take a snapshot and how much of the log to keep behind it.

use crate::config::Limits;

/// A smaller keyspace does not delay a snapshot.
const SMALL_STATE_BYTES: u64 = 1 << 20;

/// Where the entries since the last snapshot take room.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LogStorage {
    /// In the files and in memory, where other members may need them.
    Memory,
    /// On the disk alone.
    Files,
}

impl LogStorage {
    /// A snapshot is written whole. So that of a large keyspace of v3 waits until the entries weigh this much, and the disk writes
    /// a few times what clients do, not thousands of times. A small entry weighs about twice what it takes in the files.
    pub(crate) fn snapshot_threshold(self, state_bytes: u64) -> u64 {
        match self {
            _ if state_bytes <= SMALL_STATE_BYTES => 0,
            LogStorage::Memory => state_bytes / 4,
            LogStorage::Files => state_bytes.saturating_mul(2),
        }
    }
}

/// The snapshots of one replica: never two at a time.
pub(crate) struct SnapshotScheduler {
    entry_interval: u64,
    max_bytes: u64,
    /// The index of the newest one, durable or given up.
    last: u64,
    /// Bytes applied since the last one was begun.
    bytes: u64,
    /// Bytes applied since the member started.
    pub(crate) total_bytes: u64,
    /// The one being written.
    writing: Option<u64>,
}

impl SnapshotScheduler {
    pub(crate) fn new(limits: &Limits, last: u64) -> SnapshotScheduler {
        SnapshotScheduler {
            entry_interval: limits.snapshot_count.max(1),
            max_bytes: limits.log_bytes,
            last,
            bytes: 0,
            total_bytes: 0,
            writing: None,
        }
    }

    /// An entry of this size was applied.
    pub(crate) fn record_applied(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total_bytes += bytes;
    }

    pub(crate) fn backlog(&self) -> u64 {
        self.writing.map_or(0, |_| self.bytes)
    }

    /// Whether to take one at this applied index, after many entries that are [`LogStorage::snapshot_threshold`] it or after many bytes; it counts as
    /// begun then.
    pub(crate) fn start_if_due(&mut self, applied: u64, min_bytes: u64) -> bool {
        let many = applied >= self.last.saturating_add(self.entry_interval) && self.bytes >= min_bytes;
        let large = applied > self.last && self.bytes > self.max_bytes;
        let due = self.writing.is_none() && (many || large);
        if due {
            self.writing = Some(applied);
            self.bytes = 0;
        }
        due
    }

    /// The one being written is done with, well or not. False if it is not the one that was begun.
    pub(crate) fn finish(&mut self, index: u64) -> bool {
        let expected = self.writing.take_if(|writing| *writing == index).is_some();
        if expected {
            self.last = self.last.max(index);
        }
        expected
    }

    /// This member's state jumped to a snapshot that is durable already.
    pub(crate) fn record_installed(&mut self, index: u64) {
        self.last = self.last.max(index);
    }
}

/// The last log index that may go in a cluster of several once a snapshot at `snapshot` is durable. Everyone keeps `catch_up`
/// entries for a member that comes back; a leader keeps all that its slowest follower lacks, be it as much as came while an
/// snapshot was on its way to it. What lies before `affordable` goes in any case.
pub(crate) fn compaction_index(snapshot: u64, slowest: Option<u64>, min_index: u64, catch_up: u64) -> u64 {
    let wanted = match slowest {
        // Half of the spare entries are kept even if all are up to date: who restarts now lacks what follows.
        Some(matched) => matched.min(snapshot.saturating_sub(catch_up / 2)),
        None => snapshot.saturating_sub(catch_up),
    };
    wanted.max(min_index).min(snapshot)
}

#[cfg(test)]
mod tests {
    use super::{LogStorage, SnapshotScheduler, compaction_index};
    use crate::config::Limits;

    fn snapshots(log_bytes: u64) -> SnapshotScheduler {
        let limits = Limits {
            snapshot_count: 100,
            log_bytes,
            ..Limits::default()
        };
        SnapshotScheduler::new(&limits, 50)
    }

    #[test]
    fn snapshots_start_after_enough_entries_and_one_at_a_time() {
        let mut snapshots = snapshots(u64::MAX);
        assert!(!snapshots.start_if_due(149, 0));
        assert!(snapshots.start_if_due(150, 0));
        assert!(!snapshots.start_if_due(400, 0));
        assert!(!snapshots.finish(149));
        assert!(snapshots.finish(150));
        assert!(snapshots.start_if_due(400, 0));
    }

    #[test]
    fn snapshot_starts_after_enough_bytes() {
        let mut snapshots = snapshots(1_000);
        snapshots.record_applied(1_000);
        assert!(!snapshots.start_if_due(51, 0));
        snapshots.record_applied(1);
        assert!(!snapshots.start_if_due(50, 0), "nothing new");
        assert!(snapshots.start_if_due(51, 0));
        assert!(snapshots.finish(51));
        assert!(!snapshots.start_if_due(52, 0));
    }

    #[test]
    fn large_state_defers_snapshot_in_proportion_to_size() {
        let mut snapshots = snapshots(100 << 20);
        snapshots.record_applied(9 << 20);
        assert!(!snapshots.start_if_due(1_000, LogStorage::Memory.snapshot_threshold(40 << 20)));
        snapshots.record_applied(1 << 20);
        assert!(!snapshots.start_if_due(1_000, LogStorage::Files.snapshot_threshold(6 << 20)));
        assert_eq!(LogStorage::Files.snapshot_threshold(1 << 20), 0);
        assert!(
            snapshots.start_if_due(1_000, LogStorage::Memory.snapshot_threshold(40 << 20))
                && snapshots.finish(1_000)
        );
        snapshots.record_applied(101 << 20);
        assert!(
            snapshots.start_if_due(1_001, 2 << 30),
            "the log has its own bound"
        );
    }

    #[test]
    fn retains_entries_for_lagging_followers() {
        assert_eq!(compaction_index(1_000, None, 0, 100), 900);
        assert_eq!(compaction_index(1_000, Some(920), 0, 100), 920);
        assert_eq!(compaction_index(1_000, Some(10), 0, 100), 10);
        assert_eq!(compaction_index(1_000, Some(1_000), 0, 100), 950);
        assert_eq!(compaction_index(50, None, 0, 100), 0);
    }

    #[test]
    fn retention_is_capped_by_log_size_limit() {
        assert_eq!(compaction_index(1_000, Some(10), 400, 100), 400);
        assert_eq!(compaction_index(1_000, None, 990, 100), 990);
        assert_eq!(compaction_index(1_000, None, 1_200, 100), 1_000);
    }
}
