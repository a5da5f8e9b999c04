//! The steps that start a container, as fully resolved data. The executor runs them without making decisions.

mod display;
mod endpoint;
mod plan;

use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::remap::IdMap;

pub use endpoint::{ClusterRoute, Endpoint, Ipv6Endpoint, ServicePort};

/// The [`Plan`] format version shared by this crate and the executor.
pub const PLAN_VERSION: u32 = 1;

/// All steps needed to start a container. The plan is passed to the keeper, and is
/// persisted with the container so that its changes to the host can be undone later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The plan's format version; always [`PLAN_VERSION`].
    pub version: u32,
    /// The container's id: letters, digits, `_`, `-` and `.`.
    pub id: String,
    /// The json-file log, created with mode 0640 or appended to. `None` disables logging.
    pub log_path: Option<PathBuf>,
    /// Log rotation limits; `None` for unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_limit: Option<LogLimit>,
    /// How the container's stdin is connected.
    pub stdin: StdinMode,
    /// cgroup v2: the cgroup that the process is cloned into. On v1 it joins through [`StageStep::JoinCgroup`].
    pub born_in: Option<PathBuf>,
    /// The file with the `oom_kill N` counter: `memory.oom_control` on v1, `memory.events` on v2. With
    /// `None`, OOM kills are not reported.
    pub oom_counter: Option<PathBuf>,
    /// Steps that the daemon runs in order before the container starts. They are undone in reverse.
    #[serde(serialize_with = "plan::serialize_undoable_steps")]
    pub host: Vec<HostStep>,
    /// Steps that the child process runs in order before exec. It already has new PID, mount, UTS and IPC
    /// namespaces, unless it enters a running container ([`StageStep::EnterContainer`]).
    pub stage: Vec<StageStep>,
}

/// Log rotation limits. `NAME.1` is the newest rotated file, and the oldest is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimit {
    /// Size in bytes at which a file is rotated. The record that crosses the limit is still written to it.
    pub max_size: u64,
    /// Maximum number of log files, including the active one. With 1, the file is truncated when full.
    pub max_files: u32,
}

/// The container's standard input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StdinMode {
    /// Stdin is `/dev/null`, opened by the [`StageStep::NullInput`] step.
    Null,
    /// Stdin is a pipe that is closed when the first attached client sends EOF or disconnects.
    Once,
    /// Stdin is a pipe that stays open until a client sends EOF.
    Open,
}

/// A setup step that the daemon performs on the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostStep {
    /// Writes the container's `hosts`, `hostname` or `resolv.conf`. An existing file keeps its inode, since
    /// it may be bind-mounted.
    WriteFile {
        /// Absolute path of the file to write; its parent directory must exist.
        path: PathBuf,
        /// Permission bits of the file.
        mode: u32,
        /// The complete content of the file.
        content: String,
        /// The owner's UID and GID; root if `None`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<(u32, u32)>,
    },
    /// Sets an SELinux label recursively. Does not follow symlinks or cross mounts, and skips filesystems
    /// without label support.
    Relabel {
        /// Absolute path to relabel. Symlinks within this path itself are resolved.
        path: PathBuf,
        /// The SELinux label to set.
        label: String,
    },
    /// Creates a cgroup directory.
    MakeCgroup {
        /// The cgroup directory to create. Its parent exists or is created by an earlier step.
        path: PathBuf,
        /// Whether this is a parent cgroup, which may already exist and stays until the engine is torn down.
        /// Otherwise it is the container's own cgroup, which is removed with the container after killing any
        /// remaining processes.
        shared: bool,
    },
    /// cgroup v1: fills empty `cpuset.cpus` and `cpuset.mems` from the parent. No process can join until they are set.
    InheritCpuset {
        /// The cgroup directory, in the v1 cpuset hierarchy, that inherits its parent's settings.
        path: PathBuf,
    },
    /// Writes one value to a control file, in one write.
    WriteCgroup {
        /// Path of the cgroup control file.
        path: PathBuf,
        /// The value to write to the cgroup control file.
        value: String,
    },
    /// Denies access to all devices except those in `rules`.
    DeviceRules {
        /// The container's cgroup directory; on v1, in the devices hierarchy.
        path: PathBuf,
        /// How the device rules are enforced: cgroup v1 files or a BPF program.
        by: DeviceRuleBackend,
        /// The devices that the container may access.
        rules: Vec<DeviceRule>,
    },
    /// Binds a host port and holds the socket, so that no other process can take it.
    ReservePort {
        /// TCP or UDP.
        protocol: Protocol,
        /// The host address to bind; `0.0.0.0` or `::` for all addresses of that family.
        address: IpAddr,
        /// The host port to reserve; never 0.
        port: u16,
    },
    /// Creates a user namespace with this ID mapping, and the network namespace that the next step configures.
    Users {
        /// The host UID and GID ranges.
        map: IdMap,
    },
    /// Creates a network namespace whose `eth0` is attached to the bridge.
    Network {
        /// The container's addresses and interface names on the bridge network.
        endpoint: Endpoint,
    },
    /// Creates a network namespace with only `lo`.
    LonelyNetwork,
    /// Adds an interface on another bridge to the new network namespace.
    Join {
        /// The container's addresses and interface names on the additional network.
        endpoint: Endpoint,
    },
    /// Opens the embedded DNS server's sockets in the new network namespace and redirects `127.0.0.11:53` to them.
    Names,
    /// Opens the keys socket in the new network namespace. This step needs no cleanup, so it is not serialized.
    Keys,
    /// For each port of a cluster service that the container links to, opens a socket in the container's
    /// network namespace and redirects the port to it. This step needs no cleanup, so it is not serialized.
    Services {
        /// The ports of the cluster services that the container links to.
        ports: Vec<ServicePort>,
    },
    /// Forwards a reserved host port to the container.
    Publish {
        /// TCP or UDP.
        protocol: Protocol,
        /// The host address; `0.0.0.0` or `::` for all addresses of that family.
        host_address: IpAddr,
        /// The host port.
        host_port: u16,
        /// The container's IP address, of the same IP family as `host_address`.
        address: IpAddr,
        /// The container's port.
        port: u16,
        /// For a port range: how many consecutive ports after the first are also forwarded.
        #[serde(default, skip_serializing_if = "berth_wire::docker::is_default")]
        more: u16,
    },
}

