//! The container spec: a validated create request with defaults applied, before any host resources are assigned.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::host_features::IoWeightFile;
use crate::lsm::{RelabelMode, SelinuxLabels};
use crate::step::{
    DeviceKind, DeviceRule, Endpoint, LogLimit, MountFlags, MountOption, Propagation, Protocol, Rlimit, ServicePort,
    StdinMode, TerminalSize,
};

/// A container's full configuration. It is persisted with the container, and the setup steps for each start
/// are computed from it.
#[allow(clippy::struct_excessive_bools, reason = "each is one option of a request")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The container ID: letters, digits, `_`, `-` and `.`.
    pub id: String,
    /// The container name.
    pub name: String,
    /// The command and its arguments; never empty.
    pub command: Vec<String>,
    /// Environment as `NAME=value`. Includes `HOME` only if set explicitly.
    pub env: Vec<String>,
    /// The user to run as: `user`, `user:group`, `uid`, `uid:gid` or empty. Resolved from the container's
    /// `passwd` and `group` files at every start.
    pub user: String,
    /// Supplementary groups, by name or GID.
    pub groups: Vec<String>,
    /// The working directory; absolute and normalized.
    pub working_dir: PathBuf,
    /// The hostname; at most 64 bytes.
    pub hostname: String,
    /// The domain name; at most 64 bytes, may be empty.
    pub domainname: String,
    /// How stdin is connected.
    pub stdin: StdinMode,
    /// The initial TTY size, if the container has a TTY.
    #[serde(default)]
    pub terminal: Option<TerminalSize>,
    /// The network mode.
    pub network: Network,
    /// Ports to publish; only with bridge networking.
    pub published: Vec<PublishedPort>,
    /// The stop signal; 0 for the engine's default.
    pub stop_signal: u8,
    /// Seconds to wait after the stop signal. Negative waits forever; `None` uses the engine's default.
    pub stop_timeout: Option<i64>,
    /// Control group limits.
    pub limits: Limits,
    /// Capability bitmask of the container's root user.
    pub capabilities: u64,
    /// Whether seccomp filtering is enabled.
    pub seccomp: bool,
    /// Sets `no_new_privs`, so that `execve` cannot grant privileges.
    pub no_new_privileges: bool,
    /// Mounts the root filesystem read-only.
    pub readonly_rootfs: bool,
    /// User mounts, with unique targets.
    pub mounts: Vec<UserMount>,
    /// Size of `/dev/shm`, in bytes.
    pub shm_size: u64,
    /// Masked paths. If not empty, the CPU `thermal_throttle` paths are masked too.
    pub masked_paths: Vec<PathBuf>,
    /// Paths to make read-only inside the container (Docker's `ReadonlyPaths`).
    pub readonly_paths: Vec<PathBuf>,
    /// Per-process resource limits (ulimits).
    pub rlimits: Vec<Rlimit>,
    /// Sysctls: the path under `/proc/sys` and the value.
    pub sysctls: Vec<(String, String)>,
    /// The OOM killer score adjustment.
    pub oom_score_adj: i32,
    /// Extra `/etc/hosts` entries.
    pub extra_hosts: Vec<ExtraHost>,
    /// Overrides for `/etc/resolv.conf`.
    pub dns: DnsOverrides,
    /// The cgroup namespace mode.
    pub cgroup_namespace: CgroupNamespace,
    /// The parent cgroup, normalized and relative to the hierarchy root. Empty means the root; `None` means
    /// the engine's default.
    #[serde(default)]
    pub cgroup_parent: Option<String>,
    /// Log storage settings.
    #[serde(default)]
    pub log: LogSettings,
    /// Privileged mode: all host devices, no device cgroup rules, and writable `/proc` and `/sys`.
    #[serde(default)]
    pub privileged: bool,
    /// A custom seccomp profile as JSON; used only if `seccomp` is set.
    #[serde(default)]
    pub seccomp_profile: Option<String>,
    /// Host devices passed to the container.
    #[serde(default)]
    pub devices: Vec<DeviceRequest>,
    /// Additional device cgroup rules.
    #[serde(default)]
    pub device_rules: Vec<DeviceRule>,
    /// Runs the command under an init process that reaps zombies and forwards signals.
    #[serde(default)]
    pub init: bool,
    /// The PID namespace mode.
    #[serde(default)]
    pub processes: NamespaceMode,
    /// The IPC namespace mode.
    #[serde(default)]
    pub ipc: IpcMode,
    /// Uses the host's user namespace even if remapping is enabled (`--userns=host`).
    #[serde(default)]
    pub host_users: bool,
    /// Uses the host's UTS namespace (`--uts=host`).
    #[serde(default)]
    pub host_names: bool,
    /// The container whose network is joined. Set if and only if `network` is [`Network::Joined`].
    #[serde(default)]
    pub network_of: Option<String>,
    /// The requested AppArmor profile; `None` for the default.
    #[serde(default)]
    pub apparmor: Option<String>,
    /// The SELinux labels; `None` if the host had no SELinux policy for containers.
    #[serde(default)]
    pub labels: Option<SelinuxLabels>,
}

