//! Finding the keeper by its socket, or starting one from a sealed copy of the executable.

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

use rustix::fs::{MemfdFlags, OFlags};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
};

use super::connection::Connection;
use super::{HostConfig, KeeperEvent, cgroups};
use crate::error::ExecError;
use crate::host;
use crate::keeper::PROCESS_NAME;
use crate::keeper_discovery::{RunningKeeper, SOCKET_NAME};
use crate::memfd::seal;
use crate::protocol::ContainerRecord;

/// What makes an executable a keeper.
const KEEPER_ARG: &str = "__keeper";

/// Permission bits of everybody but the owner.
const GROUP_OTHER_BITS: u32 = 0o077;

/// A keeper may end just when it is found; then the next one is found or started.
const MAX_CONNECT_ATTEMPTS: u32 = 3;

/// Connections that wait while the keeper is busy: one daemon at a time has one.
const BACKLOG: i32 = 8;

/// The keeper, if it is a child of this process.
#[derive(Debug)]
pub(super) struct KeeperProcess {
    child: Option<Child>,
    /// One whose socket somebody has deleted, until it is connected to.
    lost: Option<RunningKeeper>,
}

/// The directory of the socket, checked and held open.
struct SocketDirectory {
    directory: File,
    path: PathBuf,
}

impl KeeperProcess {
    pub(super) fn new(lost: Option<RunningKeeper>) -> Self {
        Self { child: None, lost }
    }

    /// Connects to the keeper of the directory; one is started when there is none.
    pub(super) fn connect(
        &mut self,
        config: &HostConfig,
        reports: &SyncSender<KeeperEvent>,
    ) -> Result<(Arc<Connection>, Vec<ContainerRecord>), ExecError> {
        let socket_dir = SocketDirectory::open(&config.run_dir)?;
        let mut outcome = Err(ExecError::KeeperGone);
        for _ in 0..MAX_CONNECT_ATTEMPTS {
            let found = match (socket_dir.connect()?, self.lost.take()) {
                (None, Some(lost)) => {
                    tracing::warn!(
                        process = lost.pid(),
                        "the keeper's socket was deleted: it is found without"
                    );
                    socket_dir.connect_to(lost.address())?
                }
                (found, _) => found,
            };
            let socket = match found {
                Some(socket) => socket,
                None => self.start(&socket_dir, &config.executable)?,
            };
            outcome = Connection::handshake(socket, reports.clone());
            if let Ok((_, state)) = &outcome {
                self.move_to_own_cgroup(config, state);
            }
            if !matches!(outcome, Err(ExecError::KeeperGone)) {
                break;
            }
        }
        outcome
    }

    /// Gives the keeper a control group of its own. Otherwise it would be in that of the engine's service, and a service manager
    /// that stops or restarts the service would end it, and all containers with it. One that was there before and holds
    /// nothing that runs may stay where it is.
    fn move_to_own_cgroup(&self, config: &HostConfig, state: &[ContainerRecord]) {
        let mut running = state.iter().filter(|state| state.exit.is_none());
        let child = self.child.as_ref().map(Child::id);
        let Some(keeper) = child.or_else(|| running.find_map(|state| parent_of(state.pid))) else {
            return;
        };
        let moved = cgroups::keeper_cgroups(&config.cgroup_parent).and_then(|groups| {
            groups
                .iter()
                .try_for_each(|group| host::move_to_cgroup(group, keeper))
        });
        if let Err(error) = moved {
            tracing::warn!(%error, "the keeper stays in the control group of the engine, whose end may end all containers");
        }
    }

    fn start(&mut self, socket_dir: &SocketDirectory, executable: &Path) -> Result<OwnedFd, ExecError> {
        self.reap();
        let listener = socket_dir.listen()?;
        let program = sealed_copy(executable).map_err(ExecError::path("copying", executable))?;
        let path = format!("/proc/self/fd/{}", program.as_raw_fd());
        let child = Command::new(&path)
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
        // The socket listens already, so this cannot come too early.
        socket_dir.connect()?.ok_or(ExecError::KeeperGone)
    }

