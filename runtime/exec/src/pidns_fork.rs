//! How a process goes on as another one, among processes that are there already. Some of them may trace it from its first
//! moment: what takes rights has been done, and the rest of it takes none.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Resource, getrlimit};

use crate::protocol::{READY, encode_entered};
use crate::stage::REPORT_FD;
use crate::sys::{self, Forked, Namespaces};

/// The number of processes of a user.
const RLIMIT_NPROC: u32 = 6;

/// What is still to be done by the new process, and at the fork.
#[derive(Debug, Default)]
pub(crate) struct PidNamespaceFork {
    /// A pipe by which the new process hears that the keeper knows of it.
    ready_pipe: Option<(OwnedFd, OwnedFd)>,
    /// The standard input is to be its controlling terminal.
    terminal: bool,
    /// How many processes its user may have; for a moment there is one more.
    nproc_limit: Option<(u64, u64)>,
}

impl PidNamespaceFork {
    /// Opens what the fork takes. Afterwards a filter need not let more through than the fork itself.
    pub(crate) fn prepare(&mut self) -> Result<(), Errno> {
        self.ready_pipe = Some(pipe_with(PipeFlags::CLOEXEC)?);
        Ok(())
    }

    /// A terminal belongs to a session, which begins with the new process.
    pub(crate) fn defer_terminal(&mut self) {
        self.terminal = true;
    }

    /// Sets a limit, all but the one that would be in the way. A higher one takes a right: that is done at once.
    pub(crate) fn limit(&mut self, resource: u32, soft: u64, hard: u64) -> Result<(), Errno> {
        if resource != RLIMIT_NPROC {
            return sys::set_limit(resource, soft, hard);
        }
        self.nproc_limit = Some((soft, hard));
        let now = getrlimit(Resource::Nproc).maximum.unwrap_or(u64::MAX);
        let enough = hard.max(now);
        sys::set_limit(resource, enough, enough)
    }

    /// Comes back in the new process, with these namespaces of its own; this one ends.
    pub(crate) fn fork(self, namespaces: Namespaces) -> Result<(), Errno> {
        let (reader, writer) = self.ready_pipe.ok_or(Errno::BADF)?;
        match sys::fork_sibling(namespaces)? {
            Forked::Caller(pid) => {
                let entered = encode_entered(pid.as_raw_nonzero().get());
                // Without the word the other one does not go on: a process that the keeper does not know of.
                if rustix::io::write(sys::static_fd(REPORT_FD), &entered).is_ok() {
                    let _ = rustix::io::write(&writer, &READY);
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
