//! Runs a command for as long as a lock or a service registration is held.
//!
//! ```text
//! shell ─── berth lock ─── guard ─── command ─── …
//!             │  ▲           │ ▲
//!             │  └── Ended ──┘ │
//!             └─ Hold, Signal ─┘
//! ```
//!
//! The command must stop before another client acquires the lock, even if `berth lock` is killed, suspended
//! or blocked on the network. So a separate process, the guard, supervises the command and knows only the
//! lock's expiry time.
//!
//! The command stays in the process group of `berth lock`, so the terminal treats both, and the rest of their
//! pipeline, as one job: Ctrl-C, Ctrl-Z and `fg` work as usual, and a downstream pager can read the keyboard.
//! In its own group the command would have to take the terminal away from the pager. The command's processes
//! are therefore identified by ancestry: the guard is a subreaper, so orphans, including daemons, remain its
//! descendants.

mod guard;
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

use berth_linux::identity::OWN_EXECUTABLE;
use berth_linux::process_tree;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use crate::commands::lease::Lease;
use crate::plumbing::exit::{self, FAILED, Failure};

pub(crate) use guard::{GUARD_SUBCOMMAND, run as guard};
pub(crate) use signals::{ReceivedSignal, Signals};

/// Maximum size of a message to or from the guard process, which supervises the child command.
const MAX_MESSAGE_BYTES: usize = 1024;

/// Delay between attempts to kill the command's remaining processes after its supervisor (the guard process)
/// has failed.
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A message to the guard process, which supervises the command.
#[derive(Debug, Serialize, Deserialize)]
enum GuardMessage {
    /// The lock that the command runs under was acquired or renewed, and is held until this lease expires.
    Hold(Lease),
    /// A signal to forward to the command; `is_sent` is true if the terminal already delivered it.
    Signal { number: i32, is_sent: bool },
    /// The distributed lock was lost, so the command must be stopped.
    Lose,
}

/// The result that the guard (supervisor) process sends just before it exits.
#[derive(Debug, Serialize, Deserialize)]
enum GuardReport {
    /// The command failed to start, with this errno.
    NotStarted(i32),
    Ended(CommandExit),
}

/// How the supervised command exited. Reported only after any descendants that must be terminated have exited too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandExit {
    /// The child command's exit code as a shell reports it: 128 + N if killed by signal N.
    pub(crate) code: u8,
    /// Whether the child command was terminated because the lock it ran under was lost.
    pub(crate) is_cut: bool,
}

/// A running command, terminated on drop.
pub(crate) struct Child {
    program: OsString,
    /// The guard process, which supervises the command and is its parent.
    process: Cell<Option<std::process::Child>>,
    guard_socket: UnixStream,
    /// The latest lease of the lock that the command runs under; `None` without a lock.
    lease: Cell<Option<Lease>>,
}

impl Child {
    /// Starts a command with extra environment variables. If it runs under a lock, it is terminated before
    /// the lock's `lease` expires.
    pub(crate) fn start(
        program: &OsString,
        args: &[OsString],
        variables: &[(&str, String)],
        lease: Option<Lease>,
    ) -> Result<Self, Failure> {
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        send_stdin_and_lease(&ours, lease)?;
        if lease.is_some() {
            // Become a subreaper, so that this process can still find and kill the command's processes if
            // their supervisor (the guard) is killed.
            nix::sys::prctl::set_child_subreaper(true)?;
        }

        let variables = variables.iter().map(|(name, value)| (name, value));
        let mut guard = Command::new(OWN_EXECUTABLE);
        guard.arg0("berth").arg(GUARD_SUBCOMMAND).arg(program).args(args);
        let process = guard.envs(variables).stdin(Stdio::from(theirs)).spawn();
        // Drop the `Command` to close our copy of the child's end of the socket, so that we see EOF when the
        // child exits.
        drop(guard);
        let process = process.map_err(|error| {
            let text = "cannot start the command's guard process";
            Failure::new(FAILED, anyhow::Error::new(error).context(text))
        })?;

        let guard_socket = std::os::unix::net::UnixStream::from(ours);
        guard_socket.set_nonblocking(true)?;
        Ok(Self {
            program: program.clone(),
            process: Cell::new(Some(process)),
            guard_socket: UnixStream::from_std(guard_socket)?,
            lease: Cell::new(lease),
        })
    }