    /// Whether the keeper was started here: it held nothing before.
    pub(super) fn is_new(&self) -> bool {
        self.child.is_some()
    }

    /// A keeper that has ended must not stay as a zombie.
    fn reap(&mut self) {
        if let Some(mut child) = self.child.take()
            && let Ok(None) = child.try_wait()
        {
            self.child = Some(child);
        }
    }

    /// Waits for a keeper that has been told to end, and removes its socket.
    pub(super) fn wait(&mut self, config: &HostConfig) -> Result<(), ExecError> {
        if let Some(mut child) = self.child.take() {
            child.wait().map_err(ExecError::io("waiting for the keeper"))?;
        }
        let path = config.run_dir.join(SOCKET_NAME);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(ExecError::path("removing", &path)(error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// The keeper is the parent of every container's first process. The socket tells only who began to listen on it.
fn parent_of(pid: i32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

impl SocketDirectory {
    fn open(run_dir: &Path) -> Result<Self, ExecError> {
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
            directory,
            path: run_dir.join(SOCKET_NAME),
        })
    }

    /// By the open directory: paths of sockets have 107 bytes at most, those of directories many more.
    fn address(&self) -> Result<SocketAddrUnix, Errno> {
        SocketAddrUnix::new(format!(
            "/proc/self/fd/{}/{SOCKET_NAME}",
            self.directory.as_raw_fd()
        ))
    }

    /// None when nobody listens.
    fn connect(&self) -> Result<Option<OwnedFd>, ExecError> {
        self.connect_to(self.address())
    }

    fn connect_to(&self, address: Result<SocketAddrUnix, Errno>) -> Result<Option<OwnedFd>, ExecError> {
        let failed = || ExecError::path("connecting to", &self.path);
        let socket = socket().map_err(failed())?;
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

    fn listen(&self) -> Result<OwnedFd, ExecError> {
        let failed = || ExecError::path("listening on", &self.path);
        match rustix::fs::unlinkat(self.directory.as_fd(), SOCKET_NAME, rustix::fs::AtFlags::empty()) {
            Err(Errno::NOENT) => {}
            result => result.map_err(failed())?,
        }
        let listener = socket().map_err(failed())?;
        self.address()
            .and_then(|address| bind(&listener, &address))
            .map_err(failed())?;
        listen(&listener, BACKLOG).map_err(failed())?;
        Ok(listener)
    }
}

fn socket() -> Result<OwnedFd, Errno> {
    socket_with(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )
}

/// A hidden setting for tests, which start a thousand engines: the path of one sealed copy for all of them. A file that is not
/// sealed, or has another size than the executable, is ignored.
fn shared_copy(executable: &File) -> Option<File> {
    let copy = File::open(std::env::var_os("BERTH_TEST_SEALED_COPY")?).ok()?;
    let is_same = copy.metadata().ok()?.len() == executable.metadata().ok()?.len();
    (is_same && crate::memfd::is_sealed(&copy)).then_some(copy)
}

/// Nothing that runs in a container can write to the file that its parent was started from.
fn sealed_copy(executable: &Path) -> io::Result<OwnedFd> {
    let mut source = File::open(executable)?;
    if let Some(shared) = shared_copy(&source) {
        return Ok(shared.into());
    }
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let memory = match rustix::fs::memfd_create(PROCESS_NAME, flags | MemfdFlags::EXEC) {
        // Kernels before 6.3 make every such file executable, and do not know the flag.
        Err(Errno::INVAL) => rustix::fs::memfd_create(PROCESS_NAME, flags)?,
        memory => memory?,
    };
    let mut copy = File::from(memory);
    io::copy(&mut source, &mut copy)?;
    seal(&copy)?;
    Ok(copy.into())
}
