//! The guard process: starts a command, and terminates it and its descendants as [`TerminationState`] directs.
//!
//! The guard runs in its own session, out of reach of terminal and process-group signals. Its name does not
//! contain "berth", so `pkill berth` misses it too.

use std::collections::BTreeSet;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::process::exit;

use berth_linux::process_tree;
use berth_spawn::SignalsUnblockedCommand;
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, recvmsg, send};
use rustix::process::{WaitOptions, wait};

use super::termination::{GuardAction, TerminationState};
use super::{CommandExit, GuardMessage, GuardReport, MAX_MESSAGE_BYTES};
use crate::commands::lease::Lease;
use crate::plumbing::boot_time::BootTime;
use crate::plumbing::terminal::print_diagnostic;

/// The hidden subcommand that runs the guard, the process that supervises a child command.
pub(crate) const GUARD_SUBCOMMAND: &str = "__guard";

/// Poll interval for surviving processes during termination, since they may keep forking.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 50_000_000,
};

struct CommandSupervisor {
    /// Socket to the parent process, which holds the distributed lock; `None` once the parent has exited.
    parent_socket: Option<OwnedFd>,
    /// Becomes readable on SIGCHLD.
    sigchld: SignalFd,
    command_pid: i32,
    state: TerminationState,
    /// PIDs that were sent SIGTERM; each gets it only once.
    sigterm_sent: BTreeSet<i32>,
    /// Whether an EPERM from `kill` has been reported; it is reported only once.
    eperm_reported: bool,
}

/// Entry point of the guard (supervisor) process. Its arguments are the command to run; its stdin is a socket
/// to the parent process.
pub(crate) fn run() -> ! {
    let guarded = io::stdin().as_fd().try_clone_to_owned().and_then(|holder| {
        let outcome = match spawn_and_supervise(&holder) {
            Ok(outcome) => outcome,
            Err(error) => GuardReport::NotStarted(error.raw_os_error().unwrap_or(Errno::EIO as i32)),
        };
        let outcome = serde_json::to_vec(&outcome)?;
        // Ignore errors: if the parent is gone, the result is not needed.
        let _ = send(&holder, &outcome, SendFlags::NOSIGNAL);
        Ok(())
    });
    exit(i32::from(guarded.is_err()))
}

