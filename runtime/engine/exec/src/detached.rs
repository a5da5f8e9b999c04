//! Starts, finds and stops the sandboxed processes that outlive the daemon: the tunnel process and the HTTPS proxy.
//!
//! Such a process gets a listening socket as its stdin, and sends one response to each JSON request.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, sockopt};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid};
use serde::Serialize;

use crate::error::ExecError;
use crate::launch::cgroups::keeper_cgroups;
use crate::launch::keeper_process::SocketDirectory;
use crate::program_view::ProgramView;
use crate::{channel, confine, host, sys};

/// Twice the tunnel's message with 127 peers. A larger one closes the connection.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 * 1024;

/// The request that every version of both processes responds to.
const STATUS_REQUEST: &str = "Status";

/// Enough for an overloaded machine. A process that takes this long hangs, and is replaced.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a killed process may take to exit before that is an error.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The names of one kind of process. Later versions find a running process by them.
#[derive(Debug)]
pub(crate) struct Kind {
    /// The name in messages.
    pub(crate) title: &'static str,
    /// The name shown by `ps`.
    pub(crate) name: &'static CStr,
    /// The hidden mode.
    pub(crate) argument: &'static str,
    /// The socket in the run directory.
    pub(crate) socket: &'static str,
}

/// One engine's processes of one kind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Family<'a> {
    pub(crate) kind: &'static Kind,
    pub(crate) bridge: &'a str,
    pub(crate) run_dir: &'a Path,
    pub(crate) executable: &'a Path,
    pub(crate) cgroup_parent: &'a str,
}

impl Family<'_> {
    /// Connects to the socket. `None` if nothing listens.
    pub(crate) fn connect(self) -> Result<Option<OwnedFd>, ExecError> {
        SocketDirectory::open(self.run_dir, self.kind.socket)?.connect()
    }

    /// Connects to the running process, of any version. `None` if none responds.
    pub(crate) fn find(self) -> Result<Option<Process>, ExecError> {
        Ok(self.connect()?.and_then(|socket| Process::identify(socket).ok()))
    }

    /// Starts a process that listens on `socket`, and waits until it is confined.
    pub(crate) fn start(self, socket: &'static str) -> Result<Process, ExecError> {
        let Kind { title, name, .. } = self.kind;
        let failed = || ExecError::io(format!("starting the {title} from {}", self.executable.display()));

        let directory = SocketDirectory::open(self.run_dir, socket)?;
        let listener = directory.listen()?;
        let connection = directory
            .connect()?
            .ok_or(io::Error::from(Errno::CONNREFUSED))
            .map_err(failed())?;

        let program = ProgramView::open(self.executable).map_err(failed())?;
        let mut child = Command::new(program.path())
            .arg0(OsStr::from_bytes(name.to_bytes()))
            .args([self.kind.argument, self.bridge])
            .env_clear()
            .current_dir("/")
            .stdin(listener)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed())?;

        let moved = keeper_cgroups(self.cgroup_parent).and_then(|groups| {
            groups
                .iter()
                .try_for_each(|group| host::move_to_cgroup(group, child.id()))
        });
        if let Err(error) = moved {
            tracing::warn!(%error, "the {title} stays in the engine's cgroup and may stop with the engine");
        }

        Process::identify(connection).map_err(|error| {
            let _ = child.kill();
            // A process that could not set itself up has exited with its errno, which says more than the lost
            // connection.
            let errno = child.wait().ok().and_then(|status| status.code());
            failed()(errno.map_or(error, io::Error::from_raw_os_error))
        })
    }

    /// The processes in the keeper's cgroup, including those that hang or have lost their socket.
    pub(crate) fn members(self) -> Vec<Handle> {
        let Kind { name, argument, .. } = self.kind;
        let arguments = format!("{}\0{argument}\0{}\0", name.to_string_lossy(), self.bridge);
        let groups = keeper_cgroups(self.cgroup_parent).unwrap_or_default();
        let pids = groups.iter().flat_map(|group| host::list_pids(group));
        pids.filter_map(|pid| {
            let handle = Handle::open(Pid::from_raw(pid.cast_signed())?).ok()?;
            (fs::read(format!("/proc/{pid}/cmdline")).ok()? == arguments.as_bytes()).then_some(handle)
        })
        .collect()
    }

    /// Kills all processes and removes the socket.
    pub(crate) fn stop_all(self) -> Result<(), ExecError> {
        self.members().iter().try_for_each(Handle::kill)?;
        if self.run_dir.join(self.kind.socket).exists()
            && let Some(process) = self.find()?
        {
            process.handle.kill()?;
        }
        self.remove_file(self.kind.socket)
    }

    /// Removes a file of the run directory, if it exists.
    pub(crate) fn remove_file(self, name: &str) -> Result<(), ExecError> {
        let path = self.run_dir.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(ExecError::path("removing", &path)),
        }
    }
}

