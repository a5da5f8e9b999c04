//! When to take a snapshot, and how much of the log to retain afterwards.

use crate::config::Limits;

/// Up to this keyspace size, the number of applied entries is enough to trigger a snapshot. A larger keyspace
/// also requires a minimum number of log bytes.
const SMALL_KEYSPACE_BYTES: u64 = 1 << 20;

/// Applied entries stay in memory up to this size, or that of the state within the limit. A member that returns
/// and lacks more gets a snapshot, which is then the smaller transfer.
pub(crate) const MIN_RETAINED_BYTES: u64 = 16 << 20;
/// Without other members, none can return, and a new one needs a snapshot anyway.
pub(crate) const RETAINED_BYTES_OF_ONLY_MEMBER: u64 = 2 << 20;

/// A snapshot is written in full, so it waits for a log of this many times the state. Its work is then a bounded share
/// of the writes', and a start replays a bounded multiple of the state.
const LOG_PER_STATE: u64 = 2;

/// Beyond [`Limits::log_bytes`], the log may grow to half the state, and to this many times that limit. A start holds
/// it in memory.
const MAX_LIMITS_PER_LOG: u64 = 4;

/// After a failure, the state counts as this part of its size.
const RETRY_PART: u64 = 8;

/// Decides when a replica takes a snapshot. Only one runs at a time.
pub(crate) struct SnapshotScheduler {
    entry_interval: u64,
    max_bytes: u64,
    /// Index of the latest snapshot, whether saved or failed.
    last: u64,
    /// Total size in bytes of the log entries applied since the last snapshot started.
    bytes: u64,
    /// Total size in bytes of the log entries applied since the member started.
    pub(crate) total_bytes: u64,
    /// The value of `total_bytes` at which the log in memory is trimmed next.
    pub(crate) next_trim: u64,
    /// Index of the snapshot being written.
    writing: Option<u64>,
    /// The last one was not saved, so the next comes sooner.
    pub(crate) has_failed: bool,
    /// The driver has asked for the next one, however short the log is.
    pub(crate) is_requested: bool,
}

impl SnapshotScheduler {
    pub(crate) fn new(limits: &Limits, last: u64) -> SnapshotScheduler {
        SnapshotScheduler {
            entry_interval: limits.snapshot_count.max(1),
            max_bytes: limits.log_bytes,
            last,
            bytes: 0,
            total_bytes: 0,
            next_trim: MIN_RETAINED_BYTES,
            writing: None,
            has_failed: false,
            is_requested: false,
        }
    }

    /// Records the size of an applied entry.
    pub(crate) fn record_applied(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total_bytes += bytes;
    }

    pub(crate) fn bytes_applied_during_snapshot(&self) -> u64 {
        self.writing.map_or(0, |_| self.bytes)
    }

    /// Whether a snapshot is being written or has been requested.
    pub(crate) fn is_pending(&self) -> bool {
        self.writing.is_some() || self.is_requested
    }

    /// Returns whether a snapshot at index `applied` is due, and if so marks it as started. One is due after
    /// `entry_interval` entries or once the log exceeds its byte limit, if that is enough for a state of `state_bytes`.
    pub(crate) fn start_if_due(&mut self, applied: u64, state_bytes: u64) -> bool {
        let state_bytes = match state_bytes {
            ..=SMALL_KEYSPACE_BYTES => 0,
            _ if self.has_failed => state_bytes / RETRY_PART,
            _ => state_bytes,
        };
        let many =
            applied >= self.last.saturating_add(self.entry_interval) && self.bytes / LOG_PER_STATE >= state_bytes;
        let max_bytes = (state_bytes / 2).clamp(self.max_bytes, self.max_bytes.saturating_mul(MAX_LIMITS_PER_LOG));
        let large = applied > self.last && self.bytes > max_bytes;
        let requested = self.is_requested && applied > 0;
        let due = self.writing.is_none() && (many || large || requested);
        if due {
            self.writing = Some(applied);
            self.bytes = 0;
            self.has_failed = false;
            self.is_requested = false;
        }
        due
    }

