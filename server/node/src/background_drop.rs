//! Large states are freed aside, and slowly. The allocator sorts freed memory in the thread that next asks for some, which is the
//! store's: a million keys that were freed at once held up all writes for seconds.

use std::time::Duration;
use tokio::time::Instant;

/// Freeing more keys than this at once would hold up requests for milliseconds.
pub(crate) const MAX_INLINE_DROP_KEYS: usize = 10_000;

/// In this time the requests that read a state have let go of it.
const READER_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The thread works for this long, and then rests [`PAUSE_FACTOR`] times as long as it has worked.
const WORK_SLICE: Duration = Duration::from_micros(500);
const PAUSE_FACTOR: u32 = 9;

/// Has a thread of its own be the last to hold a state. It drops the pieces one by one, which frees what only this state has.
pub(crate) fn drop_in_background<P: Iterator>(chunks: impl FnOnce() -> P + Send + 'static) {
    let free = move || {
        std::thread::sleep(READER_GRACE_PERIOD);
        let mut slice_start = Instant::now();
        for chunk in chunks() {
            drop(chunk);
            let worked = slice_start.elapsed();
            if worked >= WORK_SLICE {
                std::thread::sleep(worked * PAUSE_FACTOR);
                slice_start = Instant::now();
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("free".to_owned()).spawn(free) {
        tracing::debug!(%error, "no thread frees the removed keys");
    }
}
