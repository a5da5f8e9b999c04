//! Errors from executing a container's launch plan.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use berth_wire::message::{Fragment, Message};

use crate::keeper::START_TIMEOUT;
use crate::netlink::NetworkError;

/// A failure on the container host or in the keeper.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// A system call failed.
    #[error("{doing}")]
    Io {
        /// Description of the failed operation and what it was applied to.
        doing: String,
        /// The OS error.
        source: io::Error,
    },
    /// A host networking operation failed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The run directory, which holds the socket of the keeper, is accessible to other users.
    #[error("directory {} must be owned by this user and inaccessible to other users", .path.display())]
    RunDirectory {
        /// Path of the run directory.
        path: PathBuf,
    },
    /// A device requested for a container cannot be used.
    #[error("error gathering device information while adding custom device {path:?}")]
    Device {
        /// The device's path on the host.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The host mount does not support the requested mount propagation.
    #[error("path {} is mounted on {} but it is not a {wanted} mount", .path.display(), .mount.display())]
    Propagation {
        /// The mount source.
        path: PathBuf,
        /// The mount point that contains the source.
        mount: PathBuf,
        /// The required propagation type.
        wanted: &'static str,
    },
    /// Another user's process is listening on the socket of the keeper.
    #[error("the process listening on socket {} belongs to another user", .path.display())]
    ForeignKeeper {
        /// Path of the socket.
        path: PathBuf,
    },
    /// The running keeper is too old to kill containers at their fencing deadline.
    #[error(
        "this host's keeper is from an earlier build and cannot enforce the container's kill deadline: stop \
         berth with all its containers once"
    )]
    KeeperWithoutDeadlines,
    /// A keeper from another release is running and still has containers.
    #[error("the running keeper speaks protocol {found}, not {wanted}")]
    KeeperVersion {
        /// The protocol version of the running keeper.
        found: u32,
        /// This executable's protocol version.
        wanted: u32,
    },
    /// The connection to the keeper was closed or could not be established.
    #[error("the keeper is gone")]
    KeeperGone,
    /// Another daemon has connected to the keeper, replacing this daemon's connection.
    #[error("another daemon has taken over the keeper")]
    Replaced,
    /// The keeper did not respond in time.
    #[error("the keeper did not respond within {seconds} seconds")]
    Timeout {
        /// The timeout in seconds.
        seconds: u64,
    },
    /// A response from the keeper could not be decoded.
    #[error("malformed response from the keeper")]
    Malformed,
    /// Another engine runs the cluster network in this network namespace.
    #[error("another engine on this host is in a cluster network, with the interface {device:?}")]
    TunnelTaken {
        /// The other engine's VXLAN device.
        device: String,
    },
    /// The container is not running.
    #[error("container {id:?} is not running")]
    NotRunning {
        /// The container ID.
        id: String,
    },
    /// The container was started without a terminal.
    #[error("container {id:?} has no terminal")]
    NoTerminal {
        /// The container ID.
        id: String,
    },
    /// The keeper has reached its limit of clients attached to containers' stdio.
    #[error("too many clients are attached")]
    TooManyClients,
    /// A procfs, sysfs or cgroup file could not be parsed.
    #[error("cannot parse {}", .path.display())]
    Parse {
        /// Path of the file that could not be parsed.
        path: PathBuf,
    },
    /// The kernel lacks a feature that containers require.
    #[error("the kernel lacks {what}")]
    Kernel {
        /// Name of the missing system call or file system.
        what: &'static str,
    },
    /// A cgroup did not freeze in time; its processes keep running.
    #[error("cgroup {} cannot be frozen", .path.display())]
    NotFrozen {
        /// The cgroup directory.
        path: PathBuf,
    },
    /// A cgroup is still in use.
    #[error("cgroup {} cannot be emptied", .path.display())]
    CgroupBusy {
        /// The cgroup directory.
        path: PathBuf,
    },
}

impl Fragment for ExecError {
    fn to_message(&self) -> Message {
        if let Self::Network(error) = self {
            error.to_message()
        } else {
            self.to_string().into()
        }
    }
}

impl ExecError {
    /// Whether the error means that an interface or nftables table created at engine startup is missing.
    pub(crate) fn is_missing_interface_or_table(&self) -> bool {
        let Self::Network(error) = self else {
            return false;
        };
        let os_error = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
        let os_error = os_error.and_then(io::Error::raw_os_error);
        matches!(error, NetworkError::NoInterface { .. }) || matches!(os_error, Some(libc::ENOENT | libc::ENODEV))
    }

    /// Returns a closure that wraps an I/O error with the failed operation.
    pub(crate) fn io<E: Into<io::Error>>(doing: impl Into<String>) -> impl FnOnce(E) -> Self {
        let doing = doing.into();
        move |source| Self::Io {
            doing,
            source: source.into(),
        }
    }

    /// Returns a closure that wraps an I/O error with the failed operation and its path.
    pub(crate) fn path<E: Into<io::Error>>(doing: &'static str, path: &Path) -> impl FnOnce(E) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            doing: format!("{doing} {}", path.display()),
            source: source.into(),
        }
    }
}

/// Why a container failed to start. No resources are left behind on the host.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The command was not found.
    #[error("exec: {0:?}: {reason}", reason = not_found_message(.0))]
    NotFound(String),
    /// The command exists but cannot be executed.
    #[error("exec: {0}")]
    PermissionDenied(NotExecutable),
    /// A host-side setup step failed.
    #[error("{step}")]
    Host {
        /// Description of the host setup step that failed.
        step: String,
        /// The underlying error.
        source: ExecError,
    },
    /// A setup step inside the container failed.
    #[error("{step}")]
    Stage {
        /// Description of the container setup step that failed.
        step: String,
        /// The OS error.
        source: io::Error,
    },
    /// The working directory's path exists but is not a directory.
    #[error("Cannot mkdir: {} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// The launch plan is invalid.
    #[error("{step}: {reason}")]
    Malformed {
        /// Description of the invalid part: one setup step or the whole launch plan.
        step: String,
        /// Why the setup step or launch plan is invalid.
        reason: String,
    },
    /// The process died before it could exec the command. Holds the signal that killed it, if any.
    #[error("the process {}", describe_death(*.0))]
    Died(Option<i32>),
    /// The process was killed because it did not exec the command within the start timeout, which only a hung
    /// disk should exceed.
    #[error("the process did not start within {} s", START_TIMEOUT.as_secs())]
    StartTimeout,
    /// A request to the keeper failed.
    #[error(transparent)]
    Keeper(#[from] ExecError),
}

/// Describes how the process died. An unexpected `SIGKILL` usually comes from the OOM killer.
fn describe_death(signal: Option<i32>) -> String {
    match signal {
        Some(libc::SIGKILL) => "was killed during startup (is its memory limit too low?)".to_owned(),
        Some(signal) => format!("was killed by signal {signal} during startup"),
        None => "exited during startup".to_owned(),
    }
}

/// The error message for a missing command. It mentions `$PATH` only if `name` has no slash.
fn not_found_message(name: &str) -> String {
    if name.contains('/') {
        format!("stat {name}: no such file or directory")
    } else {
        "executable file not found in $PATH".to_owned()
    }
}

/// A command that cannot be executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotExecutable {
    /// The command name as the user gave it.
    pub name: String,
    /// Whether the kernel recognises the executable format.
    pub known_format: bool,
}

impl fmt::Display for NotExecutable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = if self.known_format {
            "permission denied"
        } else {
            "exec format error"
        };
        write!(formatter, "{:?}: {reason}", self.name)
    }
}