/// Starts the command and supervises it until it exits. `holder` is the socket to the parent process.
fn spawn_and_supervise(holder: &OwnedFd) -> io::Result<GuardReport> {
    let (input, lease) = receive_stdin_and_lease(holder)?;

    SigSet::all().thread_block()?;
    let sigchld: SigSet = [Signal::SIGCHLD].into_iter().collect();
    let sigchld = SignalFd::with_flags(&sigchld, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    nix::sys::prctl::set_name(c"guard")?;

    // The arguments begin with `berth` and the hidden subcommand.
    let mut args = std::env::args_os().skip(2);
    let program = args.next().unwrap_or_default();
    let command = SignalsUnblockedCommand {
        program: &program,
        args: args.collect(),
        streams: [Some(input.as_fd()), None, None],
        has_own_group: false,
    };

    let mut state = TerminationState::default();
    if let Some(lease) = lease {
        state.set_lease(lease);
    }
    let mut guard = CommandSupervisor {
        parent_socket: Some(holder.try_clone()?),
        sigchld,
        command_pid: 0,
        state,
        sigterm_sent: BTreeSet::new(),
        eperm_reported: false,
    };
    guard.command_pid = command.spawn()?.as_raw();
    drop(input);

    // Move this supervisor process to a new session, so that the command's process group becomes orphaned
    // when the shell exits. Otherwise Ctrl-Z could suspend the group with no shell left to resume it.
    // `setsid` fails only for a group leader, which this process is not.
    let _ = nix::unistd::setsid();

    Ok(GuardReport::Ended(guard.supervise()))
}

/// Receives the parent process's first message: the stdin descriptor for the command, and the lock's lease, if any.
fn receive_stdin_and_lease(holder: &OwnedFd) -> io::Result<(OwnedFd, Option<Lease>)> {
    let mut message = [0; MAX_MESSAGE_BYTES];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut parts = [IoSliceMut::new(&mut message)];
    let length = recvmsg(holder, &mut parts, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes;
    let input = ancillary.drain().find_map(|message| {
        if let RecvAncillaryMessage::ScmRights(mut descriptors) = message {
            descriptors.next()
        } else {
            None
        }
    });
    let lease = serde_json::from_slice(&message[..length])?;
    Ok((input.ok_or(Errno::EBADF)?, lease))
}

impl CommandSupervisor {
    fn supervise(mut self) -> CommandExit {
        loop {
            self.handle_messages();
            let all_exited = self.reap();
            match self.state.next_action(BootTime::now(), all_exited) {
                GuardAction::Done(ended) => return ended,
                GuardAction::SignalAll(signal) => {
                    self.signal_all(signal);
                    self.wait(None, Some(&POLL_INTERVAL));
                }
                GuardAction::Wait(None) => self.wait(None, None),
                GuardAction::Wait(Some(until)) => match until.create_timerfd() {
                    Ok(timer) => self.wait(Some(&timer), None),
                    // The timer could not be created (out of memory or file descriptors), so fall back to polling.
                    Err(_) => self.wait(None, Some(&POLL_INTERVAL)),
                },
            }
        }
    }

    /// Blocks until the parent process sends a message, SIGCHLD arrives, `timer` fires or `timeout` elapses.
    fn wait(&self, timer: Option<&OwnedFd>, timeout: Option<&Timespec>) {
        let sources = [self.parent_socket.as_ref(), timer].into_iter().flatten();
        let sources = sources.map(AsFd::as_fd).chain([self.sigchld.as_fd()]);
        let mut sources: Vec<PollFd<'_>> = sources.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        // Ignore errors: `poll` fails only with EINTR or ENOMEM, and the caller's loop retries.
        let _ = poll(&mut sources, timeout);
        // Just drain the signalfd; `reap` finds out which children have exited.
        while let Ok(Some(_)) = self.sigchld.read_signal() {}
    }

    fn handle_messages(&mut self) {
        while let Some(holder) = &self.parent_socket {
            let mut message = [0; MAX_MESSAGE_BYTES];
            let request = match rustix::net::recv(holder, &mut message[..], RecvFlags::DONTWAIT) {
                Ok((length @ 1.., _)) => serde_json::from_slice(&message[..length]),
                Err(rustix::io::Errno::AGAIN) => return,
                Err(rustix::io::Errno::INTR) => continue,
                Ok(_) | Err(_) => {
                    self.parent_socket = None;
                    self.state.on_holder_exit(BootTime::now());
                    print_diagnostic("terminating the command: the process holding its lock or registration is gone");
                    return;
                }
            };
            // Ignore parse errors, which cannot occur: this process and its parent run the same binary.
            match request {
                Ok(GuardMessage::Hold(lease)) => self.state.set_lease(lease),
                Ok(GuardMessage::Lose) => self.state.on_lease_lost(BootTime::now()),
                Ok(GuardMessage::Signal { number, is_sent }) => self.forward_signal(number, is_sent),
                Err(_) => {}
            }
        }
    }

    fn forward_signal(&mut self, number: i32, is_sent: bool) {
        let Ok(signal) = Signal::try_from(number) else {
            return;
        };
        self.state.on_signal(signal);
        if !is_sent && let Err(error) = kill(Pid::from_raw(self.command_pid), signal) {
            print_diagnostic(format!("{signal} could not be forwarded: {error}"));
        }
    }

    /// Reaps all exited children; returns true if no children remain.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((process, status))) if process.as_raw_nonzero().get() == self.command_pid => {
                    let signal = status.terminating_signal();
                    let code = status.exit_status().or_else(|| signal.map(|signal| 128 + signal));
                    let code = code.and_then(|code| u8::try_from(code).ok());
                    self.state
                        .on_exit(code.unwrap_or(crate::plumbing::exit::FAILED), signal.is_some());
                }
                Ok(Some(_)) | Err(rustix::io::Errno::INTR) => {}
                Ok(None) => return false,
                Err(_) => return true,
            }
        }
    }

    /// Sends a signal to all descendants.
    fn signal_all(&mut self, signal: Signal) {
        // If `/proc` is unavailable, descendants cannot be listed, so signal only the direct child.
        let descendants = process_tree::descendants(std::process::id()).unwrap_or_else(|_| vec![self.command_pid]);
        for process in descendants {
            if signal != Signal::SIGKILL && !self.sigterm_sent.insert(process) {
                continue;
            }
            match kill(Pid::from_raw(process), signal) {
                Err(Errno::EPERM) if !std::mem::replace(&mut self.eperm_reported, true) => {
                    print_diagnostic(format!(
                        "process {process} cannot be killed: it belongs to another user"
                    ));
                }
                // Also send SIGCONT, since a stopped process cannot handle the signal. Ignore errors: the
                // process may have just exited.
                Ok(()) | Err(_) => drop(kill(Pid::from_raw(process), Signal::SIGCONT)),
            }
        }
    }
}
