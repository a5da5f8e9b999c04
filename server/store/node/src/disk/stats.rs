//! WAL metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bucket count of the fsync latency histogram, as in etcd: 1 ms, 2 ms, 4 ms … 8192 ms, and +Inf.
const FSYNC_BUCKETS: usize = 15;

/// WAL counters since startup. Readable from any thread.
#[derive(Debug, Default)]
pub(crate) struct DiskMetrics {
    fsyncs: AtomicU64,
    bytes: AtomicU64,
    last_fsync_us: AtomicU64,
    total_fsync_us: AtomicU64,
    fsync_histogram: [AtomicU64; FSYNC_BUCKETS],
}

impl DiskMetrics {
    /// Number of WAL fsyncs.
    pub(crate) fn fsync_count(&self) -> u64 {
        self.fsyncs.load(Ordering::Relaxed)
    }

    /// Bytes written to the log, framing included.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Duration of the latest fsync in microseconds; 0 before the first.
    pub(crate) fn last_fsync_us(&self) -> u64 {
        self.last_fsync_us.load(Ordering::Relaxed)
    }

    /// Total fsync time in microseconds.
    pub(crate) fn total_fsync_us(&self) -> u64 {
        self.total_fsync_us.load(Ordering::Relaxed)
    }

    /// Fsync counts per latency bucket (not cumulative).
    pub(crate) fn fsync_histogram(&self) -> [u64; FSYNC_BUCKETS] {
        std::array::from_fn(|at| self.fsync_histogram[at].load(Ordering::Relaxed))
    }

    pub(super) fn record_write(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn record_fsync(&self, elapsed: Duration) {
        self.fsyncs.fetch_add(1, Ordering::Relaxed);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.last_fsync_us.store(micros, Ordering::Relaxed);
        self.total_fsync_us.fetch_add(micros, Ordering::Relaxed);
        self.fsync_histogram[fsync_latency_bucket(micros)].fetch_add(1, Ordering::Relaxed);
    }
}

/// The first bucket whose upper bound is at least `micros`.
fn fsync_latency_bucket(micros: u64) -> usize {
    let millis = micros.div_ceil(1_000).max(1);
    let doublings = millis.next_power_of_two().trailing_zeros();
    usize::try_from(doublings).map_or(FSYNC_BUCKETS - 1, |at| at.min(FSYNC_BUCKETS - 1))
}

#[cfg(test)]
mod tests {
    use super::fsync_latency_bucket;

    #[test]
    fn durations_map_to_buckets() {
        for (micros, at) in [
            (0, 0),
            (1_000, 0),
            (1_001, 1),
            (2_000, 1),
            (2_001, 2),
            (8_192_000, 13),
            (8_192_001, 14),
            (1 << 62, 14),
        ] {
            assert_eq!(fsync_latency_bucket(micros), at, "{micros}");
        }
    }
}
