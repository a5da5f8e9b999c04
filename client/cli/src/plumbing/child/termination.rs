//! Decides when a command and its descendants must be terminated.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::CommandExit;
use crate::commands::lease::Lease;
use crate::plumbing::boot_time::BootTime;

/// Grace period between SIGTERM and SIGKILL, unless the lease expires first.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Grace period before SIGKILL when another client may already hold the lock.
const LOST_LEASE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// State machine that decides when to send SIGTERM and SIGKILL to a supervised child command.
#[derive(Debug, Default)]
pub(super) struct TerminationState {
    lease: Option<Lease>,
    /// Whether the child command has received a terminating signal.
    is_signalled: bool,
    /// The command's exit code, once it has exited.
    code: Option<u8>,
    /// Whether the supervisor itself is terminating the command, because the lock is lost or expiring, or its
    /// holder exited.
    is_aborted: bool,
    /// Deadline by which the command and all its descendants must have exited.
    deadline: Option<BootTime>,
}

/// The next action of the guard process, which supervises the command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum GuardAction {
    /// Send no signal yet; wait until this deadline, or indefinitely if `None`.
    Wait(Option<BootTime>),
    /// Send this signal to the child command and all its remaining descendants.
    SignalAll(Signal),
    Done(CommandExit),
}

impl TerminationState {
    /// Records the lock's latest lease; the child command must be terminated before it expires.
    pub(super) fn set_lease(&mut self, lease: Lease) {
        self.lease = Some(lease);
    }

    /// Records that the lock is lost and may already have a new holder.
    pub(super) fn on_lease_lost(&mut self, now: BootTime) {
        self.abort(now + LOST_LEASE_GRACE_PERIOD);
    }

    /// Records that the lock-holding parent process has exited.
    pub(super) fn on_holder_exit(&mut self, now: BootTime) {
        self.abort(now + GRACE_PERIOD);
    }

    /// Records a signal sent to the command.
    pub(super) fn on_signal(&mut self, signal: Signal) {
        self.is_signalled |= matches!(signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGQUIT);
    }

    /// Records the exit of the command's main process.
    pub(super) fn on_exit(&mut self, code: u8, by_signal: bool) {
        self.code = Some(code);
        self.is_signalled |= by_signal;
    }

    /// Decides whether to wait, signal the child command or finish. `all_exited` is true if the command has
    /// no descendants left.
    pub(super) fn next_action(&mut self, now: BootTime, all_exited: bool) -> GuardAction {
        if let Some(code) = self.code {
            // After a normal exit, background processes that the command started (a server, for example) are
            // left running.
            if all_exited || !(self.is_signalled || self.is_aborted) {
                return GuardAction::Done(CommandExit {
                    code,
                    is_cut: self.is_aborted,
                });
            }
            self.tighten_deadline(now + GRACE_PERIOD);
        } else if let Some(lease) = self.lease.filter(|lease| lease.stop_deadline() <= now) {
            self.abort(lease.kill_deadline());
        }
        let last = self.lease.map(|lease| lease.kill_deadline());
        match self.deadline.map(|end| last.map_or(end, |last| last.min(end))) {
            None => GuardAction::Wait(self.lease.map(|lease| lease.stop_deadline())),
            Some(end) if end <= now => GuardAction::SignalAll(Signal::SIGKILL),
            Some(_) => GuardAction::SignalAll(Signal::SIGTERM),
        }
    }

    fn abort(&mut self, deadline: BootTime) {
        self.is_aborted = true;
        self.tighten_deadline(deadline);
    }

    fn tighten_deadline(&mut self, deadline: BootTime) {
        self.deadline = Some(self.deadline.map_or(deadline, |current| current.min(deadline)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEND_SIGTERM: GuardAction = GuardAction::SignalAll(Signal::SIGTERM);
    const SEND_SIGKILL: GuardAction = GuardAction::SignalAll(Signal::SIGKILL);

    fn done_action(code: u8, is_aborted: bool) -> GuardAction {
        GuardAction::Done(CommandExit {
            code,
            is_cut: is_aborted,
        })
    }

    fn add_tenths_of_second(start: BootTime, tenths: u64) -> BootTime {
        start + Duration::from_millis(100 * tenths)
    }

    /// State of a command running under a ten-second lease.
    fn state_with_ten_second_lease(start: BootTime) -> TerminationState {
        let mut state = TerminationState::default();
        state.set_lease(Lease::new(10, start));
        state
    }

    #[test]
    fn command_is_killed_before_its_lease_expires() {
        let start = BootTime::now();
        let at = |tenths| add_tenths_of_second(start, tenths);
        let mut state = state_with_ten_second_lease(start);
        assert_eq!(state.next_action(at(1), false), GuardAction::Wait(Some(at(75))));
        state.set_lease(Lease::new(10, at(30)));
        assert_eq!(state.next_action(at(75), false), GuardAction::Wait(Some(at(105))));
        assert_eq!(state.next_action(at(105), false), SEND_SIGTERM);
        assert_eq!(state.next_action(at(119), false), SEND_SIGTERM);
        assert_eq!(state.next_action(at(120), false), SEND_SIGKILL);
        state.on_exit(137, true);
        assert_eq!(state.next_action(at(121), false), SEND_SIGKILL, "descendants remain");
        assert_eq!(state.next_action(at(122), true), done_action(137, true));
    }

    #[test]
    fn lease_loss_or_holder_exit_terminates_the_command() {
        let start = BootTime::now();
        let at = |tenths| add_tenths_of_second(start, tenths);
        let mut state = state_with_ten_second_lease(start);
        state.on_lease_lost(at(10));
        assert_eq!(state.next_action(at(10), false), SEND_SIGTERM);
        assert_eq!(state.next_action(at(20), false), SEND_SIGKILL);
        // If the lock-holding parent exits, the lock lasts until its TTL expires, so the command gets longer
        // to shut down.
        let mut state = state_with_ten_second_lease(start);
        state.on_holder_exit(at(10));
        assert_eq!(state.next_action(at(89), false), SEND_SIGTERM);
        assert_eq!(state.next_action(at(90), false), SEND_SIGKILL);
        let mut state = TerminationState::default();
        state.on_holder_exit(at(0));
        assert_eq!(state.next_action(at(99), false), SEND_SIGTERM);
        assert_eq!(state.next_action(at(100), false), SEND_SIGKILL);
    }

    #[test]
    fn descendants_survive_only_a_normal_exit() {
        let start = BootTime::now();
        let mut state = state_with_ten_second_lease(start);
        state.on_signal(Signal::SIGHUP);
        state.on_exit(0, false);
        assert_eq!(state.next_action(start, false), done_action(0, false), "a server stays");
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            let mut state = state_with_ten_second_lease(start);
            state.on_signal(signal);
            assert_eq!(
                state.next_action(start, false),
                GuardAction::Wait(Some(add_tenths_of_second(start, 75)))
            );
            state.on_exit(3, false);
            assert_eq!(state.next_action(start, false), SEND_SIGTERM);
            assert_eq!(state.next_action(start, true), done_action(3, false));
        }
        let mut state = state_with_ten_second_lease(start);
        state.on_exit(137, true);
        assert_eq!(
            state.next_action(start, false),
            SEND_SIGTERM,
            "only the shell was killed"
        );
        state.set_lease(Lease::new(10, add_tenths_of_second(start, 30)));
        assert_eq!(state.next_action(add_tenths_of_second(start, 99), false), SEND_SIGTERM);
        assert_eq!(state.next_action(add_tenths_of_second(start, 100), false), SEND_SIGKILL);
    }
}
