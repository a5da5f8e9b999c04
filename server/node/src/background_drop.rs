//! Frees large states gradually on a background thread. The allocator consolidates freed memory on the next
//! allocating thread, which is the store's, so freeing a million keys at once would stall writes for seconds.

use std::time::Duration;
use tokio::time::Instant;

/// Freeing more keys than this at once would hold up requests for milliseconds.
pub(crate) const MAX_INLINE_DROP_KEYS: usize = 10_000;

/// Time allowed for in-flight readers to release an old state.
const READER_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The thread works for this long, then sleeps [`PAUSE_FACTOR`] times as long as it worked.
const WORK_TIME_SLICE: Duration = Duration::from_micros(500);
const PAUSE_FACTOR: u32 = 9;

/// Moves the last reference to a state to a new thread, which drops it chunk by chunk, freeing the data that
/// is not shared.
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
