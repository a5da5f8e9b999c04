//! Planning errors. Messages match Docker's where it has one, because clients match on the text.

/// An invalid request, or a container that cannot start with its current configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// An unsupported feature.
    #[error("not supported: {0}")]
    Unsupported(&'static str),
    /// An unsupported value for a supported option.
    #[error("not supported: {option} {value:?}")]
    UnsupportedValue {
        /// The option's name in the API.
        option: &'static str,
        /// The unsupported option value from the request.
        value: String,
    },
    /// An invalid option value.
    #[error("invalid {option}: {value:?}: {reason}")]
    Invalid {
        /// The option's name in the API.
        option: &'static str,
        /// The invalid option value from the request.
        value: String,
        /// Why the value is invalid.
        reason: &'static str,
    },
    /// A requested value is out of range or conflicts with another option.
    #[error("{0}")]
    Limit(&'static str),
    /// The CPU limit is too small or exceeds the host's CPU count.
    #[error("Range of CPUs is from 0.01 to {available}.00, as there are only {available} CPUs available")]
    Cpus {
        /// The host's CPU count.
        available: u32,
    },
    /// A malformed cpuset list.
    #[error("Invalid value {value} for cpuset {kind}: invalid format: {value}")]
    CpusetFormat {
        /// Which cpuset is malformed: `cpus` or `mems`.
        kind: &'static str,
        /// The requested cpuset list.
        value: String,
    },
    /// The requested CPUs or memory nodes do not exist on the host.
    #[error("Requested {what} are not available - requested {requested}, available: {available}")]
    CpusetAbsent {
        /// The resource named in the error message: `CPUs` or `memory nodes`.
        what: &'static str,
        /// The requested CPUs or memory nodes, as a cpuset list.
        requested: String,
        /// The host's CPUs or memory nodes, as a cpuset list.
        available: String,
    },
    /// `OomScoreAdj` is out of range.
    #[error("Invalid value {0}, range for oom score adj is [-1000, 1000]")]
    OomScoreAdj(i64),
    /// An isolation mode that Linux does not support.
    #[error("Invalid isolation: {0:?} - linux only supports 'default'")]
    Isolation(String),
    /// An unknown container runtime.
    #[error("Unknown runtime specified {0}")]
    Runtime(String),
    /// A required cgroup controller is unavailable.
    #[error("the kernel has no {} cgroup controller, or it is not mounted{}", .0, controller_remedy(.0))]
    NoController(&'static str),
    /// Neither the request nor the image specifies a command.
    #[error("No command specified")]
    NoCommand,
    /// An unknown restart policy.
    #[error("invalid restart policy '{0}'")]
    RestartPolicy(String),
    /// This time of a health check is too short.
    #[error("{0} in Healthcheck cannot be less than 1ms")]
    HealthTime(&'static str),
    /// This field belongs to another type of mount.
    #[error("field {0} must not be specified")]
    MountField(&'static str),
    /// An unknown log driver.
    #[error("error looking up logging plugin {0}: plugin \"{0}\" not found")]
    LogDriver(String),
    /// An option that the log driver does not have.
    #[error("unknown log opt '{option}' for {driver} log driver")]
    LogOption {
        /// The name of the unknown log option.
        option: String,
        /// The name of the log driver.
        driver: &'static str,
    },
    /// An exec request without a command.
    #[error("No exec command specified")]
    NoExecCommand,
    /// A signal that does not exist.
    #[error("Invalid signal: {0}")]
    Signal(String),
    /// The working directory is relative.
    #[error("the working directory '{0}' is invalid, it needs to be an absolute path")]
    WorkingDirectory(String),
    /// A capability that does not exist.
    #[error("invalid {list}: unknown capability: \"CAP_{name}\"")]
    UnknownCapability {
        /// The API field that contains the unknown capability: `CapAdd` or `CapDrop`.
        list: &'static str,
        /// The capability name without `CAP_`.
        name: String,
    },
    /// The daemon itself lacks the requested capability.
    #[error("capability CAP_{0} cannot be added: the daemon itself does not have it")]
    CapabilityNotHeld(&'static str),
    /// A security option that does not exist.
    #[error("invalid --security-opt 2: {0:?}")]
    SecurityOption(String),
    /// A malformed bind specification.
    #[error("invalid volume specification: '{0}'")]
    Volume(String),
    /// An unknown bind mount option.
    #[error("invalid mode: {0}")]
    VolumeMode(String),
    /// Two mounts have the same target.
    #[error("Duplicate mount point: {0}")]
    DuplicateMount(String),
    /// A mount path is not absolute.
    #[error("invalid mount path: '{0}' mount path must be absolute")]
    MountPath(String),
    /// An unknown mount propagation mode.
    #[error("invalid propagation mode: {0}")]
    Propagation(String),
    /// The mount target is `/`.
    #[error("invalid specification: destination can't be '/'")]
    MountRoot,
    /// Wraps an error with the type of the affected mount.
    #[error("invalid mount config for type \"{kind}\": {reason}")]
    InvalidMount {
        /// The type of the mount.
        kind: String,
        /// Why the mount configuration is invalid.
        reason: Box<PlanError>,
    },
    /// Wraps an error with the affected bind specification.
    #[error("invalid volume specification: '{text}': {reason}")]
    Bind {
        /// The bind specification.
        text: String,
        /// Why the bind mount specification is invalid.
        reason: Box<PlanError>,
    },
    /// A forbidden mount target.
    #[error("invalid mount target {target:?}: {reason}")]
    MountTarget {
        /// The requested mount target path.
        target: String,
        /// Why mounting at this path is forbidden.
        reason: &'static str,
    },
    /// An unknown tmpfs mount option.
    #[error("invalid tmpfs option {0:?}")]
    TmpfsOption(String),
    /// An unknown ulimit name.
    #[error("invalid ulimit type: {0}")]
    UlimitType(String),
    /// A soft ulimit exceeds the hard limit.
    #[error("ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}")]
    UlimitRange {
        /// The requested soft limit.
        soft: i64,
        /// The requested hard limit.
        hard: i64,
    },
    /// A sysctl that is not namespaced.
    #[error("sysctl '{0}' is not allowed")]
    Sysctl(String),
    /// A network sysctl for a container in the host's network namespace.
    #[error("sysctl {0:?} not allowed in host network namespace")]
    HostSysctl(String),
    /// A sysctl whose namespace is shared with the host.
    #[error("sysctl '{0}' is not allowed: its namespace is the host's")]
    SharedSysctl(String),
    /// The kernel lacks seccomp, or the CPU architecture is unsupported.
    #[error("cannot build a system call filter for this kernel; use seccomp=unconfined to run without one")]
    NoSeccomp,
    /// The AppArmor profile is not loaded.
    #[error("AppArmor profile {0:?} is not loaded")]
    NoProfile(String),
    /// An attempt to relabel a protected host path for SELinux.
    #[error("SELinux relabeling of {0} is not allowed")]
    Relabel(String),
    /// The seccomp profile blocks a syscall needed to fork safely into the container.
    #[error(
        "container {id}: its seccomp profile denies {call}, so a process cannot start in it safely while others may trace it"
    )]
    SeccompBlocksFork {
        /// The container ID.
        id: String,
        /// The blocked syscall.
        call: String,
    },
    /// The user is not in the container's `/etc/passwd`.
    #[error("unable to find user {0}: no matching entries in passwd file")]
    NoSuchUser(String),
    /// The group is not in the container's `/etc/group`.
    #[error("unable to find group {0}: no matching entries in group file")]
    NoSuchGroup(String),
    /// A supplementary group is not in the container's `/etc/group`.
    #[error("Unable to find group {0}: no matching entries in group file")]
    NoSuchSupplementaryGroup(String),
    /// A UID or GID is out of range.
    #[error("uid or gid {0:?} is out of range: 0 to 4294967294")]
    IdOutOfRange(String),
    /// More supplementary groups than the kernel allows.
    #[error("user {user:?} is in more than {limit} groups")]
    TooManyGroups {
        /// The user that belongs to too many groups.
        user: String,
        /// The kernel's maximum number of supplementary groups.
        limit: usize,
    },
    /// The host resources assigned for this start do not match the container's spec.
    #[error("container {id}: {reason}")]
    Placement {
        /// The container ID.
        id: String,
        /// How the assigned host resources differ from the container's spec.
        reason: &'static str,
    },
    /// An invalid namespace mode.
    #[error("invalid {option} mode: {value}")]
    Mode {
        /// The kind of namespace whose mode is invalid, such as PID or IPC.
        option: &'static str,
        /// The requested namespace mode.
        value: String,
    },
    /// Invalid device permissions.
    #[error("invalid device mode: {0}")]
    DeviceMode(String),
    /// A malformed device cgroup rule.
    #[error("invalid device cgroup rule: '{0}'")]
    DeviceRule(String),
    /// A volume name with invalid characters.
    #[error(
        "create {0}: \"{0}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
    )]
    VolumeName(String),
    /// A volume name that is too short.
    #[error("create {0}: volume name is too short, names should be at least two alphanumeric characters")]
    VolumeNameShort(String),
    /// An inconsistent mount configuration.
    #[error("invalid mount config for type \"{kind}\": {reason}")]
    MountConfig {
        /// The type of the mount.
        kind: String,
        /// Why the mount configuration is invalid.
        reason: &'static str,
    },
    /// An invalid seccomp profile.
    #[error("Decoding seccomp profile failed: {0}")]
    Profile(String),
    /// The seccomp filter exceeds the kernel's instruction limit.
    #[error("system call filter has {0} instructions, the kernel's limit is 4096")]
    FilterTooLong(usize),
}

/// Raspberry Pi OS has the memory controller, but boots without it.
fn controller_remedy(controller: &str) -> &'static str {
    match controller {
        "memory" => ": add cgroup_enable=memory to the kernel's command line, and reboot",
        _ => "",
    }
}
