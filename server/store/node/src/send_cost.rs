//! Measures the cost of sending an event to one watcher, for adaptive batching.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum batching delay for events with many watchers.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(200);

/// Sending events to watchers may use at most `1 / FAN_OUT_TIME_DIVISOR` of the time, leaving the rest for
/// writes. Otherwise each write would wait until the previous event had been sent to every watcher, and
/// events would never be batched.
const FAN_OUT_TIME_DIVISOR: u32 = 3;

/// Moving average of the time per socket write, in nanoseconds. Per-write overhead dominates, so events are
/// batched with a delay proportional to their number of watchers. The first event after an idle period is
/// sent at once, and with few watchers the delay is negligible.
#[derive(Debug)]
pub(crate) struct EventSendTimeAverage(AtomicU64);

impl Default for EventSendTimeAverage {
    fn default() -> EventSendTimeAverage {
        EventSendTimeAverage(AtomicU64::new(10_000))
    }
}

impl EventSendTimeAverage {
    /// Cap on one measured socket write time, because a write blocked by a slow reader is not representative.
    const MAX_SAMPLE_NANOS: u64 = 100_000;
    /// Each new sample has a weight of `1 / SMOOTHING_DIVISOR` in the moving average of socket write times.
    const SMOOTHING_DIVISOR: u64 = 64;

    /// Adds the duration of one socket write to a watcher to the moving average.
    pub(crate) fn record(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos())
            .unwrap_or(u64::MAX)
            .min(EventSendTimeAverage::MAX_SAMPLE_NANOS);
        // This update is racy, but losing an occasional sample is harmless.
        let before = self.0.load(Ordering::Relaxed);
        let average =
            before - before / EventSendTimeAverage::SMOOTHING_DIVISOR + nanos / EventSendTimeAverage::SMOOTHING_DIVISOR;
        self.0.store(average, Ordering::Relaxed);
    }

    /// How long to collect further events before sending them together, when each goes to `readers` watchers.
    pub(crate) fn batch_delay(&self, readers: u32) -> Duration {
        let cost = Duration::from_nanos(self.0.load(Ordering::Relaxed));
        MAX_BATCH_DELAY.min(cost * FAN_OUT_TIME_DIVISOR * readers)
    }
}
