//! Restart policies and backoff. No I/O.

use berth_wire::docker::RestartPolicy;

/// Initial restart delay; it doubles with each restart.
const INITIAL_DELAY_MS: u64 = 100;

/// Maximum restart delay.
const MAX_DELAY_MS: u64 = 60_000;

/// Maximum delay after a failed start. Retrying is cheap, and the cause (a full disk, a missing file) may clear soon.
const MAX_START_RETRY_DELAY_MS: u64 = 15_000;

/// Delay between start attempts while the container is fenced, that is, barred from running because another
/// host may take it over.
const FENCED_DELAY_MS: u64 = 2_000;

/// A container that stays up this long has its restart backoff reset.
const STABLE_RUN_NANOS: i64 = 10_000_000_000;

/// A restart policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    Never,
    /// Restart after a failure, at most this many times; 0 means unlimited.
    OnFailure(u64),
    Always,
    UnlessStopped,
}

impl Policy {
    /// Converts Docker's `RestartPolicy`. Unknown policy names have already been rejected by request validation.
    pub(crate) fn from_api(policy: &RestartPolicy) -> Self {
        match policy.name.as_str() {
            "always" => Self::Always,
            "unless-stopped" => Self::UnlessStopped,
            "on-failure" => Self::OnFailure(policy.maximum_retry_count.try_into().unwrap_or_default()),
            _ => Self::Never,
        }
    }

    /// Whether a stopped container is started at engine startup.
    pub(crate) fn starts_with_engine(self, manually_stopped: bool, was_running: bool, exit_code: i64) -> bool {
        match self {
            Self::Never => false,
            Self::Always => true,
            Self::UnlessStopped => !manually_stopped,
            Self::OnFailure(_) => !manually_stopped && was_running && exit_code != 0,
        }
    }
}

/// Restart count and backoff of one container.
#[derive(Debug)]
pub(crate) struct RestartState {
    policy: Policy,
    count: u64,
    delay: u64,
    manually_stopped: bool,
    failed: bool,
    /// The last start failed before the process ran.
    start_failed: bool,
    /// Whether cluster fencing killed the last run or blocked the last start. Neither counts as a failure of
    /// the container.
    fenced: bool,
}

impl RestartState {
    pub(crate) fn new(policy: Policy) -> Self {
        Self {
            policy,
            count: 0,
            delay: INITIAL_DELAY_MS,
            manually_stopped: false,
            failed: false,
            start_failed: false,
            fenced: false,
        }
    }

    /// Creates the restart state of a container that has already been restarted `count` times.
    pub(crate) fn with_restart_count(policy: Policy, count: u64) -> Self {
        Self {
            count,
            ..Self::new(policy)
        }
    }

    /// Changes the policy for future exits.
    pub(crate) fn change_policy(&mut self, policy: Policy) {
        self.policy = policy;
    }

    /// Resets the count and backoff on a manual start.
    pub(crate) fn reset(&mut self) {
        *self = Self::new(self.policy);
    }

    /// Suspends restarts after a manual stop.
    pub(crate) fn mark_manually_stopped(&mut self) {
        self.manually_stopped = true;
    }

    pub(crate) fn is_manually_stopped(&self) -> bool {
        self.manually_stopped
    }

    /// The number of restarts so far.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Records an exit after a run of `duration` nanoseconds.
    pub(crate) fn record_exit(&mut self, exit_code: i64, duration: i64) {
        self.failed = exit_code != 0;
        self.start_failed = false;
        if duration >= STABLE_RUN_NANOS {
            self.delay = INITIAL_DELAY_MS;
        }
    }

    pub(crate) fn record_failed_start(&mut self) {
        self.failed = true;
        self.start_failed = true;
    }

    /// Records whether cluster fencing killed or blocked the container, or it waits for its data. If so, it is
    /// restarted whatever its restart policy, and the attempts are not counted.
    pub(crate) fn set_fenced(&mut self, fenced: bool) {
        self.fenced = fenced;
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.fenced
    }

    pub(crate) fn should_restart(&self) -> bool {
        let wanted = match self.policy {
            Policy::Never => false,
            Policy::Always | Policy::UnlessStopped => true,
            Policy::OnFailure(limit) => self.failed && (limit == 0 || self.count < limit),
        };
        (wanted || self.fenced) && !self.manually_stopped
    }

    /// The delay until the next restart in milliseconds, or `None` if there is no restart.
    pub(crate) fn next_restart_delay_ms(&mut self) -> Option<u64> {
        if !self.should_restart() {
            return None;
        }
        if self.fenced {
            return Some(FENCED_DELAY_MS);
        }
        let max_delay = if self.start_failed {
            MAX_START_RETRY_DELAY_MS
        } else {
            MAX_DELAY_MS
        };
        let delay = self.delay.min(max_delay);
        self.count += 1;
        self.delay = (delay * 2).min(max_delay);
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_minute() {
        let mut restarts = RestartState::new(Policy::Always);
        let mut delays = Vec::new();
        for _ in 0..12 {
            restarts.record_exit(0, 1);
            delays.extend(restarts.next_restart_delay_ms());
        }
        assert_eq!(
            delays,
            [
                100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200, 60_000, 60_000
            ]
        );
        restarts.record_exit(0, STABLE_RUN_NANOS);
        assert_eq!((restarts.next_restart_delay_ms(), restarts.count()), (Some(100), 13));
        restarts.mark_manually_stopped();
        assert_eq!(restarts.next_restart_delay_ms(), None);
        restarts.reset();
        assert_eq!((restarts.count(), restarts.next_restart_delay_ms()), (0, Some(100)));
    }

    #[test]
    fn failed_starts_have_a_lower_backoff_cap() {
        let mut restarts = RestartState::new(Policy::OnFailure(0));
        let mut delays = Vec::new();
        for _ in 0..10 {
            restarts.record_failed_start();
            delays.extend(restarts.next_restart_delay_ms());
        }
        assert_eq!(delays, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 15_000, 15_000]);
    }

    #[test]
    fn on_failure_respects_retry_limit() {
        let mut restarts = RestartState::new(Policy::OnFailure(2));
        restarts.record_exit(0, 1);
        assert_eq!(restarts.next_restart_delay_ms(), None);
        restarts.record_exit(1, 1);
        assert!(restarts.next_restart_delay_ms().is_some() && restarts.next_restart_delay_ms().is_some());
        assert_eq!(restarts.next_restart_delay_ms(), None);
        let mut resumed = RestartState::with_restart_count(Policy::OnFailure(2), 1);
        resumed.record_exit(1, 1);
        assert!(resumed.next_restart_delay_ms().is_some() && resumed.next_restart_delay_ms().is_none());
        assert_eq!(RestartState::new(Policy::Never).next_restart_delay_ms(), None);
    }

    #[test]
    fn policy_decides_start_with_engine() {
        let starts = |policy: Policy, manually_stopped, was_running, code| {
            policy.starts_with_engine(manually_stopped, was_running, code)
        };
        assert!(starts(Policy::Always, true, false, 0));
        assert!(starts(Policy::UnlessStopped, false, false, 0) && !starts(Policy::UnlessStopped, true, false, 0));
        assert!(starts(Policy::OnFailure(0), false, true, 1) && !starts(Policy::OnFailure(0), false, true, 0));
        assert!(!starts(Policy::Never, false, true, 1));
    }
}
