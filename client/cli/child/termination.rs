//! Decides when a command has to end, and with it all that it has started.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::CommandExit;
use crate::boot_time::BootTime;
use crate::lease::Lease;

/// From SIGTERM to SIGKILL, unless what is held for the command ends before.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The same where somebody else may hold it already.
const LOST_LEASE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// What is known of a command, and what follows from it.
#[derive(Debug, Default)]
pub(super) struct TerminationState {
    lease: Option<Lease>,
    /// It got a signal that is to end it.
    is_signalled: bool,
    /// How it ended.
    code: Option<u8>,
    /// The guard has ended it.
    is_aborted: bool,
    /// Everything has to be gone at this moment.
    deadline: Option<BootTime>,
}

/// What is to be done now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum GuardAction {
    /// Nothing until this moment.
    Wait(Option<BootTime>),
    /// Everything that runs has to get this signal.
    SignalAll(Signal),
    Done(CommandExit),
}

impl TerminationState {
    /// What the command needs is held from here on by this lease.
    pub(super) fn set_lease(&mut self, lease: Lease) {
        self.lease = Some(lease);
    }

    /// Whatever was held for the command is lost, and may be somebody else's.
    pub(super) fn on_lease_lost(&mut self, now: BootTime) {
        self.abort(now + LOST_LEASE_GRACE_PERIOD);
    }

    /// The process that the command was started for has ended.
    pub(super) fn on_holder_exit(&mut self, now: BootTime) {
        self.abort(now + GRACE_PERIOD);
    }

    /// The command gets a signal.
    pub(super) fn signal(&mut self, signal: Signal) {
        self.is_signalled |= matches!(signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGQUIT);
    }

    /// The command itself has ended.
    pub(super) fn on_exit(&mut self, code: u8, by_signal: bool) {
        self.code = Some(code);
        self.is_signalled |= by_signal;
    }

    /// What comes next; `is_alone` where nothing is left that the command has started.
    pub(super) fn next(&mut self, now: BootTime, all_exited: bool) -> GuardAction {
        if let Some(code) = self.code {
            // What a command leaves behind when it ends by itself is meant to stay, a server that it has started for example.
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

    const TERM: GuardAction = GuardAction::SignalAll(Signal::SIGTERM);
    const KILL: GuardAction = GuardAction::SignalAll(Signal::SIGKILL);

    fn done(code: u8, is_aborted: bool) -> GuardAction {
        GuardAction::Done(CommandExit {
            code,
            is_cut: is_aborted,
        })
    }

    fn after_tenths(start: BootTime, tenths: u64) -> BootTime {
        start + Duration::from_millis(100 * tenths)
    }

    /// A command that needs a lease of ten seconds.
    fn with_lease(start: BootTime) -> TerminationState {
        let mut state = TerminationState::default();
        state.set_lease(Lease::new(10, start));
        state
    }

    #[test]
    fn command_is_killed_before_its_lease_expires() {
        let start = BootTime::now();
        let at = |tenths| after_tenths(start, tenths);
        let mut state = with_lease(start);
        assert_eq!(state.next(at(1), false), GuardAction::Wait(Some(at(75))));
        state.set_lease(Lease::new(10, at(30)));
        assert_eq!(state.next(at(75), false), GuardAction::Wait(Some(at(105))));
        assert_eq!(state.next(at(105), false), TERM);
        assert_eq!(state.next(at(119), false), TERM);
        assert_eq!(state.next(at(120), false), KILL);
        state.on_exit(137, true);
        assert_eq!(state.next(at(121), false), KILL, "something is left");
        assert_eq!(state.next(at(122), true), done(137, true));
    }

    #[test]
    fn lease_loss_or_holder_exit_terminates_the_command() {
        let start = BootTime::now();
        let at = |tenths| after_tenths(start, tenths);
        let mut state = with_lease(start);
        state.on_lease_lost(at(10));
        assert_eq!(state.next(at(10), false), TERM);
        assert_eq!(state.next(at(20), false), KILL);
        // The lock stays for its time after its holder has ended.
        let mut state = with_lease(start);
        state.on_holder_exit(at(10));
        assert_eq!(state.next(at(89), false), TERM);
        assert_eq!(state.next(at(90), false), KILL);
        let mut state = TerminationState::default();
        state.on_holder_exit(at(0));
        assert_eq!(state.next(at(99), false), TERM);
        assert_eq!(state.next(at(100), false), KILL);
    }

    #[test]
    fn descendants_survive_only_a_normal_exit() {
        let start = BootTime::now();
        let mut state = with_lease(start);
        state.signal(Signal::SIGHUP);
        state.on_exit(0, false);
        assert_eq!(state.next(start, false), done(0, false), "a server stays");
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            let mut state = with_lease(start);
            state.signal(signal);
            assert_eq!(
                state.next(start, false),
                GuardAction::Wait(Some(after_tenths(start, 75)))
            );
            state.on_exit(3, false);
            assert_eq!(state.next(start, false), TERM);
            assert_eq!(state.next(start, true), done(3, false));
        }
        let mut state = with_lease(start);
        state.on_exit(137, true);
        assert_eq!(
            state.next(start, false),
            TERM,
            "somebody has killed the shell only"
        );
        state.set_lease(Lease::new(10, after_tenths(start, 30)));
        assert_eq!(state.next(after_tenths(start, 99), false), TERM);
        assert_eq!(state.next(after_tenths(start, 100), false), KILL);
    }
}
