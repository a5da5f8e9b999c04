//! Node counters for `/metrics` and `/v2/stats/store`. They are used only for reporting.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Metric label values for failed health checks.
pub(crate) const UNHEALTHY_REASONS: [&str; 7] = [
    "no_leader",
    "no_quorum",
    "disk_full",
    "disk_hangs",
    "no_image",
    "other_cluster",
    "no_space",
];

/// The number of checks in `/livez` and `/readyz` together.
pub(crate) const PROBE_CHECK_COUNT: usize = 5;

/// The results of one check of `/livez` or `/readyz`.
#[derive(Debug, Default)]
pub(crate) struct CheckCounts {
    pub(crate) successes: AtomicU64,
    pub(crate) errors: AtomicU64,
    pub(crate) last_passed: AtomicBool,
}

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    /// Successful key reads.
    pub(crate) gets: AtomicU64,
    /// Failed key reads.
    pub(crate) failed_gets: AtomicU64,
    /// Writes handed to the event loop.
    pub(crate) writes: AtomicU64,
    /// Writes rejected before the event loop: disk full, overloaded, or too large.
    pub(crate) refused_writes: AtomicU64,
    /// Event loop iterations that wrote to the WAL.
    pub(crate) batches: AtomicU64,
    /// Entries written to the WAL.
    pub(crate) entries: AtomicU64,
    /// Writes awaiting a reply, as of the last event loop iteration.
    pub(crate) pending: AtomicU64,
    /// Failed proposals: no leader, timed out, or overloaded.
    pub(crate) failed_writes: AtomicU64,
    /// Start time of the WAL write in progress, in monotonic milliseconds plus one; 0 if there is none.
    pub(crate) writing_since: AtomicU64,
    /// Snapshots saved.
    pub(crate) snapshots: AtomicU64,
    /// Snapshots that failed to save.
    pub(crate) failed_snapshots: AtomicU64,
    /// 1 if the last snapshot failed because of a full disk or an I/O error.
    pub(crate) snapshot_failing: AtomicU64,
    /// Total time spent saving snapshots, in microseconds.
    pub(crate) snapshots_us: AtomicU64,
    /// Successful `/health` checks.
    pub(crate) healthy: AtomicU64,
    /// Failed `/health` checks, by reason.
    pub(crate) unhealthy: [AtomicU64; UNHEALTHY_REASONS.len()],
    /// Results of `/livez` and `/readyz`, by check.
    pub(crate) probe_checks: [CheckCounts; PROBE_CHECK_COUNT],
    /// Number of backups started.
    pub(crate) backups: AtomicU64,
    /// Leader changes observed.
    pub(crate) leader_changes: AtomicU64,
    /// Watch requests received.
    pub(crate) watch_requests: AtomicU64,
    /// Open watches.
    pub(crate) watchers: AtomicU64,
    /// Open client connections.
    pub(crate) connections: AtomicU64,
    /// Connections closed for being too slow or to reclaim memory.
    pub(crate) evicted_connections: AtomicU64,
    /// Connections rejected by the per-address limit.
    pub(crate) refused_connections: AtomicU64,
}

impl Metrics {
    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }

    /// Records the start of a WAL write, or its completion with `None`.
    pub(crate) fn set_write_started(&self, since: Option<u64>) {
        self.writing_since
            .store(since.map_or(0, |now| now.saturating_add(1)), Ordering::Relaxed);
    }

    /// Duration of the WAL write in progress, in milliseconds; 0 if there is none.
    pub(crate) fn current_wal_write_ms(&self, now: u64) -> u64 {
        match self.writing_since.load(Ordering::Relaxed) {
            0 => 0,
            since => now.saturating_sub(since - 1),
        }
    }

    /// Records the result of saving a snapshot.
    pub(crate) fn record_snapshot(&self, saved: bool, took: Duration) {
        let counter = if saved { &self.snapshots } else { &self.failed_snapshots };
        counter.fetch_add(1, Ordering::Relaxed);
        self.snapshot_failing.store(u64::from(!saved), Ordering::Relaxed);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.snapshots_us.fetch_add(micros, Ordering::Relaxed);
    }

    pub(crate) fn get(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_duration_of_write_in_progress() {
        let metrics = Metrics::default();
        assert_eq!(metrics.current_wal_write_ms(5_000), 0);
        metrics.set_write_started(Some(0));
        assert_eq!(metrics.current_wal_write_ms(7_000), 7_000);
        metrics.set_write_started(None);
        assert_eq!(metrics.current_wal_write_ms(9_000), 0);
    }

    #[test]
    fn snapshot_failing_flag_clears_after_success() {
        let metrics = Metrics::default();
        metrics.record_snapshot(false, Duration::from_millis(2));
        assert_eq!(Metrics::get(&metrics.snapshot_failing), 1);
        metrics.record_snapshot(true, Duration::from_millis(3));
        assert_eq!(Metrics::get(&metrics.snapshot_failing), 0);
        let counts = [&metrics.snapshots, &metrics.failed_snapshots, &metrics.snapshots_us].map(Metrics::get);
        assert_eq!(counts, [1, 1, 5_000]);
    }
}