    /// Passes a renewed lock lease to the guard (supervisor) process, which postpones terminating the command.
    pub(crate) fn set_lease(&self, lease: Lease) {
        self.lease.set(Some(lease));
        self.send_to_guard(&GuardMessage::Hold(lease));
    }

    /// Tells the guard (supervisor) process that the lock is lost, so that it terminates the command.
    pub(crate) fn notify_lease_lost(&self) {
        self.send_to_guard(&GuardMessage::Lose);
    }

    /// Forwards a signal to the command.
    pub(crate) fn forward_signal(&self, received: ReceivedSignal) {
        self.send_to_guard(&GuardMessage::Signal {
            number: received.signal as i32,
            is_sent: received.by_terminal,
        });
    }

    fn send_to_guard(&self, message: &GuardMessage) {
        // Serializing this message cannot fail. A write fails only if the guard (supervisor) process has
        // exited, or has been suspended so long that the socket buffer is full and the lease has expired, so
        // the error is ignored.
        let message = serde_json::to_vec(message).unwrap_or_default();
        drop(self.guard_socket.try_write(&message));
    }

    /// Waits for the command to exit. Cancel-safe.
    pub(crate) async fn wait_for_exit(&self) -> Result<CommandExit, Failure> {
        let guard_report = tokio::select! {
            guard_report = self.receive_report() => guard_report?,
            () = self.wait_for_kill_deadline() => None,
        };

        match guard_report {
            Some(GuardReport::Ended(ended)) => {
                self.reap_guard();
                Ok(ended)
            }
            Some(GuardReport::NotStarted(errno)) => {
                self.reap_guard();
                let error = io::Error::from_raw_os_error(errno);
                let is_not_found = error.kind() == io::ErrorKind::NotFound;
                let code = if is_not_found {
                    exit::COMMAND_NOT_FOUND
                } else {
                    exit::CANNOT_RUN
                };
                let text = format!("{}: {error}", self.program.to_string_lossy());
                Err(Failure::new(code, anyhow::Error::msg(text)))
            }
            // Without a report, nothing else stops the command before another client acquires the lock.
            None if self.lease.get().is_some() => {
                kill_descendants().await;
                let text = "the command's guard process exited or is not responding: all processes were killed";
                Err(Failure::new(FAILED, anyhow::Error::msg(text)))
            }
            None => {
                let text = "the command's guard process exited; the command may still be running";
                Err(Failure::new(FAILED, anyhow::Error::msg(text)))
            }
        }
    }

    /// Receives the next message from the guard (supervisor) process; `None` if that process has exited.
    async fn receive_report(&self) -> io::Result<Option<GuardReport>> {
        let mut message = [0; MAX_MESSAGE_BYTES];
        loop {
            self.guard_socket.readable().await?;
            match self.guard_socket.try_read(&mut message) {
                Ok(0) => return Ok(None),
                Ok(length) => return Ok(Some(serde_json::from_slice(&message[..length])?)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // `ECONNRESET` means that the guard (supervisor) process was killed before reading all our messages.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until the lock is so close to expiry that the guard (supervisor) process should already have
    /// killed the command and its descendants.
    async fn wait_for_kill_deadline(&self) {
        loop {
            let Some(lease) = self.lease.get() else {
                return std::future::pending().await;
            };
            lease.fallback_kill_deadline().sleep_until().await;
            if self.lease.get() == Some(lease) {
                return;
            }
        }
    }

    /// Reaps the guard (supervisor) process. It exits right after sending its result, so this does not block.
    fn reap_guard(&self) {
        if let Some(mut process) = self.process.take() {
            drop(process.wait());
        }
    }
}

/// Sends the lease and our stdin descriptor to the guard (supervisor) process. The command cannot simply
/// inherit stdin, because the guard's stdin is this socket.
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

/// Kills this process's descendants until none are left.
async fn kill_descendants() {
    while let Ok(remaining) = process_tree::descendants(std::process::id())
        && !remaining.is_empty()
    {
        for process in remaining {
            // Ignore `kill` errors: the process may have just exited.
            let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
        }
        // Reap the killed processes, which were reparented to this process and would otherwise stay zombies.
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
        tokio::time::sleep(KILL_RETRY_INTERVAL).await;
    }
}
