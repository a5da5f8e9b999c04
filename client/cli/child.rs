//! A command that runs while something is held for it: a lock, or the keys of a service.
//!
//! ```text
//! shell ─── berth lock ─── guard ─── command ─── …
//!             │  ▲           │ ▲
//!             │  └── Ended ──┘ │
//!             └─ Hold, Signal ─┘
//! ```
//!
//! `berth lock` can be killed, be stopped or hang in its network, and the command must end all the same before somebody else gets
//! the lock. So another process has the command, which knows nothing but until when the lock is held: the guard.
//!
//! The command stays in the process group of `berth lock`. A terminal thus takes both for one job, with all that stands beside them
//! in a pipe: Ctrl-C, Ctrl-Z and `fg` reach them as ever, and a pager behind the pipe can read keys. With a group of its own, the
//! command would have to be given the terminal, and the pager would lose it. What belongs to the command is therefore told by
//! descent: the guard is a subreaper, the parent of every process below it that loses its own, so that daemons stay below it, too.

mod guard;
mod process_tree;
mod signals;
mod termination;

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType, sendmsg,
    socketpair,
};
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use crate::exit::{self, FAILED, Failure};
use crate::lease::Lease;

pub(crate) use guard::{GUARD_SUBCOMMAND, run as guard};
pub(crate) use signals::{ReceivedSignal, Signals};

/// Longest message between the two.
const MAX_MESSAGE_BYTES: usize = 1024;

/// Pause between two tries to end what a guard has left.
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// What a guard is told.
#[derive(Debug, Serialize, Deserialize)]
enum GuardMessage {
    /// What the command needs is held by this lease.
    Hold(Lease),
    /// The command gets a signal, or has got it already.
    Signal { number: i32, is_sent: bool },
    /// What the command needs is lost.
    Lose,
}

/// What a guard says.
#[derive(Debug, Serialize, Deserialize)]
enum GuardReport {
    /// The command could not be started, by the system's number of the error.
    NotStarted(i32),
    Ended(CommandExit),
}

/// The end of a command with all that had to end with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandExit {
    /// As a shell has it.
    pub(crate) code: u8,
    /// It was ended, as what it needs was not held any more.
    pub(crate) is_cut: bool,
}

/// A running command. Dropping it ends the command.
pub(crate) struct Child {
    program: OsString,
    process: Cell<Option<std::process::Child>>,
    guard: UnixStream,
    lease: Cell<Option<Lease>>,
}

impl Child {
    /// Starts a command with further variables. With a lease it ends in time before that does.
    pub(crate) fn start(
        program: &OsString,
        args: &[OsString],
        variables: &[(&str, String)],
        lease: Option<Lease>,
    ) -> Result<Self, Failure> {
        let (ours, theirs) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        send_stdin_and_lease(&ours, lease)?;
        if lease.is_some() {
            // What is below a guard that somebody kills is found below this process.
            nix::sys::prctl::set_child_subreaper(true)?;
        }
        let variables = variables.iter().map(|(name, value)| (name, value));
        let mut guard = Command::new("/proc/self/exe");
        guard.arg0("berth").arg(GUARD_SUBCOMMAND).arg(program).args(args);
        let process = guard.envs(variables).stdin(Stdio::from(theirs)).spawn();
        // With it goes our copy of the other end.
        drop(guard);
        let process = process.map_err(|error| {
            let text = "the process that guards the command cannot be started";
            Failure::new(FAILED, anyhow::Error::new(error).context(text))
        })?;
        let guard = std::os::unix::net::UnixStream::from(ours);
        guard.set_nonblocking(true)?;
        Ok(Self {
            program: program.clone(),
            process: Cell::new(Some(process)),
            guard: UnixStream::from_std(guard)?,
            lease: Cell::new(lease),
        })
    }

