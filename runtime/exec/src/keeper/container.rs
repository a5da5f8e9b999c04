//! One container, as the keeper holds it.

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use berth_plan::Stdin;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, getpgid, kill_process_group};

use super::log_file::LogFile;
use super::poller::{Poller, Token};
use crate::log::{LineSplitter, Stream};
use crate::protocol::{ExitRecord, StartFailure};
use crate::reap::{self, Status};
use crate::sys;

const SIGKILL: i32 = 9;

/// How long a killed process that is in the way of a start may take to end; all else waits meanwhile. Then the start is
/// refused.
const EXIT_TIMEOUT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// Where a container is in its life.
#[derive(Debug)]
pub(super) enum Phase {
    /// The stage has not said yet how it went.
    Starting {
        /// The request to be answered; none when whoever asked is gone.
        number: Option<u64>,
        report: WatchedFd,
        /// It has got as far as the command.
        ready: bool,
        /// It is the process that becomes the command.
        is_final_process: bool,
        /// The step that failed, and why.
        fault: Option<(u32, i32)>,
        deadline: Instant,
    },
    Running,
    /// It never ran; only its process is left.
    Failed,
    Exited(ExitRecord),
}

/// A descriptor in the poller.
#[derive(Debug)]
pub(super) struct WatchedFd {
    pub(super) fd: OwnedFd,
    /// None while nothing is expected of it.
    pub(super) token: Option<Token>,
}

impl WatchedFd {
    pub(super) fn unwatch(&mut self, poller: &mut Poller) {
        if let Some(token) = self.token.take() {
            poller.unwatch(self.fd.as_fd(), token);
        }
    }
}

/// One of the outputs.
#[derive(Debug)]
pub(super) struct Output {
    /// None after its end.
    pub(super) pipe: Option<WatchedFd>,
    pub(super) lines: LineSplitter,
}

impl Output {
    pub(super) fn new(stream: Stream, pipe: Option<WatchedFd>) -> Self {
        Self {
            pipe,
            lines: LineSplitter::new(stream),
        }
    }
}

/// The container's input.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) pipe: WatchedFd,
    pub(super) kind: Stdin,
    /// What the pipe had no room for; no more is taken from clients meanwhile, so this is at most one piece.
    pub(super) pending: Vec<u8>,
    /// Close it as soon as nothing waits.
    pub(super) closing: bool,
}

#[derive(Debug)]
pub(super) struct Container {
    pub(super) pid: i32,
    pub(super) started_at: u64,
    pub(super) phase: Phase,
    /// None after it has been reaped.
    pub(super) process: Option<WatchedFd>,
    /// The first is standard output.
    pub(super) outputs: [Output; 2],
    pub(super) input: Option<Input>,
    /// What its input is, once there is one.
    pub(super) stdin: Stdin,
    /// It has a terminal: `terminal` is its other end as long as it lives.
    pub(super) has_terminal: bool,
    pub(super) terminal: Option<OwnedFd>,
    /// The container that it was added to.
    pub(super) parent_container: Option<String>,
    pub(super) log: Option<LogFile>,
    /// The answer to its start, when its process has ended.
    pub(super) failed: Option<(Option<u64>, StartFailure)>,
    /// Nobody wants to know about its end.
    pub(super) forgotten: bool,
    pub(super) oom_counter: Option<PathBuf>,
    /// What the counter said at first.
    pub(super) oom_before: u64,
    /// The time since the boot at which it is killed.
    pub(super) kill_deadline: Option<Duration>,
    /// While it runs with a deadline.
    pub(super) watchdog: Option<sys::Watchdog>,
}

impl Container {
    pub(super) fn is_alive(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn output(&mut self, stream: Stream) -> &mut Output {
        let [stdout, stderr] = &mut self.outputs;
        match stream {
            Stream::Stdout => stdout,
            Stream::Stderr => stderr,
        }
    }

    /// A signal to the first process; false when there is none any more. What was added to a container is killed with its
    /// children: the end of a container is the end of all that is in it, that of another process is nobody's but its own.
    pub(super) fn signal(&self, signal: i32) -> bool {
        let Some(process) = &self.process else {
            return false;
        };
        if signal == SIGKILL && self.parent_container.is_some() {
            self.kill_group();
        }
        sys::signal_process(process.fd.as_fd(), signal).is_ok()
    }

    /// The number is its own until its end has been taken.
    fn kill_group(&self) {
        let own = Pid::from_raw(self.pid).filter(|pid| getpgid(Some(*pid)) == Ok(*pid));
        if let Some(group) = own {
            // It may have ended a moment ago.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    pub(super) fn kill(&self) {
        self.signal(SIGKILL);
    }

    /// A container with a deadline must not outlive the keeper, so one without a watchdog is killed.
    pub(super) fn start_watchdog(&mut self) {
        if let Some(process) = self.process.as_ref().filter(|_| self.kill_deadline.is_some()) {
            self.watchdog = sys::Watchdog::spawn(process.fd.as_fd())
                .inspect_err(|_| self.kill())
                .ok();
        }
    }

    /// A deadline never comes nearer, and none is set for a container that has started without one.
    pub(super) fn extend_deadline(&mut self, deadline: Option<Duration>) {
        self.kill_deadline = self.kill_deadline.zip(deadline).map(|(old, new)| old.max(new));
        if let Some(watchdog) = self.watchdog.take_if(|_| deadline.is_none()) {
            watchdog.disarm();
        }
    }

    /// Nobody hears the answer to its start any more. A container is taken back then, as whoever comes next will: what
    /// was never told to be there is not there. What was added to one runs to its own end.
    pub(super) fn abandon_start(&mut self) {
        if let Phase::Starting { number, .. } = &mut self.phase {
            *number = None;
            if self.parent_container.is_none() {
                self.forgotten = true;
                self.kill();
            }
        }
        if let Some((number, _)) = &mut self.failed {
            *number = None;
        }
    }

    /// Waits a moment for the end of a process that has been killed.
    pub(super) fn wait_for_exit(&self) {
        let Some(process) = &self.process else {
            return;
        };
        let mut fds = [PollFd::new(&process.fd, PollFlags::IN)];
        // One that does not end in time is in the way of the next of its name, which says so.
        let _ = poll(&mut fds, Some(&EXIT_TIMEOUT));
    }

    pub(super) fn reap(&self) -> Option<Status> {
        reap::reap(&self.process.as_ref()?.fd)
    }

    pub(super) fn drop_process(&mut self, poller: &mut Poller) {
        if let Some(mut process) = self.process.take() {
            process.unwatch(poller);
        }
    }

    /// Without the streams of a container nothing more is read of it.
    pub(super) fn drop_streams(&mut self, poller: &mut Poller) {
        for output in &mut self.outputs {
            if let Some(mut pipe) = output.pipe.take() {
                pipe.unwatch(poller);
            }
        }
        self.drop_input(poller);
        self.terminal = None;
        if let Phase::Starting { report, .. } = &mut self.phase {
            report.unwatch(poller);
        }
    }

    pub(super) fn drop_input(&mut self, poller: &mut Poller) {
        if let Some(mut input) = self.input.take() {
            input.pipe.unwatch(poller);
        }
    }

    /// Keeps whole records, if anything is kept. True when lines are missing of which the log has yet to tell.
    pub(super) fn append(&mut self, records: &[u8]) -> bool {
        let Some(log) = &mut self.log else {
            return false;
        };
        log.append(records);
        log.has_unreported_loss()
    }

    pub(super) fn was_oom_killed(&self) -> bool {
        reap::oom_kills(self.oom_counter.as_deref()) > self.oom_before
    }
}
