//! What comes and goes stays out of the registrations for a while: others would be sent there and away again. Pure.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// So many changes within [`FLAP_WINDOW`] are too many.
const FLAP_THRESHOLD: usize = 5;

/// The time that they are counted in.
const FLAP_WINDOW: Duration = Duration::from_secs(60);

/// How long it stays out at first when its health changes; the next time twice as long.
const INITIAL_HOLD_DOWN: Duration = Duration::from_secs(30);

/// How long it has to run at first when it ended so often. A run that lasts as long ends a series of failures, too.
const INITIAL_MIN_UPTIME: Duration = Duration::from_secs(10);

/// The longest that it stays out, and how long it has to be quiet for the first time to count again.
const MAX_HOLD_DOWN: Duration = Duration::from_secs(600);

/// The changes of one container.
#[derive(Debug)]
pub(crate) struct Damping {
    initial: Duration,
    changes: VecDeque<Instant>,
    /// How long it stayed out the last time, and when that is over.
    last: Option<(Duration, Instant)>,
}

impl Damping {
    /// For one that is healthy and ill by turns.
    pub(crate) fn for_health() -> Self {
        Self::new(INITIAL_HOLD_DOWN)
    }

    /// For one that ends by itself and is started again.
    pub(crate) fn for_exits() -> Self {
        Self::new(INITIAL_MIN_UPTIME)
    }

    fn new(initial: Duration) -> Self {
        Self {
            initial,
            changes: VecDeque::new(),
            last: None,
        }
    }

    /// It has changed. Says how long it stays out from now on, if that was once too often.
    pub(crate) fn changed(&mut self, now: Instant) -> Option<Duration> {
        self.changes.retain(|change| now - *change < FLAP_WINDOW);
        self.changes.push_back(now);
        if self.changes.len() < FLAP_THRESHOLD {
            return None;
        }
        self.changes.clear();
        let hold_down = match self.last {
            Some((hold_down, until)) if now < until + MAX_HOLD_DOWN => (hold_down * 2).min(MAX_HOLD_DOWN),
            Some(_) | None => self.initial,
        };
        self.last = Some((hold_down, now + hold_down));
        Some(hold_down)
    }

    /// The time that it stays out counts from now, if it is not over.
    pub(crate) fn restart_timer(&mut self, now: Instant) -> Option<Duration> {
        let (hold_down, until) = self.last.as_mut()?;
        (now < *until).then(|| {
            *until = now + *hold_down;
            *hold_down
        })
    }

    /// Whether the time that it stays out is over.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        self.last.is_none_or(|(_, until)| now >= until)
    }
}

/// Why it is out.
pub(crate) fn reason(until: &str) -> String {
    format!("its health changed {FLAP_THRESHOLD} times within a minute, it stays out until {until}")
}

/// Why one that ends again and again is out.
pub(crate) fn crash_loop_reason(hold_down: Duration) -> String {
    let seconds = hold_down.as_secs();
    format!("it ended {FLAP_THRESHOLD} times within a minute, it stays out until it has run for {seconds}s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_down_doubles_and_resets() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut damping = Damping::for_health();
        // When its health changed, and the rest in seconds that followed.
        for (second, expected) in [
            (0, None),
            (20, None),
            (40, None),
            (59, None),
            (60, None),
            (61, Some(30)),
            (62, None),
            (63, None),
            (64, None),
            (65, None),
            (66, Some(60)),
            (1000, None),
            (1001, None),
            (1002, None),
            (1003, None),
            (1004, Some(30)),
        ] {
            let hold_down = damping.changed(at(second));
            assert_eq!(
                hold_down.map(|hold_down| hold_down.as_secs()),
                expected,
                "at {second}"
            );
        }
        assert!(!damping.is_over(at(1033)));
        assert!(damping.is_over(at(1034)));
        let mut damping = Damping::for_health();
        let hold_downs = (1..200).filter_map(|second| damping.changed(at(second)));
        assert_eq!(hold_downs.max(), Some(MAX_HOLD_DOWN));
    }

    #[test]
    fn crash_looping_container_needs_minimum_uptime() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut damping = Damping::for_exits();
        assert_eq!(damping.restart_timer(at(0)), None);
        let hold_downs: Vec<_> = (0..5).filter_map(|second| damping.changed(at(second))).collect();
        assert_eq!(hold_downs, [INITIAL_MIN_UPTIME]);
        // It ends before the time is over, and later not.
        for started in [6, 12] {
            assert_eq!(damping.restart_timer(at(started)), Some(INITIAL_MIN_UPTIME));
            assert!(!damping.is_over(at(started + 9)));
        }
        assert!(damping.is_over(at(22)));
        assert_eq!(damping.restart_timer(at(23)), None);
    }
}
