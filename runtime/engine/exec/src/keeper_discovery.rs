//! Finds the keepers on this host, even if their socket files were deleted. A keeper runs
//! as long as its engine or any of its containers does, so this also reveals the other engines.

use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::net::SocketAddrUnix;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::keeper;
use crate::sys;

/// File name of the Unix socket on which the keeper listens.
pub(crate) const SOCKET_NAME: &str = "keeper.sock";

/// Name of the cgroup for the keeper, below the engine's cgroup. It cannot collide with a
/// container ID.
pub(crate) const KEEPER_CGROUP: &str = "keeper";

/// The suffix that procfs appends to the path of an unlinked file.
const DELETED_SUFFIX: &str = " (deleted)";

/// The `CAP_SYS_ADMIN` bit, which a process must have to be accepted as a keeper. A
/// container with it in the host's PID namespace could impersonate a keeper, but is already privileged enough
/// to kill the engine.
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// A running keeper found on this host.
#[derive(Debug)]
pub struct RunningKeeper {
    pid: u32,
    /// The socket file on which this keeper listens; it may have been unlinked.
    socket: OwnedFd,
    directory: PathBuf,
}

/// Scans `/proc` for keepers, skipping processes that cannot be inspected.
#[must_use]
pub fn running_keepers() -> Vec<RunningKeeper> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let named = pids.filter(|pid| {
        let name = fs::read(format!("/proc/{pid}/comm"));
        name.is_ok_and(|name| name.trim_ascii_end() == keeper::PROCESS_NAME.to_bytes())
    });
    named.filter_map(RunningKeeper::inspect).collect()
}

impl RunningKeeper {
    /// Returns the keeper with this PID, or `None` if the process is not one. Safe against
    /// PID reuse: `pidfd_getfd` fails if the original process has exited.
    fn inspect(pid: u32) -> Option<Self> {
        let number = Pid::from_raw(pid.cast_signed())?;
        let process = pidfd_open(number, PidfdFlags::empty()).ok()?;
        let proc_dir = PathBuf::from(format!("/proc/{pid}"));
        let is_peer =
            ["pid", "user"].iter().all(|kind| shares_namespace(&proc_dir, kind)) && has_cap_sys_admin(&proc_dir);
        if !is_peer {
            return None;
        }
        let listener = open_socket_fds(&proc_dir).find_map(|number| {
            let socket = pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok()?;
            (rustix::net::sockopt::socket_acceptconn(&socket) == Ok(true)).then_some(socket)
        })?;
        let socket = sys::socket_file(listener.as_fd()).ok()?;
        let path = fs::read_link(proc_fd_path(&socket)).ok()?;
        Some(Self {
            pid,
            directory: socket_directory(&path)?,
            socket,
        })
    }

    /// The PID of this keeper.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Whether this keeper is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        // A zombie has no `exe` link.
        fs::read_link(format!("/proc/{}/exe", self.pid)).is_ok()
    }

    /// The directory in which this keeper has its socket, even if the socket was deleted.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Resolves a path as this keeper sees it, through `/proc/PID/root`, since it may be in
    /// another mount namespace.
    #[must_use]
    pub fn path_in_root(&self, path: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.pid));
        root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Whether this keeper is in our network namespace. If so, its engine's bridges are too.
    #[must_use]
    pub fn shares_network(&self) -> bool {
        shares_namespace(&PathBuf::from(format!("/proc/{}", self.pid)), "net")
    }

    /// The cgroup of the engine that owns this keeper, relative to the cgroup mount. `None`
    /// if the keeper has no dedicated cgroup.
    #[must_use]
    pub fn cgroup_parent(&self) -> Option<String> {
        parse_cgroup_parent(&fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).ok()?)
    }

    /// Whether this keeper listens on a socket that was deleted from `directory`. Also
    /// compares device numbers, because in another mount namespace the same path may be on another file
    /// system.
    #[must_use]
    pub fn has_deleted_socket_in(&self, directory: &Path) -> bool {
        let (Ok(socket), Ok(metadata)) = (rustix::fs::fstat(&self.socket), fs::metadata(directory)) else {
            return false;
        };
        self.directory == directory && socket.st_nlink == 0 && socket.st_dev == metadata.dev()
    }

    /// A `/proc/self/fd` address for the socket of this keeper, which works even if the
    /// socket file was deleted.
    pub(crate) fn address(&self) -> Result<SocketAddrUnix, Errno> {
        SocketAddrUnix::new(proc_fd_path(&self.socket))
    }
}

fn proc_fd_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Whether a process shares this process's namespace of the given kind.
fn shares_namespace(process: &Path, kind: &str) -> bool {
    let number = |process: &Path| fs::metadata(process.join("ns").join(kind)).map(|found| found.ino());
    matches!((number(process), number(Path::new("/proc/self"))), (Ok(its), Ok(own)) if its == own)
}

fn has_cap_sys_admin(process: &Path) -> bool {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    capabilities.is_some_and(|capabilities| capabilities & CAP_SYS_ADMIN != 0)
}

/// The sockets that a process has open, the oldest first.
fn open_socket_fds(process: &Path) -> impl Iterator<Item = RawFd> {
    let entries = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let sockets = entries.filter(|entry| {
        let target = fs::read_link(entry.path());
        target.is_ok_and(|target| target.to_string_lossy().starts_with("socket:"))
    });
    sockets.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the parent directory if `socket`, a path as procfs shows it, names the socket of a keeper.
fn socket_directory(socket: &Path) -> Option<PathBuf> {
    let name = socket.file_name()?.to_str()?;
    (name.strip_suffix(DELETED_SUFFIX).unwrap_or(name) == SOCKET_NAME).then_some(())?;
    socket.parent().map(Path::to_owned)
}

/// Extracts the engine's cgroup from the `/proc/PID/cgroup` of a keeper, whose cgroup is a
/// child of it.
fn parse_cgroup_parent(list: &str) -> Option<String> {
    let groups = list.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    let mut parents = groups.filter_map(|group| group.strip_suffix(KEEPER_CGROUP)?.strip_suffix('/'));
    let parent = parents.find(|parent| !parent.is_empty())?;
    Some(parent.trim_start_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_directory_of_deleted_socket() {
        let directory = |path: &str| socket_directory(Path::new(path));
        let own = Some(PathBuf::from("/run/berth/keeper"));
        assert_eq!(directory("/run/berth/keeper/keeper.sock"), own);
        assert_eq!(directory("/run/berth/keeper/keeper.sock (deleted)"), own);
        for other in ["/run/berth/berth.sock", "/", "socket:[12]"] {
            assert_eq!(directory(other), None);
        }
    }

    #[test]
    fn finds_parent_of_keeper_cgroup() {
        let first = "9:name=systemd:/berth/keeper\n8:pids:/user\n0::/\n";
        assert_eq!(parse_cgroup_parent(first).as_deref(), Some("berth"));
        assert_eq!(parse_cgroup_parent("0::/a/b/keeper\n").as_deref(), Some("a/b"));
        for other in ["0::/\n", "0::/keeper\n", "0::/berth/bookkeeper\n", ""] {
            assert_eq!(parse_cgroup_parent(other), None);
        }
    }
}
