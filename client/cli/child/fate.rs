//! Decides when a command has to end, and with it all that it has started.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::Ended;
use crate::boot_time::BootTime;
use crate::lease::Lease;

/// From SIGTERM to SIGKILL, unless what is held for the command ends before.
const PATIENCE: Duration = Duration::from_secs(10);

/// The same where somebody else may hold it already.
const SHORT_PATIENCE: Duration = Duration::from_secs(1);

/// What is known of a command, and what follows from it.
#[derive(Debug, Default)]
pub(super) struct Fate {
    lease: Option<Lease>,
    /// It got a signal that is to end it.
    is_asked: bool,
    /// How it ended.
    code: Option<u8>,
    /// The guard has ended it.
    is_cut: bool,
    /// Everything has to be gone at this moment.
    deadline: Option<BootTime>,
}

/// What is to be done now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing until this moment.
    Wait(Option<BootTime>),
    /// Everything that runs has to get this signal.
    End(Signal),
    Done(Ended),
}

impl Fate {
    /// What the command needs is held from here on by this lease.
    pub(super) fn hold(&mut self, lease: Lease) {
        self.lease = Some(lease);
    }

    /// Whatever was held for the command is lost, and may be somebody else's.
    pub(super) fn lose(&mut self, now: BootTime) {
        self.cut(now + SHORT_PATIENCE);
    }

    /// The process that the command was started for has ended.
    pub(super) fn abandon(&mut self, now: BootTime) {
        self.cut(now + PATIENCE);
    }

    /// The command gets a signal.
    pub(super) fn signal(&mut self, signal: Signal) {
        self.is_asked |= matches!(signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGQUIT);
    }

    /// The command itself has ended.
    pub(super) fn ended(&mut self, code: u8, by_signal: bool) {
        self.code = Some(code);
        self.is_asked |= by_signal;
    }

    /// What comes next; `is_alone` where nothing is left that the command has started.
    pub(super) fn next(&mut self, now: BootTime, is_alone: bool) -> Step {
        if let Some(code) = self.code {
            // What a command leaves behind when it ends by itself is meant to stay, a server that it has started for example.
            if is_alone || !(self.is_asked || self.is_cut) {
                return Step::Done(Ended {
                    code,
                    is_cut: self.is_cut,
                });
            }
            self.end_until(now + PATIENCE);
        } else if let Some(lease) = self.lease.filter(|lease| lease.given_up() <= now) {
            self.cut(lease.last_moment());
        }
        let last = self.lease.map(|lease| lease.last_moment());
        match self.deadline.map(|end| last.map_or(end, |last| last.min(end))) {
            None => Step::Wait(self.lease.map(|lease| lease.given_up())),
            Some(end) if end <= now => Step::End(Signal::SIGKILL),
            Some(_) => Step::End(Signal::SIGTERM),
        }
    }

    fn cut(&mut self, end: BootTime) {
        self.is_cut = true;
        self.end_until(end);
    }

    fn end_until(&mut self, end: BootTime) {
        self.deadline = Some(self.deadline.map_or(end, |known| known.min(end)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: Step = Step::End(Signal::SIGTERM);
    const KILL: Step = Step::End(Signal::SIGKILL);

    fn done(code: u8, is_cut: bool) -> Step {
        Step::Done(Ended { code, is_cut })
    }

    fn seconds(begin: BootTime, tenths: u64) -> BootTime {
        begin + Duration::from_millis(100 * tenths)
    }

    /// A command that needs a lease of ten seconds.
    fn held(begin: BootTime) -> Fate {
        let mut fate = Fate::default();
        fate.hold(Lease::new(10, begin));
        fate
    }

    #[test]
    fn a_command_ends_before_what_it_needs() {
        let begin = BootTime::now();
        let at = |tenths| seconds(begin, tenths);
        let mut fate = held(begin);
        assert_eq!(fate.next(at(1), false), Step::Wait(Some(at(75))));
        fate.hold(Lease::new(10, at(30)));
        assert_eq!(fate.next(at(75), false), Step::Wait(Some(at(105))));
        assert_eq!(fate.next(at(105), false), TERM);
        assert_eq!(fate.next(at(119), false), TERM);
        assert_eq!(fate.next(at(120), false), KILL);
        fate.ended(137, true);
        assert_eq!(fate.next(at(121), false), KILL, "something is left");
        assert_eq!(fate.next(at(122), true), done(137, true));
    }

    #[test]
    fn nobody_else_may_have_to_wait_for_it() {
        let begin = BootTime::now();
        let at = |tenths| seconds(begin, tenths);
        let mut fate = held(begin);
        fate.lose(at(10));
        assert_eq!(fate.next(at(10), false), TERM);
        assert_eq!(fate.next(at(20), false), KILL);
        // The lock stays for its time after its holder has ended.
        let mut fate = held(begin);
        fate.abandon(at(10));
        assert_eq!(fate.next(at(89), false), TERM);
        assert_eq!(fate.next(at(90), false), KILL);
        let mut fate = Fate::default();
        fate.abandon(at(0));
        assert_eq!(fate.next(at(99), false), TERM);
        assert_eq!(fate.next(at(100), false), KILL);
    }

    #[test]
    fn what_stays_after_a_command() {
        let begin = BootTime::now();
        let mut fate = held(begin);
        fate.signal(Signal::SIGHUP);
        fate.ended(0, false);
        assert_eq!(fate.next(begin, false), done(0, false), "a server stays");
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            let mut fate = held(begin);
            fate.signal(signal);
            assert_eq!(fate.next(begin, false), Step::Wait(Some(seconds(begin, 75))));
            fate.ended(3, false);
            assert_eq!(fate.next(begin, false), TERM);
            assert_eq!(fate.next(begin, true), done(3, false));
        }
        let mut fate = held(begin);
        fate.ended(137, true);
        assert_eq!(
            fate.next(begin, false),
            TERM,
            "somebody has killed the shell only"
        );
        fate.hold(Lease::new(10, seconds(begin, 30)));
        assert_eq!(fate.next(seconds(begin, 99), false), TERM);
        assert_eq!(fate.next(seconds(begin, 100), false), KILL);
    }
}
