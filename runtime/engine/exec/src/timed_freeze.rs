//! A freeze of containers that ends by its deadline, whichever process dies.
//!
//! A process of its own freezes the cgroups, and thaws them at the deadline or when its socket closes. The daemon thaws
//! them if that process dies. If both do, the next engine finds their list in the run directory. The keeper cannot do
//! this, since an upgrade leaves the old one running.

use std::ffi::{CStr, OsStr};
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::SigSet;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::confine::close_inherited_fds;
use crate::error::ExecError;
use crate::host::{Freezer, move_to_cgroup};
use crate::keeper::{OOM_SCORE_ADJ, time_since_boot};

/// `EXECUTABLE __freeze LIST` must call [`run`].
pub const FREEZE_ARG: &str = "__freeze";
const PROCESS_NAME: &CStr = c"berth-freeze";
const LIST_PREFIX: &str = "freeze.";
/// If the process is not ready after this long, nothing is frozen.
const START_TIMEOUT: Duration = Duration::from_secs(30);

static NEXT_LIST: AtomicU64 = AtomicU64::new(0);

/// The daemon's side of a freeze. Dropping it thaws. Deadlines are times since boot.
///
/// The daemon sends deadlines. The process sends one byte when it is ready and one when all is frozen, and shuts the
/// socket down before it thaws.
#[derive(Debug)]
pub struct TimedFreeze {
    process: Child,
    socket: UnixStream,
    freezers: Vec<Freezer>,
    list: PathBuf,
}

impl TimedFreeze {
    /// Starts the process in `cgroups`, where a service manager does not kill it with the daemon.
    pub(crate) fn prepare(freezers: Vec<Freezer>, run_dir: &Path, cgroups: &[PathBuf]) -> Result<Self, ExecError> {
        let freeze = Self::spawn(freezers, run_dir).map_err(ExecError::io("starting the process of a freeze"))?;
        for group in cgroups {
            move_to_cgroup(group, freeze.process.id())?;
        }
        Ok(freeze)
    }

    fn spawn(freezers: Vec<Freezer>, run_dir: &Path) -> io::Result<Self> {
        let number = NEXT_LIST.fetch_add(1, Ordering::Relaxed);
        let list = run_dir.join(format!("{LIST_PREFIX}{}-{number}", std::process::id()));
        let (socket, other_end) = UnixStream::pair()?;
        // The installed file may be another version by now.
        let process = Command::new("/proc/self/exe")
            .arg0(OsStr::from_bytes(PROCESS_NAME.to_bytes()))
            .arg(FREEZE_ARG)
            .arg(&list)
            .env_clear()
            .process_group(0)
            .stdin(OwnedFd::from(other_end))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let mut freeze = Self {
            process,
            socket,
            freezers,
            list,
        };
        fs::write(&freeze.list, serde_json::to_vec(&freeze.freezers)?)?;
        freeze.socket.set_read_timeout(Some(START_TIMEOUT))?;
        freeze.socket.read_exact(&mut [0])?;
        Ok(freeze)
    }

    /// Freezes the containers, and returns whether all their processes have stopped.
    pub fn begin(&mut self, deadline: Duration) -> bool {
        self.send(deadline)
            .and_then(|()| read_before(&self.socket, deadline, &mut [0]))
            .and_then(|()| self.socket.set_nonblocking(true))
            .is_ok()
    }

    /// Replaces the deadline, and returns whether the freeze has held since it began.
    pub fn renew(&mut self, deadline: Duration) -> bool {
        let is_stopped = |freezer: &Freezer| freezer.is_frozen().unwrap_or_else(|_| !freezer.exists());
        self.freezers.iter().all(is_stopped) && self.send(deadline).is_ok()
    }

    fn send(&mut self, deadline: Duration) -> io::Result<()> {
        let nanos = u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX);
        self.socket.write_all(&nanos.to_be_bytes())
    }
}

impl Drop for TimedFreeze {
    fn drop(&mut self) {
        // The first thaw has the process to fall back on. The second undoes what that may have frozen since.
        thaw(&self.freezers);
        drop(self.process.kill());
        drop(self.process.wait());
        thaw(&self.freezers);
        drop(fs::remove_file(&self.list));
    }
}

/// Ends the freezes of an earlier engine, which would otherwise be taken for users' pauses.
pub(crate) fn thaw_leftovers(run_dir: &Path) {
    for entry in fs::read_dir(run_dir).into_iter().flatten().flatten() {
        if entry.file_name().as_bytes().starts_with(LIST_PREFIX.as_bytes()) {
            thaw(&read_list(&entry.path()).unwrap_or_default());
            drop(fs::remove_file(entry.path()));
        }
    }
}

/// Runs the process of a freeze, whose stdin is its socket. It has no output: the daemon notices any failure.
pub fn run() -> ! {
    let list = PathBuf::from(std::env::args_os().nth(2).unwrap_or_default());
    std::process::exit(i32::from(serve(&list).is_err()))
}

fn serve(list: &Path) -> io::Result<()> {
    close_inherited_fds()?;
    SigSet::all().thread_block()?;
    rustix::thread::set_name(PROCESS_NAME)?;
    drop(fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ));
    let mut socket = UnixStream::from(rustix::stdio::stdin().try_clone_to_owned()?);
    socket.write_all(&[0])?;
    let deadline = read_deadline(&socket, time_since_boot() + START_TIMEOUT)?;
    let freezers = read_list(list)?;
    drop(hold(&socket, &freezers, deadline));
    drop(socket.shutdown(Shutdown::Both));
    thaw(&freezers);
    fs::remove_file(list)
}

/// Returns when it is time to thaw.
fn hold(mut socket: &UnixStream, freezers: &[Freezer], mut deadline: Duration) -> io::Result<()> {
    for freezer in freezers {
        // A container that has exited needs no freeze.
        if freezer
            .freeze_within(deadline.saturating_sub(time_since_boot()))
            .is_err()
            && freezer.exists()
        {
            return Ok(());
        }
    }
    socket.write_all(&[0])?;
    loop {
        deadline = read_deadline(socket, deadline)?;
    }
}

fn read_deadline(socket: &UnixStream, deadline: Duration) -> io::Result<Duration> {
    let mut nanos = [0; size_of::<u64>()];
    read_before(socket, deadline, &mut nanos)?;
    Ok(Duration::from_nanos(u64::from_be_bytes(nanos)))
}

/// Waits with `poll`, since a socket's own timeout may be an eighth late.
fn read_before(mut socket: &UnixStream, deadline: Duration, buffer: &mut [u8]) -> io::Result<()> {
    let ready = rustix::io::retry_on_intr(|| {
        let timeout = Timespec::try_from(deadline.saturating_sub(time_since_boot())).ok();
        poll(&mut [PollFd::new(socket, PollFlags::IN)], timeout.as_ref())
    })?;
    if ready == 0 {
        return Err(io::ErrorKind::TimedOut.into());
    }
    socket.read_exact(buffer)
}

fn read_list(path: &Path) -> io::Result<Vec<Freezer>> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

fn thaw(freezers: &[Freezer]) {
    for freezer in freezers {
        if let Err(error) = freezer.thaw()
            && freezer.exists()
        {
            tracing::error!(%error, "a container stays frozen after a backup");
        }
    }
}
