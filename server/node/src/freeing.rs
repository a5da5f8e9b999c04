//! Large states are freed aside, and slowly. The allocator sorts freed memory in the thread that next asks for some, which is the
//! store's: a million keys that were freed at once held up all writes for seconds.

use std::time::Duration;
use tokio::time::Instant;

/// Freeing more keys than this at once would hold up requests for milliseconds.
pub(crate) const MANY_KEYS: usize = 10_000;

/// In this time the requests that read a state have let go of it.
const LAST_READERS: Duration = Duration::from_millis(500);

/// The thread works for this long, and then rests [`REST`] times as long as it has worked.
const WORK: Duration = Duration::from_micros(500);
const REST: u32 = 9;

/// Has a thread of its own be the last to hold a state. It drops the pieces one by one, which frees what only this state has.
pub(crate) fn free_slowly<P: Iterator>(pieces: impl FnOnce() -> P + Send + 'static) {
    let free = move || {
        std::thread::sleep(LAST_READERS);
        let mut rested = Instant::now();
        for piece in pieces() {
            drop(piece);
            let worked = rested.elapsed();
            if worked >= WORK {
                std::thread::sleep(worked * REST);
                rested = Instant::now();
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("free".to_owned()).spawn(free) {
        tracing::debug!(%error, "no thread frees the removed keys");
    }
}
