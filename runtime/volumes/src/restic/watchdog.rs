//! Decides when restic is stuck. By itself, it repeats each request for 15 minutes.
//!
//! Its progress reports stand still during a slow upload or a verification, so the kernel's counters decide.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// Less I/O than this is only the noise of timers and retries.
const MIN_PROGRESS_BYTES: u64 = 64 << 10;
/// Failures are forgotten after this time without one. It exceeds restic's longest delay.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(120);

/// restic is ended when it reaches one of these.
struct Limits {
    idle: Duration,
    /// Of one request. The delay between them starts at a second, and doubles.
    failures: u32,
}

/// Nothing is lost by giving up early.
const WHILE_OPENING: Limits = Limits {
    idle: Duration::from_secs(20),
    failures: 4,
};
/// A transfer survives a short outage.
const WHILE_WORKING: Limits = Limits {
    idle: Duration::from_secs(120),
    failures: 6,
};

#[derive(Default)]
pub(super) struct Watchdog {
    is_working: bool,
    /// The I/O counter at the last progress, plus what restic has printed since.
    baseline: u64,
    idle: Duration,
    failures: BTreeMap<String, u32>,
    since_failure: Duration,
}

impl Watchdog {
    pub(super) fn start_work(&mut self) {
        self.is_working = true;
    }

    pub(super) fn discount_output(&mut self, bytes: usize) {
        self.baseline += bytes as u64;
    }

    pub(super) fn note_failure(&mut self, request: &str) {
        *self.failures.entry(request.to_owned()).or_default() += 1;
        self.since_failure = Duration::ZERO;
    }

    /// Observes the process after another `interval`.
    pub(super) fn is_stuck(&mut self, pid: u32, interval: Duration) -> bool {
        self.advance(io_bytes(pid), is_runnable(pid), interval)
    }

    fn advance(&mut self, io_bytes: Option<u64>, is_runnable: bool, interval: Duration) -> bool {
        match io_bytes {
            Some(bytes) if bytes >= self.baseline + MIN_PROGRESS_BYTES => {
                (self.baseline, self.idle) = (bytes, Duration::ZERO);
            }
            // Computing and waiting for a busy CPU do not count.
            Some(_) if !is_runnable => self.idle += interval,
            _ => {}
        }
        self.since_failure += interval;
        if self.since_failure > FAILURE_TIMEOUT {
            self.failures.clear();
        }
        let limits = if self.is_working { WHILE_WORKING } else { WHILE_OPENING };
        self.idle >= limits.idle || self.failures.values().any(|&count| count >= limits.failures)
    }
}

/// The bytes read from and written to files and sockets; `None` if the kernel does not count them.
fn io_bytes(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let counters = text.lines().filter_map(|line| line.split_once("char: "));
    counters.map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
}

fn is_runnable(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok())
        .any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('R')))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn silence_ends_a_call_but_a_slow_link_or_cpu_does_not() {
        let ends_after = |rate: u64, is_runnable: bool| {
            let mut watchdog = Watchdog::default();
            (1..1_000_u64).find(|&second| watchdog.advance(Some(second * rate), is_runnable, SECOND))
        };
        assert_eq!(ends_after(100, false), Some(20));
        assert_eq!(ends_after(8_000, false), None);
        assert_eq!(ends_after(0, true), None);
    }

    #[test]
    fn only_repeated_failures_of_one_request_end_a_call() {
        let ends_after = |requests: u64| {
            let mut watchdog = Watchdog::default();
            watchdog.start_work();
            (1..100_u64).find(|&count| {
                watchdog.note_failure(&(count % requests).to_string());
                watchdog.advance(Some(count << 24), false, SECOND)
            })
        };
        assert_eq!((ends_after(1), ends_after(100)), (Some(6), None));
    }
}
