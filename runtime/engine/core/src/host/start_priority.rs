//! Pauses background work while containers are starting.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_images::UnpackThrottle;

/// Maximum and minimum time for which background work pauses while containers are starting.
const MAX_PAUSE: Duration = Duration::from_millis(100);
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// Maximum ratio of paused time to running time for background work, so that continuous container starts slow
/// it down by at most 3x.
const PAUSE_RATIO: u32 = 2;

/// How long background work stays paused after a container create or start, since a start usually follows a create.
const PAUSE_EXTENSION: Duration = Duration::from_millis(2);

/// Tracks container starts in progress, and how much longer background work may be paused for them.
#[derive(Debug)]
pub(crate) struct StartTracker {
    state: Mutex<PauseState>,
    finished: Condvar,
}

#[derive(Debug)]
struct PauseState {
    in_progress: usize,
    /// Background work stays paused until this time, in case another container create or start follows.
    linger_until: Instant,
    is_paused: bool,
    /// How much longer background work may be paused, as of `since`. This allowance grows again while the work runs.
    credit: Duration,
    since: Instant,
}

/// Marks a container start as in progress until dropped.
#[derive(Debug)]
pub(crate) struct StartGuard<'a>(&'a StartTracker);

impl Default for StartTracker {
    fn default() -> Self {
        let now = Instant::now();
        let state = PauseState {
            in_progress: 0,
            linger_until: now,
            is_paused: false,
            credit: MAX_PAUSE,
            since: now,
        };
        Self {
            state: Mutex::new(state),
            finished: Condvar::new(),
        }
    }
}

impl PauseState {
    /// Recomputes how much longer background work may be paused for container starts, and whether it should
    /// be paused at `now`.
    fn update_pause_budget(&mut self, now: Instant) {
        let end = match (self.is_paused, self.in_progress) {
            (false, _) => self.since,
            (true, 0) => now.min(self.linger_until).max(self.since),
            (true, _) => now,
        };
        let (paused, worked) = (end - self.since, now - end);
        self.credit = MAX_PAUSE.min(self.credit.saturating_sub(paused) + worked * PAUSE_RATIO);
        self.since = now;
        let enough = if self.is_paused { Duration::ZERO } else { MIN_PAUSE };
        let is_wanted = self.in_progress > 0 || now < self.linger_until;
        self.is_paused = is_wanted && self.credit > enough;
    }

    /// The longest that the current pause of background work can still last.
    fn remaining(&self) -> Duration {
        match self.in_progress {
            0 => self.credit.min(self.linger_until - self.since),
            _ => self.credit,
        }
    }
}

impl StartTracker {
    fn state(&self) -> MutexGuard<'_, PauseState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self) -> StartGuard<'_> {
        let mut state = self.state();
        let now = Instant::now();
        state.update_pause_budget(now);
        state.in_progress += 1;
        state.update_pause_budget(now);
        StartGuard(self)
    }
}

impl Drop for StartGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        let now = Instant::now();
        state.update_pause_budget(now);
        state.in_progress -= 1;
        state.linger_until = now + PAUSE_EXTENSION;
        state.update_pause_budget(now);
        if state.in_progress == 0 {
            self.0.finished.notify_all();
        }
    }
}

impl UnpackThrottle for StartTracker {
    fn pause(&self) {
        let mut state = self.state();
        while state.in_progress > 0 || state.is_paused {
            state.update_pause_budget(Instant::now());
            if !state.is_paused {
                return;
            }
            let remaining = state.remaining();
            let waited = self.finished.wait_timeout(state, remaining);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn work_progresses_during_a_hung_start() {
        /// Number of simulated background work steps, enough to exceed the initial maximum pause.
        const WORK_STEP_COUNT: u32 = 50;
        const WORK_STEP_DURATION: Duration = Duration::from_millis(2);
        let starts = StartTracker::default();
        let _unfinished = starts.begin();
        let started = Instant::now();
        for _ in 0..WORK_STEP_COUNT {
            starts.pause();
            thread::sleep(WORK_STEP_DURATION);
        }
        assert!(
            started.elapsed() > WORK_STEP_DURATION * WORK_STEP_COUNT * 2,
            "the work did not pause"
        );
    }

    #[test]
    fn work_resumes_when_last_start_finishes() {
        let starts = StartTracker::default();
        let in_progress = [starts.begin(), starts.begin()];
        let started = Instant::now();
        let (sender, receiver) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| {
                starts.pause();
                sender.send(()).unwrap();
            });
            let [first, last] = in_progress;
            drop(first);
            let early = receiver.recv_timeout(MAX_PAUSE / 2);
            // Allow the background work to resume early if the test machine is so slow that `MAX_PAUSE` has elapsed.
            assert!(early.is_err() || started.elapsed() > MAX_PAUSE, "it did not pause");
            drop(last);
            if early.is_err() {
                receiver.recv().unwrap();
            }
        });
    }
}