/// How device cgroup rules are enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceRuleBackend {
    /// cgroup v1: `devices.deny` and `devices.allow`.
    V1Files,
    /// cgroup v2: device access is enforced by a BPF program attached to the cgroup.
    V2Program,
}

/// A device cgroup allow rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRule {
    /// Whether the rule applies to character or block devices.
    pub kind: DeviceKind,
    /// The major number; `None` matches any.
    pub major: Option<u32>,
    /// The minor number; `None` matches any.
    pub minor: Option<u32>,
    /// Allows reading the device.
    pub read: bool,
    /// Allows writing the device.
    pub write: bool,
    /// Allows `mknod`.
    pub mknod: bool,
}

/// The type of a device node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceKind {
    /// A character device.
    Character,
    /// A block device.
    Block,
}

/// The transport protocol of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// A TCP port.
    Tcp,
    /// A UDP port.
    Udp,
}

/// A setup step that the container's child process runs between `clone` and `exec`.
///
/// Container paths are absolute, normalized and resolved inside the rootfs, so image symlinks cannot escape.
/// The host filesystem is visible until [`StageStep::PivotRoot`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StageStep {
    /// Enters a running container's namespaces, for `docker exec`. Joining the PID namespace takes effect at
    /// the later fork ([`StageStep::BeBorn`]). An exec's steps create and mount nothing.
    EnterContainer {
        /// The ID of the running container to enter.
        id: String,
        /// The host UID and GID of the container's root, if it has a user namespace.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        root: Option<(u32, u32)>,
    },
    /// Enters a user namespace as its root user; earlier steps run with host privileges. That user namespace
    /// owns the container's other new namespaces. Setup continues in a new process, unless the PID namespace
    /// is shared.
    EnterUsers {
        /// The container whose user namespace to join; `None` for the new namespace created earlier by a `HostStep`.
        with: Option<String>,
        /// The host UID and GID that map to root in the namespace.
        root: (u32, u32),
    },
    /// Uses the host's or a running container's namespace instead of creating one.
    Share {
        /// The namespace type.
        namespace: Namespace,
        /// The ID of the container whose namespace to join; `None` for the host's namespace.
        with: Option<String>,
    },
    /// Mounts the `/proc` of the container whose PID namespace is joined. A new procfs would show the wrong
    /// processes, because joining takes effect only at the later fork ([`StageStep::BeBorn`]).
    SharedProcesses,
    /// Mounts `/dev/shm` of the container whose IPC namespace is shared.
    SharedMemory,
    /// Enters the network namespace created earlier by a `HostStep`. Omitted for host networking.
    EnterNetwork,
    /// cgroup v1: joins a cgroup by writing `0` (the calling thread) to its `tasks` file; other methods are slow.
    JoinCgroup {
        /// The `tasks` file of the container's cgroup in one hierarchy.
        tasks: PathBuf,
    },
    /// Creates a cgroup namespace. Runs after joining, so that the container's cgroup becomes its root.
    UnshareCgroup,
    /// Disables mount propagation between the host and the container.
    PrivateMounts,
    /// Attaches the detached rootfs mount to the mount namespace.
    AttachRoot,
    /// Mounts a new file system.
    Mount(NewMount),
    /// Creates a directory and its parents.
    MakeDirectory {
        /// The directory to create.
        path: PathBuf,
        /// The mode of newly created directories.
        mode: u32,
    },
    /// Creates a device node in an existing directory.
    MakeNode(DeviceNode),
    /// Creates a symlink in an existing directory.
    Symlink {
        /// The symlink's target.
        text: String,
        /// The symlink's path.
        path: PathBuf,
    },
    /// Bind-mounts a host file or directory. The source is opened before the container process is created.
    Bind(HostMount),
    /// Calls `pivot_root` and detaches the host's root.
    PivotRoot,
    /// Remounts the rootfs read-only, leaving its submounts unchanged.
    ReadonlyRoot,
    /// Opens the container's `/dev/null` as standard input.
    NullInput,
    /// Allocates a PTY as the process's stdio and controlling terminal. The keeper receives
    /// the master side.
    Terminal {
        /// The initial terminal size.
        size: TerminalSize,
        /// Whether the PTY also appears as `/dev/console`.
        console: bool,
    },
    /// Sets the host name of the UTS namespace.
    Hostname {
        /// The hostname; at most 64 bytes.
        name: String,
    },
    /// Sets the NIS domain name of the UTS namespace.
    Domainname {
        /// The domain name; at most 64 bytes.
        name: String,
    },
    /// Sets a sysctl.
    Sysctl {
        /// The path below `/proc/sys`, with slashes: `net/ipv4/ip_forward`.
        name: String,
        /// The value to write to the sysctl.
        value: String,
    },
    /// Makes a path under `/proc` or `/sys` read-only. Missing paths are skipped.
    ReadonlyPath {
        /// The path to make read-only.
        path: PathBuf,
    },
    /// Masks a file with `/dev/null`, or a directory with an empty one. Missing paths are skipped.
    MaskPath {
        /// The path to mask.
        path: PathBuf,
        /// The SELinux label of the empty directory that is mounted over the masked path.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        label: Option<String>,
    },
    /// Creates a new session keyring.
    SessionKeyring {
        /// The keyring name.
        name: String,
    },
    /// Sets a resource limit.
    Rlimit(Rlimit),
    /// Sets `oom_score_adj`, which is 0 without this step.
    OomScoreAdj {
        /// The `oom_score_adj` value, from -1000 to 1000.
        value: i32,
    },
    /// Sets the umask.
    Umask {
        /// The umask: permission bits that are cleared on newly created files.
        mode: u32,
    },
    /// Sets the SELinux label of the command's process and of its keyring.
    ProcessLabel {
        /// The SELinux label of the process.
        label: String,
    },
    /// Sets the SELinux label of a directory whose filesystem does not support the `context=` mount option.
    FileLabel {
        /// The directory that gets the SELinux label.
        path: PathBuf,
        /// The SELinux label of the directory.
        label: String,
    },
    /// Runs the command under an AppArmor profile, which must be loaded.
    AppArmorProfile {
        /// The AppArmor profile name.
        profile: String,
    },
    /// Changes to the working directory, creating it as root if it is missing.
    WorkingDirectory {
        /// The working directory.
        path: PathBuf,
        /// Whether the working directory must already exist; otherwise it is created if missing.
        #[serde(default)]
        existing: bool,
    },
    /// Changes the owner of stdin, stdout and stderr to the container's user.
    OwnStreams {
        /// The new owner's UID.
        uid: u32,
    },
    /// Sets `no_new_privs`, so that `execve` cannot grant privileges.
    NoNewPrivileges,
    /// Loads a seccomp filter. Without [`StageStep::NoNewPrivileges`] it must run before privileges are dropped.
    Seccomp {
        /// Classic BPF: `code | jt << 16 | jf << 24 | k << 32` for each instruction.
        program: Vec<u64>,
    },
    /// Drops capabilities from the bounding set.
    DropBounding {
        /// Bitmask of the capabilities to keep.
        keep: u64,
    },
    /// Switches to the container's user, keeping capabilities until [`StageStep::Capabilities`].
    Credentials(Credentials),
    /// Sets the capabilities; the inheritable and ambient sets become empty.
    Capabilities {
        /// Bitmask of the permitted set.
        permitted: u64,
        /// Bitmask of the effective set.
        effective: u64,
    },
    /// Forks into the joined PID namespace, since `setns` only affects children. Until then the process is
    /// invisible in the container.
    BeBorn,
    /// Executes the container's command, using the first of its candidate paths that exists. This is the last
    /// setup step.
    Exec(Command),
}

