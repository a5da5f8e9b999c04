//! A process that kills a container when the keeper dies, since nothing enforces the container's deadline then.
//!
//! A parent-death signal would need no process, but the kernel clears it when the container changes its user, as the entry points
//! of databases do.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::{check, close_from, dup_to, exit_now, signal_process, static_fd};

/// The write end of the watchdog's pipe. When it closes, the container is killed.
#[derive(Debug)]
pub(crate) struct Watchdog(OwnedFd);

impl Watchdog {
    /// Only the keeper calls this: it has one thread, and its standard streams are open.
    pub(crate) fn spawn(container: BorrowedFd<'_>) -> Result<Self, Errno> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        let Some(child) = fork()? else {
            // A second fork, so that the keeper need not wait for the watchdog's end.
            match fork() {
                Ok(None) => exit_now(watch(reader.as_fd(), container).map_or(1, |()| 0)),
                forked => exit_now(i32::from(forked.is_err())),
            }
        };
        let status = retry_on_intr(|| waitid(WaitId::Pid(child), WaitIdOptions::EXITED))?;
        let has_forked = status.is_some_and(|status| status.exit_status() == Some(0));
        has_forked.then_some(Self(writer)).ok_or(Errno::AGAIN)
    }

    /// Ends the watchdog, and lets the container run.
    pub(crate) fn disarm(self) {
        // It has ended already if the container has.
        let _ = rustix::io::write(&self.0, &[0]);
    }
}

/// None in the child.
fn fork() -> Result<Option<Pid>, Errno> {
    // SAFETY: the caller has one thread, and the child only makes system calls.
    let pid = unsafe { libc::fork() };
    check(pid.into()).map(|_| Pid::from_raw(pid))
}

fn watch(pipe: BorrowedFd<'_>, container: BorrowedFd<'_>) -> Result<(), Errno> {
    dup_to(pipe, 0)?;
    dup_to(container, 1)?;
    close_from(2)?;
    // `pkill berth` and a signal to the keeper's group spare it.
    rustix::process::setsid()?;
    rustix::thread::set_name(c"fence")?;
    let (pipe, container) = (static_fd(0), static_fd(1));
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
