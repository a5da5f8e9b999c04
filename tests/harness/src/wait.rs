//! Waiting for a named condition with a deadline: the only place where a test pauses.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Shortest pause between two looks at a condition.
const PAUSE: Duration = Duration::from_millis(10);

/// A pause is at least so many times as long as the look took: many looks are a client's start, and other tests need the
/// processors too.
const REST: u32 = 2;

/// A long wait checks less often: the pause is up to this fraction of the time so far, and up to [`MAX_REST`] times the check.
const BACKOFF: u32 = 4;
const MAX_REST: u32 = 15;
/// The same for [`eventually`].
const MAX_LAZY_REST: u32 = 100;
const MAX_BACKOFF: Duration = Duration::from_millis(700);

/// Looks until `condition` gives a value, at most `limit`.
///
/// # Panics
/// When the limit has passed; the message names the condition, as it reads then.
pub fn until<T>(
    what: &(impl Display + ?Sized),
    limit: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    poll(&what, limit, MAX_REST, &mut condition)
}

/// Like [`until`] with fewer checks, for a condition that stays true and asserts nothing meanwhile.
///
/// # Panics
/// When the limit has passed.
pub fn eventually<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    poll(&what, limit, MAX_LAZY_REST, &mut condition)
}

fn poll<T>(
    what: &dyn Display,
    limit: Duration,
    max_rest: u32,
    condition: &mut dyn FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    let deadline = start + limit;
    loop {
        let began = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "waited {} s for {what}",
            limit.as_secs_f32()
        );
        let took = began.elapsed();
        let backoff = (start.elapsed() / BACKOFF).min(took * max_rest).min(MAX_BACKOFF);
        std::thread::sleep(PAUSE.max(took * REST).max(backoff));
    }
}