/// Whether a namespace is private, the host's or another container's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceMode {
    /// The container gets its own new namespace.
    #[default]
    Own,
    /// The container shares the host's namespace.
    Host,
    /// Joins the namespace of the container with this ID.
    Container(String),
}

/// A container's IPC namespace mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpcMode {
    /// A private IPC namespace that other containers cannot join.
    #[default]
    Private,
    /// A private IPC namespace that other containers may join.
    Shareable,
    /// A private IPC namespace without `/dev/shm`.
    WithoutMemory,
    /// The host's IPC namespace.
    Host,
    /// The IPC namespace of the container with this ID.
    Container(String),
}

/// A host device requested for a container. It is resolved at every start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRequest {
    /// The host path of a device or a directory of devices; absolute and normalized.
    pub host: PathBuf,
    /// The path in the container; absolute and normalized.
    pub container: PathBuf,
    /// Allows reading the device.
    pub read: bool,
    /// Allows writing the device.
    pub write: bool,
    /// Allows `mknod`.
    pub mknod: bool,
}

/// A requested device, resolved to a device node on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedDevice {
    /// The absolute path on the host.
    pub source: PathBuf,
    /// The device's path in the container.
    pub path: PathBuf,
    /// Character or block device.
    pub kind: DeviceKind,
    /// The device's major number.
    pub major: u32,
    /// The device's minor number.
    pub minor: u32,
    /// Permission bits of the device node.
    pub mode: u32,
    /// The owner's UID.
    pub uid: u32,
    /// The owner's GID.
    pub gid: u32,
    /// The device cgroup rule that grants access.
    pub rule: DeviceRule,
}

/// A container's log storage settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSettings {
    /// Whether the container's output is written to a log file.
    pub kept: bool,
    /// Log rotation limits; `None` lets the log grow without limit.
    pub limit: Option<LogLimit>,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            kept: true,
            limit: None,
        }
    }
}

/// A container's network mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Network {
    /// Bridge networking: the container gets its own address on a bridge managed by the engine.
    Bridge,
    /// No networking: the container has only a loopback interface.
    None,
    /// The host's network namespace.
    Host,
    /// Another container's network namespace.
    Joined,
}

/// A container's cgroup namespace mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupNamespace {
    /// The container sees only its own cgroup, as the root.
    Private,
    /// The host's cgroup namespace. On v1 the container sees its own cgroups under their real paths; on v2 it
    /// sees all of the host's.
    Host,
}