    /// What the command needs is held longer.
    pub(crate) fn set_lease(&self, lease: Lease) {
        self.lease.set(Some(lease));
        self.send_to_guard(&GuardMessage::Hold(lease));
    }

    /// What the command needs is lost: it has to end soon.
    pub(crate) fn notify_lease_lost(&self) {
        self.send_to_guard(&GuardMessage::Lose);
    }

    /// Hands a signal on to the command.
    pub(crate) fn forward_signal(&self, received: ReceivedSignal) {
        self.send_to_guard(&GuardMessage::Signal {
            number: received.signal as i32,
            is_sent: received.by_terminal,
        });
    }

    fn send_to_guard(&self, message: &GuardMessage) {
        // Numbers and names only: always a document. A guard that has ended needs no orders, and one that is stopped for so long that
        // there is no room has missed the end of the lease.
        let message = serde_json::to_vec(message).unwrap_or_default();
        drop(self.guard.try_write(&message));
    }

    /// Waits for the end of the command. It may be dropped and called again.
    pub(crate) async fn exited(&self) -> Result<CommandExit, Failure> {
        let guard_report = tokio::select! {
            guard_report = self.receive_report() => guard_report?,
            () = self.overdue() => None,
        };
        match guard_report {
            Some(GuardReport::Ended(ended)) => {
                self.reap_guard();
                Ok(ended)
            }
            Some(GuardReport::NotStarted(errno)) => {
                self.reap_guard();
                let error = io::Error::from_raw_os_error(errno);
                let is_missing = error.kind() == io::ErrorKind::NotFound;
                let code = if is_missing {
                    exit::COMMAND_NOT_FOUND
                } else {
                    exit::CANNOT_RUN
                };
                let text = format!("{}: {error}", self.program.to_string_lossy());
                Err(Failure::new(code, anyhow::Error::msg(text)))
            }
            None if self.lease.get().is_some() => {
                kill_descendants().await;
                let text =
                    "the process that guards the command has ended, or does not answer: all was killed";
                Err(Failure::new(FAILED, anyhow::Error::msg(text)))
            }
            None => {
                let text = "the process that guards the command has ended, the command may run on";
                Err(Failure::new(FAILED, anyhow::Error::msg(text)))
            }
        }
    }

    /// The next message of the guard; none if it has ended.
    async fn receive_report(&self) -> io::Result<Option<GuardReport>> {
        let mut message = [0; MAX_MESSAGE_BYTES];
        loop {
            self.guard.readable().await?;
            match self.guard.try_read(&mut message) {
                Ok(0) => return Ok(None),
                Ok(length) => return Ok(Some(serde_json::from_slice(&message[..length])?)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // It was killed with an order that it had not read.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns when the guard should have ended everything.
    async fn overdue(&self) {
        loop {
            let Some(lease) = self.lease.get() else {
                return std::future::pending().await;
            };
            lease.fallback_kill_deadline().reached().await;
            if self.lease.get() == Some(lease) {
                return;
            }
        }
    }

    /// The guard is not to stay as a zombie. It ends with its last word, so this takes no time.
    fn reap_guard(&self) {
        if let Some(mut process) = self.process.take() {
            drop(process.wait());
        }
    }
}

/// Begins the talk with a guard: it gets our standard input for the command, for its own is this socket.
fn send_stdin_and_lease(guard: &OwnedFd, lease: Option<Lease>) -> io::Result<()> {
    let input = io::stdin();
    let descriptors = [input.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    let first = serde_json::to_vec(&lease)?;
    sendmsg(guard, &[IoSlice::new(&first)], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

/// Kills everything below this process, until nothing is left.
async fn kill_descendants() {
    while let Ok(remaining) = process_tree::descendants(std::process::id())
        && !remaining.is_empty()
    {
        for process in remaining {
            // It may have ended just now.
            let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
        }
        // What has lost its parent is ours, and stays until it is asked for.
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
        tokio::time::sleep(KILL_RETRY_INTERVAL).await;
    }
}
