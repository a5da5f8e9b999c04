//! Decides when restic is stuck. By itself, it repeats each request for 15 minutes.
//!
//! Its progress reports stand still during a slow upload or a verification, so the kernel's counters decide.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// How long a server may be silent or absent while restic opens the repository. Nothing is lost by giving up early.
pub(super) const OPENING_TIMEOUT: Duration = Duration::from_secs(20);
/// The same once work would be lost. It exceeds restic's longest delay between two tries.
pub(super) const WORKING_TIMEOUT: Duration = Duration::from_secs(120);
/// On a slow link, fewer failures of a request may be far apart without any outage.
const MIN_FAILURES: u32 = 5;
/// So much I/O between two observations is only that of Go's timers.
const MAX_NOISE_BYTES: u64 = 48;
/// One small request. Opening takes only a few of them.
const MIN_OPENING_BYTES: u64 = 256;
/// Far more than a progress report that has not been discounted yet.
const MIN_WORKING_BYTES: u64 = 64 << 10;

#[derive(Default)]
pub(super) struct Watchdog {
    is_working: bool,
    /// The I/O counter at the last progress, plus the noise and what restic has printed since.
    baseline: u64,
    /// The I/O counter at the last observation.
    observed: u64,
    /// Since the last progress or failure.
    idle: Duration,
    /// The time since each request's first failure, and the number of its failures.
    failing: BTreeMap<String, (Duration, u32)>,
    is_exhausted: bool,
}

impl Watchdog {
    pub(super) fn start_work(&mut self) {
        self.is_working = true;
    }

    pub(super) fn discount_output(&mut self, bytes: usize) {
        self.baseline += bytes as u64;
    }

    /// Only a try after the timeout proves that the server has been absent for so long.
    pub(super) fn note_retry(&mut self, request: &str) {
        let timeout = self.limits().0;
        let (since, count) = self.failing.entry(request.to_owned()).or_default();
        *count += 1;
        self.is_exhausted |= *since >= timeout && *count >= MIN_FAILURES;
        self.idle = Duration::ZERO;
    }

    pub(super) fn note_end(&mut self, request: &str) {
        self.failing.remove(request);
        self.idle = Duration::ZERO;
    }

    /// Observes the process after another `interval`.
    pub(super) fn is_stuck(&mut self, pid: u32, interval: Duration) -> bool {
        self.advance(io_bytes(pid), is_runnable(pid), interval)
    }

    fn limits(&self) -> (Duration, u64) {
        if self.is_working {
            (WORKING_TIMEOUT, MIN_WORKING_BYTES)
        } else {
            (OPENING_TIMEOUT, MIN_OPENING_BYTES)
        }
    }

    fn advance(&mut self, io_bytes: Option<u64>, is_runnable: bool, interval: Duration) -> bool {
        let (timeout, min_bytes) = self.limits();
        let added = io_bytes.map_or(0, |bytes| bytes.saturating_sub(self.observed));
        self.observed += added;
        self.baseline += if added <= MAX_NOISE_BYTES { added } else { 0 };
        match io_bytes {
            Some(bytes) if bytes >= self.baseline + min_bytes => (self.baseline, self.idle) = (bytes, Duration::ZERO),
            // Computing and waiting for a busy CPU do not count.
            Some(_) if !is_runnable => self.idle += interval,
            _ => {}
        }
        self.failing.values_mut().for_each(|(since, _)| *since += interval);
        let awaits_retry = !self.failing.is_empty();
        self.is_exhausted || self.idle >= if awaits_retry { WORKING_TIMEOUT } else { timeout }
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
        assert_eq!(ends_after(32, false), Some(20));
        assert_eq!(ends_after(50, false), None);
        assert_eq!(ends_after(0, true), None);
    }

    /// When the watchdog ends a call whose server is away for `outage` seconds. restic's delay doubles up to a minute,
    /// and is then varied by up to a half. Each try may send `bytes`.
    fn end_in_outage(is_working: bool, outage: u64, percent: u64, bytes: u64) -> Option<u64> {
        let mut watchdog = Watchdog {
            is_working,
            ..Watchdog::default()
        };
        let (mut next_try, mut delay, mut sent) = (0, 1, 0);
        for second in 0.. {
            if second == next_try {
                if second >= outage {
                    break;
                }
                watchdog.note_retry("Save(<data/4f2a>");
                next_try += u64::div_ceil(delay * percent, 100);
                (delay, sent) = ((delay * 2).min(60), sent + bytes);
            }
            if watchdog.advance(Some(sent), false, SECOND) {
                return Some(second);
            }
        }
        None
    }

    #[test]
    fn an_outage_ends_a_call_only_if_it_outlasts_the_timeout() {
        for (is_working, timeout, latest) in [(false, 20, 50), (true, 120, 210)] {
            for (percent, bytes) in (50..=150).flat_map(|percent| [(percent, 0), (percent, 16 << 20)]) {
                assert_eq!(end_in_outage(is_working, timeout, percent, bytes), None);
                let end = end_in_outage(is_working, 900, percent, bytes).unwrap();
                assert!((timeout..=latest).contains(&end), "{end} s at {percent} %");
            }
        }
    }

    #[test]
    fn a_few_resets_of_a_slow_upload_are_no_outage() {
        let mut watchdog = Watchdog::default();
        for resets in 1..u64::from(MIN_FAILURES) {
            watchdog.note_retry("Save(<data/4f2a>");
            assert!(!watchdog.advance(Some(resets << 20), false, 300 * SECOND));
        }
    }

    #[test]
    fn a_request_that_has_succeeded_starts_anew() {
        let mut watchdog = Watchdog::default();
        for _ in 0..10 {
            watchdog.note_retry("List(lock");
            assert!(!watchdog.advance(Some(0), false, 15 * SECOND));
            watchdog.note_end("List(lock");
        }
    }
}
