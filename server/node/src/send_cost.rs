//! What it costs to send an event to one watcher.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The longest time between two sends to a reader of events that many read.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(200);

/// Of the time between two sends to a reader this part is for sends to the others; the rest is for those who write. Without it
/// each write would wait until the event before it has gone to everybody, and there would never be two to send together.
const FAN_OUT_TIME_DIVISOR: u32 = 3;

/// What a send costs here. Events that many watchers read are gathered, since a send to each of them costs far more than what
/// is in it: between two sends to one reader lies several times as much for each reader of the event. An event after a quiet
/// time goes out at once, and a few readers never wait for more than some sends.
#[derive(Debug)]
pub(crate) struct SendCost(AtomicU64);

impl Default for SendCost {
    fn default() -> SendCost {
        SendCost(AtomicU64::new(10_000))
    }
}

impl SendCost {
    /// A send that waited for a slow reader says nothing about the others.
    const MAX_SAMPLE_NANOS: u64 = 100_000;
    /// So many sends make a new average.
    const WEIGHT: u64 = 64;

    /// A send took so long.
    pub(crate) fn record(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos())
            .unwrap_or(u64::MAX)
            .min(SendCost::MAX_SAMPLE_NANOS);
        // A note that gets lost between two threads is one of many.
        let before = self.0.load(Ordering::Relaxed);
        let average = before - before / SendCost::WEIGHT + nanos / SendCost::WEIGHT;
        self.0.store(average, Ordering::Relaxed);
    }

    /// What lies between two sends of events that so many read.
    pub(crate) fn batch_delay(&self, readers: u32) -> Duration {
        let cost = Duration::from_nanos(self.0.load(Ordering::Relaxed));
        MAX_BATCH_DELAY.min(cost * FAN_OUT_TIME_DIVISOR * readers)
    }
}