/// A kind of namespace that can be shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Namespace {
    /// The PID namespace.
    Processes,
    /// The IPC namespace.
    Ipc,
    /// The UTS namespace.
    Names,
    /// The network namespace. Only used to join another container's: host networking needs no `StageStep::Share`.
    Network,
}

/// Mount propagation between the host and a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Propagation {
    /// Mounts do not propagate between the host and the container.
    #[default]
    Private,
    /// Mounts propagate from the host to the container.
    Slave,
    /// Mounts propagate in both directions.
    Shared,
}

impl Propagation {
    /// Whether propagation is private, which is the default.
    #[must_use]
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde asks for")]
    pub fn is_private(&self) -> bool {
        *self == Self::Private
    }
}

/// Terminal size in characters; 0 means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// The terminal height, in rows.
    pub rows: u16,
    /// The terminal width, in columns.
    pub columns: u16,
}

/// A mount of a new filesystem instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMount {
    /// The filesystem type, such as `proc`, `tmpfs`, `sysfs` or `cgroup2`.
    pub kind: String,
    /// The source name shown in the mount table.
    pub source: String,
    /// The mount point; created if missing.
    pub target: PathBuf,
    /// Whether to reject a mount point that is invalid or reached through a symlink. Set for system mounts
    /// such as `/proc`.
    pub strict: bool,
    /// Flags of the mount.
    pub flags: MountFlags,
    /// Options of the file system, in order.
    pub options: Vec<MountOption>,
}