    /// Records that the snapshot in progress succeeded or failed. Returns false if `index` does not match it.
    pub(crate) fn finish(&mut self, index: u64) -> bool {
        let expected = self.writing.take_if(|writing| *writing == index).is_some();
        if expected {
            self.last = self.last.max(index);
        }
        expected
    }

    /// Records that an already durable snapshot was installed.
    pub(crate) fn record_installed(&mut self, index: u64) {
        self.last = self.last.max(index);
    }
}

/// The last log index to discard once the snapshot at index `snapshot` is durable, in a multi-member cluster.
/// Followers keep `catch_up` entries for peers that reconnect. A leader keeps all that its `slowest` follower
/// lacks, including entries appended during a snapshot transfer. Entries up to `min_index` are always
/// discarded.
pub(crate) fn compaction_index(snapshot: u64, slowest: Option<u64>, min_index: u64, catch_up: u64) -> u64 {
    let wanted = match slowest {
        // Keep at least `catch_up / 2` entries even if all followers are up to date, in case one is about to restart.
        Some(matched) => matched.min(snapshot.saturating_sub(catch_up / 2)),
        None => snapshot.saturating_sub(catch_up),
    };
    wanted.max(min_index).min(snapshot)
}

#[cfg(test)]
mod tests {
    use super::{SnapshotScheduler, compaction_index};
    use crate::config::Limits;

    fn new_scheduler(log_bytes: u64) -> SnapshotScheduler {
        let limits = Limits {
            snapshot_count: 100,
            log_bytes,
            ..Limits::default()
        };
        SnapshotScheduler::new(&limits, 50)
    }

    #[test]
    fn snapshots_start_after_enough_entries_and_one_at_a_time() {
        let mut snapshots = new_scheduler(u64::MAX);
        assert!(!snapshots.start_if_due(149, 0));
        assert!(snapshots.start_if_due(150, 0));
        assert!(!snapshots.start_if_due(400, 0));
        assert!(!snapshots.finish(149));
        assert!(snapshots.finish(150));
        assert!(snapshots.start_if_due(400, 0));
    }

    #[test]
    fn snapshot_starts_after_enough_bytes() {
        let mut snapshots = new_scheduler(1_000);
        snapshots.record_applied(1_000);
        assert!(!snapshots.start_if_due(51, 0));
        snapshots.record_applied(1);
        assert!(!snapshots.start_if_due(50, 0), "nothing new");
        assert!(snapshots.start_if_due(51, 0));
        assert!(snapshots.finish(51));
        assert!(!snapshots.start_if_due(52, 0));
    }

    #[test]
    fn a_requested_snapshot_needs_no_new_entries_and_waits_for_the_running_one() {
        let mut snapshots = new_scheduler(u64::MAX);
        assert!(snapshots.start_if_due(150, 0));
        snapshots.is_requested = true;
        assert!(!snapshots.start_if_due(150, 0));
        assert!(snapshots.finish(150) && snapshots.is_pending());
        assert!(snapshots.start_if_due(150, 1 << 30));
        assert!(snapshots.finish(150) && !snapshots.is_pending());
    }

    #[test]
    fn the_log_between_two_snapshots_grows_with_the_state() {
        for (state, log) in [
            (1, 1),
            (6, 12),
            (50, 100),
            (80, 101),
            (200, 101),
            (600, 301),
            (2_000, 401),
        ] {
            let mut snapshots = new_scheduler(100 << 20);
            let due = (1..).find(|_| {
                snapshots.record_applied(1 << 20);
                snapshots.start_if_due(1_000, state << 20)
            });
            assert_eq!(due, Some(log), "MiB of log for {state} MiB of state");
        }
    }

    #[test]
    fn a_failed_snapshot_is_repeated_sooner_but_not_at_once() {
        let mut snapshots = new_scheduler(u64::MAX);
        snapshots.has_failed = true;
        assert!(!snapshots.start_if_due(1_000, 1 << 30));
        snapshots.record_applied(1 << 28);
        assert!(snapshots.start_if_due(1_000, 1 << 30) && snapshots.finish(1_000));
        snapshots.record_applied(1 << 28);
        assert!(!snapshots.start_if_due(2_000, 1 << 30));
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
