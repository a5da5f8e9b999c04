//! What comes and goes stays out of the registrations for a while: others would be sent there and away again. Pure.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// So many changes within [`SPAN`] are too many.
const TOO_MANY: usize = 5;

/// The time that they are counted in.
const SPAN: Duration = Duration::from_secs(60);

/// How long it stays out at first when its health changes; the next time twice as long.
const FIRST_REST: Duration = Duration::from_secs(30);

/// How long it has to run at first when it ended so often. A run that lasts as long ends a series of failures, too.
const FIRST_RUN: Duration = Duration::from_secs(10);

/// The longest that it stays out, and how long it has to be quiet for the first time to count again.
const LONGEST_REST: Duration = Duration::from_secs(600);

/// The changes of one container.
#[derive(Debug)]
pub(crate) struct Damping {
    first: Duration,
    changes: VecDeque<Instant>,
    /// How long it stayed out the last time, and when that is over.
    last: Option<(Duration, Instant)>,
}

impl Damping {
    /// For one that is healthy and ill by turns.
    pub(crate) fn of_health() -> Self {
        Self::new(FIRST_REST)
    }

    /// For one that ends by itself and is started again.
    pub(crate) fn of_ends() -> Self {
        Self::new(FIRST_RUN)
    }

    fn new(first: Duration) -> Self {
        Self {
            first,
            changes: VecDeque::new(),
            last: None,
        }
    }

    /// It has changed. Says how long it stays out from now on, if that was once too often.
    pub(crate) fn changed(&mut self, now: Instant) -> Option<Duration> {
        self.changes.retain(|change| now - *change < SPAN);
        self.changes.push_back(now);
        if self.changes.len() < TOO_MANY {
            return None;
        }
        self.changes.clear();
        let rest = match self.last {
            Some((rest, until)) if now < until + LONGEST_REST => (rest * 2).min(LONGEST_REST),
            Some(_) | None => self.first,
        };
        self.last = Some((rest, now + rest));
        Some(rest)
    }

    /// The time that it stays out counts from now, if it is not over.
    pub(crate) fn begin_again(&mut self, now: Instant) -> Option<Duration> {
        let (rest, until) = self.last.as_mut()?;
        (now < *until).then(|| {
            *until = now + *rest;
            *rest
        })
    }

    /// Whether the time that it stays out is over.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        self.last.is_none_or(|(_, until)| now >= until)
    }
}

/// Why it is out.
pub(crate) fn reason(until: &str) -> String {
    format!("its health changed {TOO_MANY} times within a minute, it stays out until {until}")
}

/// Why one that ends again and again is out.
pub(crate) fn reason_of_ends(rest: Duration) -> String {
    let seconds = rest.as_secs();
    format!("it ended {TOO_MANY} times within a minute, it stays out until it has run for {seconds}s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rests_grow_and_are_forgotten() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut damping = Damping::of_health();
        // When its health changed, and the rest in seconds that followed.
        for (second, wanted) in [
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
            let rest = damping.changed(at(second));
            assert_eq!(rest.map(|rest| rest.as_secs()), wanted, "at {second}");
        }
        assert!(!damping.is_over(at(1033)));
        assert!(damping.is_over(at(1034)));
        let mut damping = Damping::of_health();
        let rests = (1..200).filter_map(|second| damping.changed(at(second)));
        assert_eq!(rests.max(), Some(LONGEST_REST));
    }

    #[test]
    fn a_run_has_to_last() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut damping = Damping::of_ends();
        assert_eq!(damping.begin_again(at(0)), None);
        let rests: Vec<_> = (0..5).filter_map(|second| damping.changed(at(second))).collect();
        assert_eq!(rests, [FIRST_RUN]);
        // It ends before the time is over, and later not.
        for begun in [6, 12] {
            assert_eq!(damping.begin_again(at(begun)), Some(FIRST_RUN));
            assert!(!damping.is_over(at(begun + 9)));
        }
        assert!(damping.is_over(at(22)));
        assert_eq!(damping.begin_again(at(23)), None);
    }
}
