//! Waiting for a named condition with a deadline: the only place where a test pauses.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Shortest pause between two looks at a condition.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A pause is at least so many times as long as the look took: many looks are a client's start, and other tests need the
/// processors too.
const MIN_SLEEP_FACTOR: u32 = 2;

/// A long wait checks less often: the pause is up to this fraction of the time so far, and up to [`MAX_SLEEP_FACTOR`] times the check.
const BACKOFF_DIVISOR: u32 = 4;
const MAX_SLEEP_FACTOR: u32 = 15;
/// The same for [`eventually`].
const MAX_LAZY_SLEEP_FACTOR: u32 = 100;
const MAX_BACKOFF: Duration = Duration::from_millis(700);

/// Looks until `condition` gives a value, at most `limit`.
///
/// # Panics
/// When the limit has passed; the message names the condition, as it reads then.
pub fn until<T>(
    description: &(impl Display + ?Sized),
    timeout: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    poll(&description, timeout, MAX_SLEEP_FACTOR, &mut condition)
}

/// Like [`until`] with fewer checks, for a condition that stays true and asserts nothing meanwhile.
///
/// # Panics
/// When the limit has passed.
pub fn eventually<T>(description: &str, timeout: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    poll(&description, timeout, MAX_LAZY_SLEEP_FACTOR, &mut condition)
}

fn poll<T>(
    description: &dyn Display,
    timeout: Duration,
    max_sleep_factor: u32,
    condition: &mut dyn FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    let deadline = start + timeout;
    loop {
        let check_started = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "waited {} s for {description}",
            timeout.as_secs_f32()
        );
        let check_duration = check_started.elapsed();
        let backoff = (start.elapsed() / BACKOFF_DIVISOR)
            .min(check_duration * max_sleep_factor)
            .min(MAX_BACKOFF);
        std::thread::sleep(
            MIN_POLL_INTERVAL
                .max(check_duration * MIN_SLEEP_FACTOR)
                .max(backoff),
        );
    }
}
