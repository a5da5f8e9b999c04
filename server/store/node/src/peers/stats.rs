//! Per-peer round-trip and traffic statistics.

use std::time::Duration;

/// Bucket count of the round-trip histogram, as in etcd: 0.1 ms, 0.2 ms … 819.2 ms, and +Inf.
const ROUND_TRIP_BUCKETS: usize = 15;

/// Round-trip times and message counters for one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerStats {
    /// The latest round-trip time, in milliseconds.
    pub(crate) current: f64,
    pub(crate) minimum: f64,
    pub(crate) maximum: f64,
    pub(crate) average: f64,
    squares: f64,
    /// Round trips per latency bucket (not cumulative).
    pub(crate) histogram: [u64; ROUND_TRIP_BUCKETS],
    /// Sum of all round-trip times, in microseconds.
    pub(crate) total_us: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    pub(crate) samples: u64,
    pub(crate) sent: u64,
    pub(crate) failed: u64,
}

impl PeerStats {
    pub(super) fn record_round_trip(&mut self, time: Duration) {
        let millis = time.as_secs_f64() * 1_000.0;
        self.samples += 1;
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.total_us = self.total_us.saturating_add(micros);
        let doublings = micros.div_ceil(100).max(1).next_power_of_two().trailing_zeros();
        let bucket = usize::try_from(doublings).unwrap_or(usize::MAX);
        self.histogram[bucket.min(ROUND_TRIP_BUCKETS - 1)] += 1;
        self.current = millis;
        self.minimum = if self.samples == 1 {
            millis
        } else {
            self.minimum.min(millis)
        };
        self.maximum = self.maximum.max(millis);
        let before = self.average;
        self.average += (millis - before) / count_to_f64(self.samples);
        self.squares += (millis - before) * (millis - self.average);
    }

    pub(crate) fn round_trip_std_dev(&self) -> f64 {
        (self.squares / count_to_f64(self.samples.max(1))).sqrt()
    }
}

/// Converts a sample count to `f64`. Exact up to 2^53, which would take thousands of years to reach.
#[allow(
    clippy::cast_precision_loss,
    reason = "a mean needs no more than 53 bits of its count"
)]
fn count_to_f64(samples: u64) -> f64 {
    samples as f64
}