/// A mapping from a host port to a container port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The port inside the container.
    pub container_port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The host address; `0.0.0.0` or `::` for all addresses of that family.
    pub host_ip: IpAddr,
    /// The host port; 0 to pick any free port.
    pub host_port: u16,
    /// The end of a host port range: any free port in `host_port..=last_port` may be used. 0 if there is no range.
    #[serde(default, skip_serializing_if = "berth_wire::docker::is_default")]
    pub last_port: u16,
    /// Number of consecutive ports after the first that this mapping also covers. The host ports of such a
    /// range are forwarded, but not reserved by binding sockets.
    #[serde(default, skip_serializing_if = "berth_wire::docker::is_default")]
    pub more: u16,
}

/// A user-requested mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserMount {
    /// The mount target; absolute and normalized.
    pub target: PathBuf,
    /// The mount flags.
    pub flags: MountFlags,
    /// The mount source.
    pub source: MountSource,
    /// The SELinux relabeling mode (`z` or `Z`), if SELinux is enabled.
    #[serde(default)]
    pub relabel: Option<RelabelMode>,
}

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// A bind mount of a host file or directory.
    Host {
        /// The host path; absolute and normalized.
        path: PathBuf,
        /// Whether the bind mount includes mounts below the host path (`rbind`).
        recursive: bool,
        /// The mount propagation mode.
        #[serde(default)]
        propagation: Propagation,
        /// Creates the host directory if it is missing.
        #[serde(default)]
        make: bool,
        /// Applies the read-only flag to submounts too.
        #[serde(default = "default_true")]
        read_only_below: bool,
    },
    /// An engine-managed volume.
    Volume(VolumeMount),
    /// A file or directory of an image.
    Image(ImageMount),
    /// A tmpfs mount.
    Tmpfs {
        /// The tmpfs mount options.
        options: Vec<MountOption>,
    },
}

fn default_true() -> bool {
    true
}

/// An image mounted in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    /// The name or ID in the request.
    pub name: String,
    /// The image's ID. It is empty until the engine has resolved the name.
    pub id: String,
    /// The mounted path within the image; absolute and normalized.
    pub path: PathBuf,
}

/// A volume mounted in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMount {
    /// The volume name. For an anonymous volume it is empty until one is generated.
    pub name: String,
    /// Whether the volume is anonymous, and so can be removed together with the container.
    pub anonymous: bool,
    /// Populates an empty volume with the image's files at the mount target.
    pub copy: bool,
    /// Labels to set if the volume has to be created.
    pub labels: BTreeMap<String, String>,
    /// Driver options to use if the volume has to be created.
    pub options: BTreeMap<String, String>,
}

/// cgroup resource limits. Unset means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Memory limit, in bytes.
    pub memory: Option<u64>,
    /// Memory plus swap limit, in bytes; requires `memory`.
    pub memory_and_swap: Option<u64>,
    /// Memory soft limit in bytes: protected from reclaim (v2), or the reclaim target (v1).
    pub memory_reservation: Option<u64>,
    /// Swappiness, 0 to 100; cgroup v1 only.
    pub swappiness: Option<u8>,
    /// Blocks at the memory limit instead of OOM-killing; cgroup v1 only.
    pub oom_kill_disable: bool,
    /// Relative CPU weight, 2 to 262144.
    pub cpu_shares: Option<u64>,
    /// The CFS quota and period.
    pub cpu_quota: Option<CpuQuota>,
    /// The CPUs that the container may run on, such as `0-1,3`.
    pub cpuset_cpus: Option<String>,
    /// The NUMA memory nodes that the container may use, such as `0-1`.
    pub cpuset_mems: Option<String>,
    /// The cgroup file for the block I/O weight, and the weight (10 to 1000).
    pub io_weight: Option<(IoWeightFile, u16)>,
    /// Maximum number of processes and threads.
    pub pids: Option<u64>,
}

/// CPU time in each period, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuQuota {
    /// CPU time allowed per period; `None` for unlimited.
    pub quota: Option<u64>,
    /// The length of a CFS period, in microseconds.
    pub period: u64,
}

