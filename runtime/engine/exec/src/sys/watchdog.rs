//! A watchdog process that kills a container if its keeper dies, since nothing else would
//! then enforce the container's fencing deadline.
//!
//! A parent-death signal would avoid the extra process, but the kernel clears it when the container changes
//! user, as database entrypoints do.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::{borrow_static_fd, check_syscall_result, close_from, dup_to, exit_now, signal_process};

/// The write end of a pipe to a watchdog process, which kills the container when the pipe closes.
#[derive(Debug)]
pub(crate) struct Watchdog(OwnedFd);

impl Watchdog {
    /// Spawns the watchdog process. The caller must be single-threaded and have its standard streams open, as
    /// the keeper does.
    pub(crate) fn spawn(container: BorrowedFd<'_>) -> Result<Self, Errno> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        let Some(child) = fork()? else {
            // Double-fork, so that the calling process need not reap the watchdog.
            match fork() {
                Ok(None) => exit_now(kill_container_on_pipe_close(reader.as_fd(), container).map_or(1, |()| 0)),
                forked => exit_now(i32::from(forked.is_err())),
            }
        };
        let status = retry_on_intr(|| waitid(WaitId::Pid(child), WaitIdOptions::EXITED))?;
        let has_forked = status.is_some_and(|status| status.exit_status() == Some(0));
        has_forked.then_some(Self(writer)).ok_or(Errno::AGAIN)
    }

    /// Stops the watchdog without killing the container.
    pub(crate) fn disarm(self) {
        // Ignore write errors: if the container has exited, so has the watchdog.
        let _ = rustix::io::write(&self.0, &[0]);
    }
}

/// Forks; returns `None` in the child.
fn fork() -> Result<Option<Pid>, Errno> {
    // SAFETY: the caller has one thread, and the child only makes system calls.
    let pid = unsafe { libc::fork() };
    check_syscall_result(pid.into()).map(|_| Pid::from_raw(pid))
}

fn kill_container_on_pipe_close(pipe: BorrowedFd<'_>, container: BorrowedFd<'_>) -> Result<(), Errno> {
    dup_to(pipe, 0)?;
    dup_to(container, 1)?;
    close_from(2)?;
    // Start a new session and rename this process, so that it survives `pkill berth` and signals to the
    // process group of the keeper.
    rustix::process::setsid()?;
    rustix::thread::set_name(c"fence")?;
    let (pipe, container) = (borrow_static_fd(0), borrow_static_fd(1));
    let mut events = [
        PollFd::new(&pipe, PollFlags::IN),
        PollFd::new(&container, PollFlags::IN),
    ];
    retry_on_intr(|| poll(&mut events, None))?;
    if events[0].revents().contains(PollFlags::IN) {
        return Ok(());
    }
    signal_process(container, libc::SIGKILL)
}
