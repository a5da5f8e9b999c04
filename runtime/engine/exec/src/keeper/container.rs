//! The state that the keeper holds for one container.

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use berth_plan::StdinMode;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, getpgid, kill_process_group};

use super::log_file::LogFile;
use super::poller::{Poller, Token};
use crate::log::{LineSplitter, Stream};
use crate::protocol::{ExitRecord, StartFailure};
use crate::reap::{self, ProcessExitStatus};
use crate::sys;

const SIGKILL: i32 = 9;

/// How long a start waits for a killed process with the same ID to exit before it fails. The event loop
/// blocks meanwhile.
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// A container's lifecycle phase.
#[derive(Debug)]
pub(super) enum Phase {
    /// The container setup process has not reported success or failure yet.
    Starting {
        /// ID of the start request to respond to, or `None` if the daemon has disconnected.
        number: Option<u64>,
        report: WatchedFd,
        /// The container setup process has finished its steps and is about to exec the command.
        ready: bool,
        /// Whether the tracked process will exec the container's command itself, rather than fork once more.
        is_final_process: bool,
        /// Index and errno of the container setup step that failed, if any.
        fault: Option<(u32, i32)>,
        deadline: Instant,
    },
    Running,
    /// The start failed; the process still has to be reaped.
    Failed,
    Exited(ExitRecord),
}

/// A file descriptor and its epoll registration.
#[derive(Debug)]
pub(super) struct WatchedFd {
    pub(super) fd: OwnedFd,
    /// The epoll token; `None` while the descriptor is not registered with epoll.
    pub(super) token: Option<Token>,
}

impl WatchedFd {
    pub(super) fn unwatch(&mut self, poller: &mut Poller) {
        if let Some(token) = self.token.take() {
            poller.unwatch(self.fd.as_fd(), token);
        }
    }
}

/// A container's stdout or stderr.
#[derive(Debug)]
pub(super) struct OutputPipe {
    /// The descriptor that the container's output is read from; `None` after EOF.
    pub(super) pipe: Option<WatchedFd>,
    pub(super) lines: LineSplitter,
}

impl OutputPipe {
    pub(super) fn new(stream: Stream, pipe: Option<WatchedFd>) -> Self {
        Self {
            pipe,
            lines: LineSplitter::new(stream),
        }
    }
}

/// The container's stdin.
#[derive(Debug)]
pub(super) struct StdinPipe {
    pub(super) pipe: WatchedFd,
    pub(super) kind: StdinMode,
    /// Input that did not fit in the pipe. At most one chunk, because clients are not read meanwhile.
    pub(super) pending: Vec<u8>,
    /// Close stdin once the pending input is written.
    pub(super) closing: bool,
}

#[derive(Debug)]
pub(super) struct Container {
    pub(super) pid: i32,
    pub(super) started_at: u64,
    pub(super) phase: Phase,
    /// The pidfd, or `None` once the process has been reaped.
    pub(super) process: Option<WatchedFd>,
    /// Stdout and stderr, in that order.
    pub(super) outputs: [OutputPipe; 2],
    pub(super) input: Option<StdinPipe>,
    /// How the container's stdin is configured. Takes effect once its pipe or terminal is connected.
    pub(super) stdin: StdinMode,
    /// Whether the process has a TTY. `terminal` holds the PTY master while it runs.
    pub(super) has_terminal: bool,
    pub(super) terminal: Option<OwnedFd>,
    /// For an exec process, the ID of its container.
    pub(super) parent_container: Option<String>,
    pub(super) log: Option<LogFile>,
    /// The start failure to report once the process has exited.
    pub(super) start_failure: Option<(Option<u64>, StartFailure)>,
    /// The daemon no longer wants an exit notification.
    pub(super) forgotten: bool,
    pub(super) oom_counter: Option<PathBuf>,
    /// The OOM kill count when the process started.
    pub(super) oom_before: u64,
    /// When the container must be killed (its fencing deadline), as time since boot.
    pub(super) kill_deadline: Option<Duration>,
    /// A helper process that kills the container if this keeper dies. Present only while the
    /// container has a kill deadline.
    pub(super) watchdog: Option<sys::Watchdog>,
}