/// A line of `/etc/hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtraHost {
    /// The hostname.
    pub name: String,
    /// The IP address of the `--add-host` entry; `None` for `host-gateway`.
    pub address: Option<IpAddr>,
}

/// Overrides for `/etc/resolv.conf`. Empty lists are inherited from the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsOverrides {
    /// Name servers.
    pub servers: Vec<IpAddr>,
    /// Search domains; `.` alone for none.
    pub search: Vec<String>,
    /// Entries for the `options` line of `/etc/resolv.conf`.
    pub options: Vec<String>,
}

/// The host resources and files resolved for one start of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartResources {
    /// The existing directory for the container's log, `hosts`, `hostname` and `resolv.conf`.
    pub container_dir: PathBuf,
    /// The container's `/etc/passwd`; empty when there is none.
    pub passwd: String,
    /// The container's `/etc/group`; empty when there is none.
    pub group: String,
    /// The primary network endpoint; only with bridge networking.
    pub network: Option<Endpoint>,
    /// Endpoints in additional networks, each with a distinct interface name.
    pub more_networks: Vec<Endpoint>,
    /// Whether the container uses the embedded DNS server.
    pub resolver: bool,
    /// The address of the keys API in the container, if it has one. With bridge networking, a socket is opened there.
    pub keys: Option<Ipv4Addr>,
    /// The `/etc/hosts` entries for containers linked with `--link`.
    pub links: Vec<LinkedHost>,
    /// The ports of the cluster services that the container links to.
    pub services: Vec<ServicePort>,
    /// Environment variables generated by `--link`, as `NAME=value`. The container's own variables take precedence.
    pub link_env: Vec<String>,
    /// The host's address on the default bridge.
    pub host: Ipv4Addr,
    /// The host's `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// The host's `/etc/hosts`, for a container with the host's network.
    pub hosts: String,
    /// The engine's default parent cgroup, relative to the hierarchy root.
    pub cgroup_parent: String,
    /// The published ports, with all host ports assigned.
    pub ports: Vec<PublishedPort>,
    /// The resolved devices; all host devices for a privileged container.
    pub devices: Vec<ResolvedDevice>,
    /// The directory with the hosts, hostname and resolv.conf of the container whose network is joined.
    pub joined_dir: Option<PathBuf>,
    /// The volumes directory. Each volume's data is in `NAME/_data`.
    pub volumes_dir: PathBuf,
    /// The directory with the init binary (`run`) and its libraries.
    pub init_dir: PathBuf,
    /// For the target of each image mount, the host path at which its source is attached during the start.
    pub image_sources: BTreeMap<PathBuf, PathBuf>,
}

/// The `/etc/hosts` entry for a linked container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkedHost {
    /// The linked container's address.
    pub address: Ipv4Addr,
    /// The linked container's hostnames for `/etc/hosts`, separated by spaces.
    pub names: String,
}

/// A validated exec request, with defaults applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecSpec {
    /// The exec ID: letters and digits.
    pub id: String,
    /// The command and its arguments; never empty.
    pub command: Vec<String>,
    /// The container's environment merged with the exec's, as `NAME=value`.
    pub env: Vec<String>,
    /// The user that the exec process runs as, in the format of [`Spec::user`]; `None` for the container's user.
    pub user: Option<String>,
    /// The exec's working directory, absolute and normalized; `None` for the container's.
    pub working_dir: Option<PathBuf>,
    /// How stdin is connected.
    pub stdin: StdinMode,
    /// The initial TTY size, if the process has a TTY.
    pub terminal: Option<TerminalSize>,
    /// Grants all capabilities that the daemon has.
    pub privileged: bool,
}

/// The data about a running container that is needed to plan an exec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecPlanInputs {
    /// The container's `/etc/passwd`; empty when there is none.
    pub passwd: String,
    /// The container's `/etc/group`; empty when there is none.
    pub group: String,
    /// The engine's default parent cgroup, relative to the hierarchy root.
    pub cgroup_parent: String,
}