/// A device node to create in the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// The node's path in the container.
    pub path: PathBuf,
    /// Permission bits of the device node.
    pub mode: u32,
    /// The device's major number.
    pub major: u32,
    /// The device's minor number.
    pub minor: u32,
    /// A block device, not a character device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub block: bool,
    /// The owner's UID and GID; root if `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(u32, u32)>,
}

/// A bind mount from the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostMount {
    /// The host path to mount into the container.
    pub source: PathBuf,
    /// The path in the container. If missing, it is created as a file or directory to match the source.
    pub target: PathBuf,
    /// Whether the bind mount includes mounts below the source path (`rbind`).
    pub recursive: bool,
    /// Mount flags added to those of the source. A recursive mount applies them to submounts too.
    pub flags: MountFlags,
    /// The mount propagation mode.
    #[serde(default, skip_serializing_if = "Propagation::is_private")]
    pub propagation: Propagation,
    /// Whether the mount flags, such as read-only, apply only to the bind mount itself and not to its submounts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub top_only: bool,
}

/// A resource limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rlimit {
    /// The kernel's number (`RLIMIT_*`).
    pub resource: u32,
    /// The soft limit; [`u64::MAX`] for unlimited.
    pub soft: u64,
    /// The hard limit; [`u64::MAX`] for unlimited.
    pub hard: u64,
}

/// The user and groups that a container process runs as.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// The user ID.
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// All supplementary groups.
    pub groups: Vec<u32>,
}

/// The command that a container executes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Executable paths to try in order; absolute, or relative to the working directory.
    pub candidates: Vec<String>,
    /// The arguments, the command's name first.
    pub argv: Vec<String>,
    /// The environment, as `NAME=value`.
    pub env: Vec<String>,
}

/// Flags of one mount.
#[allow(clippy::struct_excessive_bools, reason = "each is one flag of the kernel")]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountFlags {
    /// The mount is read-only.
    pub read_only: bool,
    /// Ignores setuid bits and file capabilities on this mount.
    pub nosuid: bool,
    /// Forbids opening device nodes on this mount.
    pub nodev: bool,
    /// Forbids executing programs from this mount.
    pub noexec: bool,
    /// Always updates access times, instead of using the kernel's default.
    pub strictatime: bool,
}

/// One option of a file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOption {
    /// The mount option's name.
    pub key: String,
    /// The mount option's value; `None` for a flag.
    pub value: Option<String>,
}

impl MountOption {
    /// Creates a `key=value` mount option.
    pub fn new(key: impl Into<String>, value: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            value: Some(value.into()),
        }
    }

    /// Creates a mount option without a value.
    pub fn flag(key: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            value: None,
        }
    }
}

impl Command {
    /// The command name as given (`argv[0]`).
    #[must_use]
    pub fn name(&self) -> &str {
        self.argv.first().map_or("", |name| name.as_str())
    }
}
