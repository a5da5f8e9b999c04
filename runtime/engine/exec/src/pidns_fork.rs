//! Forks the container setup process into an existing PID namespace. Processes there may ptrace the child
//! immediately, so all privileged setup happens before the fork.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Resource, getrlimit};

use crate::protocol::{SETUP_READY_MESSAGE, encode_forked_pid};
use crate::stage::SETUP_STATUS_FD;
use crate::sys::{self, Forked, Namespaces};

/// The resource limit on a user's process count.
const RLIMIT_NPROC: u32 = 6;

/// Container setup actions that must wait until the process has forked into the container's PID namespace.
#[derive(Debug, Default)]
pub(crate) struct PidNamespaceFork {
    /// Pipe that notifies the forked child once its PID has been reported to the keeper.
    ready_pipe: Option<(OwnedFd, OwnedFd)>,
    /// Make stdin the child's controlling terminal.
    terminal: bool,
    /// The `RLIMIT_NPROC` to set after the fork. Setting it earlier could block the fork, which briefly needs
    /// one extra process.
    nproc_limit: Option<(u64, u64)>,
}

impl PidNamespaceFork {
    /// Creates the pipe for synchronising with the child ahead of time, so that the container's seccomp
    /// filter only has to allow the fork itself.
    pub(crate) fn prepare(&mut self) -> Result<(), Errno> {
        self.ready_pipe = Some(pipe_with(PipeFlags::CLOEXEC)?);
        Ok(())
    }

    /// Defers setting the controlling terminal until the child has its own session.
    pub(crate) fn defer_terminal(&mut self) {
        self.terminal = true;
    }

    /// Sets a resource limit. Lowering `RLIMIT_NPROC` is deferred because it could block the fork; raising it
    /// needs a capability and is done now.
    pub(crate) fn set_rlimit(&mut self, resource: u32, soft: u64, hard: u64) -> Result<(), Errno> {
        if resource != RLIMIT_NPROC {
            return sys::set_limit(resource, soft, hard);
        }
        self.nproc_limit = Some((soft, hard));
        let now = getrlimit(Resource::Nproc).maximum.unwrap_or(u64::MAX);
        let enough = hard.max(now);
        sys::set_limit(resource, enough, enough)
    }

    /// Forks a sibling process in new `namespaces`. Returns only in the new process; the calling process exits.
    pub(crate) fn fork(self, namespaces: Namespaces) -> Result<(), Errno> {
        let (reader, writer) = self.ready_pipe.ok_or(Errno::BADF)?;
        match sys::fork_sibling(namespaces)? {
            Forked::Caller(pid) => {
                let entered = encode_forked_pid(pid.as_raw_nonzero().get());
                // Report the child's PID to the keeper before letting the child continue, so
                // that it never runs unsupervised.
                if rustix::io::write(sys::borrow_static_fd(SETUP_STATUS_FD), &entered).is_ok() {
                    let _ = rustix::io::write(&writer, &SETUP_READY_MESSAGE);
                }
                sys::exit_now(0)
            }
            Forked::New => drop(writer),
        }
        if rustix::io::read(&reader, &mut [0; 1])? == 0 {
            return Err(Errno::CHILD);
        }
        drop(reader);
        rustix::process::setsid()?;
        if let Some((soft, hard)) = self.nproc_limit {
            sys::set_limit(RLIMIT_NPROC, soft, hard)?;
        }
        if self.terminal {
            rustix::process::ioctl_tiocsctty(rustix::stdio::stdin())?;
        }
        Ok(())
    }
}