/// A connection to a process. Dropping it leaves the process running.
#[derive(Debug)]
pub(crate) struct Process {
    connection: OwnedFd,
    pub(crate) handle: Handle,
}

/// What a process has sent. None of it is trustworthy, except for `sender`.
pub(crate) struct Response {
    sender: Pid,
    pub(crate) bytes: Vec<u8>,
    pub(crate) descriptors: Vec<OwnedFd>,
}

impl Process {
    /// Takes the PID from the kernel: a process that parses data from strangers must not choose whom root kills.
    pub(crate) fn identify(connection: OwnedFd) -> io::Result<Self> {
        sockopt::set_socket_passcred(&connection, true)?;
        for direction in [sockopt::Timeout::Recv, sockopt::Timeout::Send] {
            sockopt::set_socket_timeout(&connection, direction, Some(RESPONSE_TIMEOUT))?;
        }
        let response = exchange(connection.as_fd(), &serde_json::to_vec(STATUS_REQUEST)?, &[])?;
        let handle = Handle::open(response.sender)?;
        Ok(Self { connection, handle })
    }

    /// Opens a file below `/proc/PID`. A later response proves that the PID still belonged to the process.
    pub(crate) fn open_proc_file(&self, name: &str) -> io::Result<File> {
        File::open(format!("/proc/{}/{name}", self.handle.pid.as_raw_nonzero()))
    }

    /// Sends a request and waits for its response. Once a response has been missed, all requests fail at once.
    pub(crate) fn request(&self, request: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<Response> {
        exchange(self.connection.as_fd(), &serde_json::to_vec(request)?, descriptors)
    }
}

fn exchange(connection: BorrowedFd<'_>, request: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<Response> {
    channel::send(connection, request, descriptors, SendFlags::empty())?;
    let mut bytes = vec![0; MAX_MESSAGE_BYTES];
    let message = channel::receive_from(connection, &mut bytes, RecvFlags::empty()).map_err(|errno| {
        // A late response must not pass for that of the next request.
        let _ = rustix::net::shutdown(connection, rustix::net::Shutdown::Both);
        if errno == Errno::AGAIN { Errno::TIMEDOUT } else { errno }
    })?;
    bytes.truncate(message.length);
    Ok(Response {
        sender: message.sender.filter(|_| message.length > 0).ok_or(Errno::CONNRESET)?,
        bytes,
        descriptors: message.descriptors,
    })
}

/// Refers to one process, even after its PID has been reused.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(crate) pid: Pid,
    pidfd: OwnedFd,
}

impl Handle {
    fn open(pid: Pid) -> Result<Self, Errno> {
        pidfd_open(pid, PidfdFlags::empty()).map(|pidfd| Self { pid, pidfd })
    }

    /// Sends a signal, unless the process has exited.
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), ExecError> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Err(Errno::SRCH) => Ok(()),
            sent => sent.map_err(self.failed("signalling")),
        }
    }

    /// Returns whether the process has exited in time.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        let wait = || poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&timeout));
        rustix::io::retry_on_intr(wait) == Ok(1)
    }

    /// Kills the process and waits for its exit.
    pub(crate) fn kill(&self) -> Result<(), ExecError> {
        self.signal(Signal::KILL)?;
        if !self.wait(EXIT_TIMEOUT) {
            return Err(self.failed("stopping")(Errno::TIMEDOUT));
        }
        // This fails for an adopted process, which init reaps.
        let _ = waitid(
            WaitId::PidFd(self.pidfd.as_fd()),
            WaitIdOptions::EXITED | WaitIdOptions::NOHANG,
        );
        Ok(())
    }

    fn failed(&self, doing: &str) -> impl FnOnce(Errno) -> ExecError + use<> {
        ExecError::io(format!("{doing} process {}", self.pid.as_raw_nonzero()))
    }
}

/// The first step of a new process: leaves the daemon's session, descriptors and signal handling behind. Returns the
/// non-blocking listening socket.
pub(crate) fn detach(kind: &Kind, oom_score_adj: &str) -> io::Result<OwnedFd> {
    confine::close_inherited_fds()?;
    let listener = rustix::stdio::stdin().try_clone_to_owned()?;
    if !sockopt::socket_acceptconn(&listener)? {
        return Err(Errno::NOTSOCK.into());
    }

    // Now dropping the listener closes the socket.
    rustix::stdio::dup2_stdin(rustix::stdio::stdout())?;
    rustix::fs::fcntl_setfl(&listener, OFlags::NONBLOCK)?;

    sys::reset_signals();
    rustix::process::setsid()?;
    rustix::thread::set_name(kind.name)?;
    let _ = fs::write("/proc/self/oom_score_adj", oom_score_adj);
    Ok(listener)
}

/// Ends the process. It has no output, so the exit code of a failure is its errno.
pub(crate) fn exit_with(error: &io::Error) -> ! {
    std::process::exit(error.raw_os_error().unwrap_or(libc::EINVAL))
}
