//! Connects to the running keeper, or starts one from a read-only view of the executable.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with};

use super::connection::Connection;
use super::{HostConfig, KeeperEvent, cgroups};
use crate::error::ExecError;
use crate::host;
use crate::keeper::PROCESS_NAME;
use crate::keeper_discovery::{RunningKeeper, SOCKET_NAME};
use crate::program_view::ProgramView;
use crate::protocol::ContainerRecord;

/// The command-line argument that makes the executable run as the keeper.
const KEEPER_ARG: &str = "__keeper";

/// The file mode bits that grant access to anyone but the owner.
const GROUP_OTHER_BITS: u32 = 0o077;

/// Maximum attempts to connect to the keeper, which may be exiting just as we connect.
const MAX_CONNECT_ATTEMPTS: u32 = 3;

/// The listen backlog. Small, since only one daemon connects at a time.
const BACKLOG: i32 = 8;

/// Handle to the keeper process. `child` is set only if this process started it.
#[derive(Debug)]
pub(super) struct KeeperProcess {
    child: Option<Child>,
    /// A running keeper whose socket file was deleted. Cleared on connecting.
    lost: Option<RunningKeeper>,
}

/// The directory containing the socket of the keeper or a detached process, held open after its owner and
/// permissions have been checked.
pub(crate) struct SocketDirectory {
    name: &'static str,
    directory: File,
    path: PathBuf,
}

impl KeeperProcess {
    pub(super) fn new(lost: Option<RunningKeeper>) -> Self {
        Self { child: None, lost }
    }

    /// Connects to the keeper through its socket in the run directory, starting one if needed.
    pub(super) fn connect(
        &mut self,
        config: &HostConfig,
        reports: &SyncSender<KeeperEvent>,
    ) -> Result<(Arc<Connection>, Vec<ContainerRecord>), ExecError> {
        let socket_dir = SocketDirectory::open(&config.run_dir, SOCKET_NAME)?;
        let mut outcome = Err(ExecError::KeeperGone);
        for _ in 0..MAX_CONNECT_ATTEMPTS {
            let existing = match (socket_dir.connect()?, self.lost.take()) {
                (None, Some(lost)) => {
                    tracing::warn!(
                        process = lost.pid(),
                        "the keeper's socket was deleted: connecting through /proc"
                    );
                    socket_dir.connect_to(lost.address())?
                }
                (existing, _) => existing,
            };
            let socket = match existing {
                Some(socket) => socket,
                None => self.start(&socket_dir, config)?,
            };

            outcome = Connection::handshake(socket, reports.clone());
            if let Ok((_, containers)) = &outcome {
                self.move_to_own_cgroup(config, containers);
            }
            // Try again only if the keeper was exiting just as we connected.
            if !matches!(outcome, Err(ExecError::KeeperGone)) {
                break;
            }
        }
        outcome
    }

    /// Moves the keeper into its own cgroup. Otherwise a service manager that stops or
    /// restarts the engine's unit would kill the keeper and all containers. An existing keeper without
    /// running containers is not moved.
    fn move_to_own_cgroup(&self, config: &HostConfig, state: &[ContainerRecord]) {
        let mut running = state.iter().filter(|state| state.exit.is_none());
        let child = self.child.as_ref().map(Child::id);
        let Some(keeper) = child.or_else(|| running.find_map(|state| parent_pid(state.pid))) else {
            return;
        };
        let moved = cgroups::keeper_cgroups(&config.cgroup_parent)
            .and_then(|groups| groups.iter().try_for_each(|group| host::move_to_cgroup(group, keeper)));
        if let Err(error) = moved {
            tracing::warn!(%error, "cannot move the keeper out of the engine's cgroup: stopping the engine may kill all containers");
        }
    }

