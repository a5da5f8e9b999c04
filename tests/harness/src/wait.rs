//! Polls a condition with a timeout. This is the only place where tests sleep.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Minimum sleep between two checks of a condition.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Minimum sleep between polls, as a multiple of the time that the last poll took. This leaves CPU time for
/// other tests, since many polls spawn a client process.
const MIN_SLEEP_FACTOR: u32 = 2;

/// Polling backoff: the sleep between checks is the time waited so far divided by this value, capped at
/// [`MAX_SLEEP_FACTOR`] times the duration of one check.
const BACKOFF_DIVISOR: u32 = 4;
const MAX_SLEEP_FACTOR: u32 = 15;
/// Maximum sleep between polls in [`eventually`], as a multiple of the time that one poll takes.
const SLOW_POLL_MAX_SLEEP_FACTOR: u32 = 100;
const MAX_BACKOFF: Duration = Duration::from_millis(700);

/// The timeout, multiplied by `BERTH_TEST_SLOWDOWN` on an emulated processor.
pub(crate) fn scaled(timeout: Duration) -> Duration {
    let slowdown = std::env::var("BERTH_TEST_SLOWDOWN").map_or(1, |text| text.parse().unwrap());
    timeout * slowdown
}

/// Polls `condition` until it returns a value, for at most `timeout`.
///
/// # Panics
/// On timeout. The message includes `description`, formatted at that time.
pub fn until<T>(
    description: &(impl Display + ?Sized),
    timeout: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    poll_until(&description, timeout, MAX_SLEEP_FACTOR, &mut condition)
}

/// Like [`until`] but polls less often. Use it for conditions that stay true once met and contain no assertions.
///
/// # Panics
/// On timeout.
pub fn eventually<T>(description: &str, timeout: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    poll_until(&description, timeout, SLOW_POLL_MAX_SLEEP_FACTOR, &mut condition)
}

fn poll_until<T>(
    description: &dyn Display,
    timeout: Duration,
    max_sleep_factor: u32,
    condition: &mut dyn FnMut() -> Option<T>,
) -> T {
    let timeout = scaled(timeout);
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
        std::thread::sleep(MIN_POLL_INTERVAL.max(check_duration * MIN_SLEEP_FACTOR).max(backoff));
    }
}
