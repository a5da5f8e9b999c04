//! Counts how long a route's forwarded requests wait for the head of their response.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use http::StatusCode;
use serde::{Deserialize, Serialize};

use crate::limits::ABANDON_TIMEOUT;
use crate::{lock, unix_nanos};

/// A bound keeps this many leading bits, so it is at most a quarter above its durations. Each power of two is one.
const SIGNIFICANT_BITS: u32 = 3;
/// A longer wait counts as this one, which is 17 minutes. So a route has at most 76 bounds.
const MAX_MILLIS: u32 = 1 << 20;

/// The requests that one process has forwarded for one route, also those whose client has stopped waiting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Durations {
    /// When the first one ended, in Unix nanoseconds. Another value means that the count was reset.
    pub since: u64,
    /// Their number, by the milliseconds that they took at most.
    pub counts: BTreeMap<u32, u64>,
    /// The sum of their durations.
    pub micros: u64,
    /// Those that got a status from 500 on, or whose client gave up after waiting.
    pub failed: u64,
}

/// Counts a request when it is dropped. The slowest ones end that way, since their clients give up.
pub(crate) struct Stopwatch<'a> {
    durations: &'a Mutex<Durations>,
    started: Instant,
    /// `None` until there is a response.
    status: Option<StatusCode>,
}

impl<'a> Stopwatch<'a> {
    pub(crate) fn start(durations: &'a Mutex<Durations>) -> Self {
        Self {
            durations,
            started: Instant::now(),
            status: None,
        }
    }

    pub(crate) fn stop(mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for Stopwatch<'_> {
    fn drop(&mut self) {
        let elapsed = self.started.elapsed();
        let has_failed = match self.status {
            Some(status) => status >= StatusCode::INTERNAL_SERVER_ERROR,
            None => elapsed >= ABANDON_TIMEOUT,
        };

        let mut durations = lock(self.durations);
        if durations.counts.is_empty() {
            durations.since = unix_nanos();
        }
        *durations.counts.entry(bound_of(elapsed)).or_default() += 1;
        durations.micros += elapsed.as_secs() * 1_000_000 + u64::from(elapsed.subsec_micros());
        durations.failed += u64::from(has_failed);
    }
}

/// Rounds up to a bound, in milliseconds.
fn bound_of(elapsed: Duration) -> u32 {
    let millis = u32::try_from(elapsed.as_millis() + 1).map_or(MAX_MILLIS, |millis| millis.min(MAX_MILLIS));
    millis.next_multiple_of(1 << (millis.ilog2() + 1).saturating_sub(SIGNIFICANT_BITS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_just_above_its_durations() {
        for (micros, expected) in [
            (0, 1),
            (999, 1),
            (7_500, 8),
            (8_100, 10),
            (90_000, 96),
            (1_023_000, 1_024),
            (3_100_000, 3_584),
            (u64::MAX, MAX_MILLIS),
        ] {
            assert_eq!(bound_of(Duration::from_micros(micros)), expected, "{micros}");
        }
    }

    #[test]
    fn an_abandoned_request_counts_and_has_failed_if_its_client_has_waited() {
        let durations = Mutex::default();
        Stopwatch::start(&durations).stop(StatusCode::NOT_FOUND);
        Stopwatch::start(&durations).stop(StatusCode::BAD_GATEWAY);
        for waited in [Duration::ZERO, ABANDON_TIMEOUT] {
            Stopwatch::start(&durations).started -= waited;
        }

        let durations = lock(&durations);
        assert_eq!((durations.counts.values().sum::<u64>(), durations.failed), (4, 2));
    }
}