impl Container {
    pub(super) fn is_alive(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn output(&mut self, stream: Stream) -> &mut OutputPipe {
        let [stdout, stderr] = &mut self.outputs;
        match stream {
            Stream::Stdout => stdout,
            Stream::Stderr => stderr,
        }
    }

    /// Signals the main process; returns false if it is gone. For an exec process, `SIGKILL` goes to its
    /// whole process group, because its children, unlike those of PID 1, do not die with it.
    pub(super) fn signal(&self, signal: i32) -> bool {
        let Some(process) = &self.process else {
            return false;
        };
        if signal == SIGKILL && self.parent_container.is_some() {
            self.kill_group();
        }
        sys::signal_process(process.fd.as_fd(), signal).is_ok()
    }

    /// Kills the process group. Its ID cannot be reused until the process is reaped.
    fn kill_group(&self) {
        let own = Pid::from_raw(self.pid).filter(|pid| getpgid(Some(*pid)) == Ok(*pid));
        if let Some(group) = own {
            // Ignore errors: the process group may have just exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    pub(super) fn kill(&self) {
        self.signal(SIGKILL);
    }

    /// If the container has a kill deadline, starts a watchdog process that kills it should this keeper
    /// die. If the watchdog cannot start, the container is killed now.
    pub(super) fn start_watchdog(&mut self) {
        if let Some(process) = self.process.as_ref().filter(|_| self.kill_deadline.is_some()) {
            self.watchdog = sys::Watchdog::spawn(process.fd.as_fd())
                .inspect_err(|_| self.kill())
                .ok();
        }
    }

    /// Extends the kill deadline, or clears it with `None`. Never shortens it, or adds one to a container
    /// that has none.
    pub(super) fn extend_deadline(&mut self, deadline: Option<Duration>) {
        self.kill_deadline = self.kill_deadline.zip(deadline).map(|(old, new)| old.max(new));
        if let Some(watchdog) = self.watchdog.take_if(|_| deadline.is_none()) {
            watchdog.disarm();
        }
    }

    /// Handles the daemon disconnecting while this process is starting. A container is killed, because the
    /// next daemon rolls back unacknowledged starts; an exec process keeps running.
    pub(super) fn abandon_start(&mut self) {
        if let Phase::Starting { number, .. } = &mut self.phase {
            *number = None;
            if self.parent_container.is_none() {
                self.forgotten = true;
                self.kill();
            }
        }
        if let Some((number, _)) = &mut self.start_failure {
            *number = None;
        }
    }

    /// Waits briefly for a killed process to exit.
    pub(super) fn wait_for_exit(&self) {
        let Some(process) = &self.process else {
            return;
        };
        let mut fds = [PollFd::new(&process.fd, PollFlags::IN)];
        // Ignore a timeout: the following start then fails because the container ID is still in use.
        let _ = poll(&mut fds, Some(&EXIT_TIMEOUT));
    }

    pub(super) fn reap(&self) -> Option<ProcessExitStatus> {
        reap::reap(&self.process.as_ref()?.fd)
    }

    pub(super) fn drop_process(&mut self, poller: &mut Poller) {
        if let Some(mut process) = self.process.take() {
            process.unwatch(poller);
        }
    }

    /// Closes the container's streams and stops polling them.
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

    /// Appends complete records to the container's log, if it has one. Returns true if the log has dropped
    /// lines and has yet to record that.
    pub(super) fn append_to_log(&mut self, records: &[u8]) -> bool {
        let Some(log) = &mut self.log else {
            return false;
        };
        log.append(records);
        log.has_unreported_dropped_lines()
    }

    pub(super) fn was_oom_killed(&self) -> bool {
        reap::read_oom_kill_count(self.oom_counter.as_deref()) > self.oom_before
    }
}