    fn start(&mut self, socket_dir: &SocketDirectory, config: &HostConfig) -> Result<OwnedFd, ExecError> {
        let executable = &config.executable;
        self.reap();
        let listener = socket_dir.listen()?;
        let program = ProgramView::open(executable).map_err(ExecError::path("mounting", executable))?;
        let child = Command::new(program.path())
            .arg0(OsStr::from_bytes(PROCESS_NAME.to_bytes()))
            .arg(KEEPER_ARG)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::from(listener))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(ExecError::path("starting the keeper from", executable))?;
        self.child = Some(child);
        // Connect right away: the socket was already listening before the keeper was spawned.
        socket_dir.connect()?.ok_or(ExecError::KeeperGone)
    }

    /// Whether this process started the keeper, in which case there are no containers to adopt.
    pub(super) fn is_new(&self) -> bool {
        self.child.is_some()
    }

    /// Reaps the keeper if it has exited.
    fn reap(&mut self) {
        if let Some(mut child) = self.child.take()
            && let Ok(None) = child.try_wait()
        {
            self.child = Some(child);
        }
    }

    /// Waits for the keeper to exit after a shutdown request, and removes its socket.
    pub(super) fn wait(&mut self, config: &HostConfig) -> Result<(), ExecError> {
        if let Some(mut child) = self.child.take() {
            child.wait().map_err(ExecError::io("waiting for the keeper"))?;
        }
        let path = config.run_dir.join(SOCKET_NAME);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ExecError::path("removing", &path)(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// Returns a process's parent PID. Used to find the keeper from one of its containers;
/// `SO_PEERCRED` would only give the process that called `listen`.
fn parent_pid(pid: i32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

impl SocketDirectory {
    pub(crate) fn open(run_dir: &Path, name: &'static str) -> Result<Self, ExecError> {
        let failed = || ExecError::path("opening", run_dir);
        let flags = (OFlags::DIRECTORY | OFlags::NOFOLLOW).bits().cast_signed();
        let directory = File::options()
            .read(true)
            .custom_flags(flags)
            .open(run_dir)
            .map_err(failed())?;
        let found = directory.metadata().map_err(failed())?;
        if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & GROUP_OTHER_BITS != 0 {
            return Err(ExecError::RunDirectory {
                path: run_dir.to_owned(),
            });
        }
        Ok(Self {
            name,
            directory,
            path: run_dir.join(name),
        })
    }

    /// Addresses the socket through the directory's descriptor, because socket paths are limited to 107 bytes.
    fn address(&self) -> Result<SocketAddrUnix, Errno> {
        SocketAddrUnix::new(format!("/proc/self/fd/{}/{}", self.directory.as_raw_fd(), self.name))
    }

    /// Connects to the socket. Returns `None` if nothing is listening.
    pub(crate) fn connect(&self) -> Result<Option<OwnedFd>, ExecError> {
        self.connect_to(self.address())
    }

    fn connect_to(&self, address: Result<SocketAddrUnix, Errno>) -> Result<Option<OwnedFd>, ExecError> {
        let failed = || ExecError::path("connecting to", &self.path);
        let socket = create_seqpacket_socket().map_err(failed())?;
        let connected = address.and_then(|address| connect(&socket, &address));
        match connected {
            Err(Errno::NOENT | Errno::CONNREFUSED) => return Ok(None),
            result => result.map_err(failed())?,
        }
        let peer = rustix::net::sockopt::socket_peercred(&socket).map_err(failed())?;
        if peer.uid != rustix::process::geteuid() {
            return Err(ExecError::ForeignKeeper {
                path: self.path.clone(),
            });
        }
        Ok(Some(socket))
    }

    pub(crate) fn listen(&self) -> Result<OwnedFd, ExecError> {
        let failed = || ExecError::path("listening on", &self.path);
        match rustix::fs::unlinkat(self.directory.as_fd(), self.name, rustix::fs::AtFlags::empty()) {
            Err(Errno::NOENT) => {}
            result => result.map_err(failed())?,
        }
        let listener = create_seqpacket_socket().map_err(failed())?;
        self.address()
            .and_then(|address| bind(&listener, &address))
            .map_err(failed())?;
        listen(&listener, BACKLOG).map_err(failed())?;
        Ok(listener)
    }
}

fn create_seqpacket_socket() -> Result<OwnedFd, Errno> {
    socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
}
