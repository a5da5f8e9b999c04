//! Frees large states gradually on a background thread. The allocator consolidates freed memory on the next
//! allocating thread, which is the store's, so freeing a million keys at once would stall writes for seconds.

use std::time::Duration;
use tokio::time::Instant;

/// Maximum keys to free synchronously. More would delay requests for milliseconds, so they are freed on a
/// background thread.
pub(crate) const MAX_INLINE_DROP_KEYS: usize = 10_000;

/// Delay before an old copy of the store is freed, so that in-flight reads drop their references to it first.
const READER_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The background thread frees memory for this long, then sleeps [`PAUSE_FACTOR`] times as long as it worked.
const WORK_TIME_SLICE: Duration = Duration::from_micros(500);
const PAUSE_FACTOR: u32 = 9;

/// Drops an old copy of the store on a new thread, chunk by chunk with pauses. Data still shared with other
/// copies is not freed.
pub(crate) fn drop_in_background<P: Iterator>(chunks: impl FnOnce() -> P + Send + 'static) {
    let free = move || {
        std::thread::sleep(READER_GRACE_PERIOD);
        let mut slice_start = Instant::now();
        for chunk in chunks() {
            drop(chunk);
            let worked = slice_start.elapsed();
            if worked >= WORK_TIME_SLICE {
                std::thread::sleep(worked * PAUSE_FACTOR);
                slice_start = Instant::now();
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("free".to_owned()).spawn(free) {
        tracing::debug!(%error, "cannot spawn a thread to free removed keys");
    }
}
