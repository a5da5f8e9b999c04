//! Host features, detected once at daemon startup. They are the only host state that planning depends on.

use std::path::{Path, PathBuf};

use crate::lsm::{AppArmor, Selinux};
use crate::remap::IdMap;

/// The host properties that container planning depends on.
#[allow(
    clippy::struct_excessive_bools,
    reason = "each is one independent property of the kernel"
)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFeatures {
    /// The cgroup version and mount points.
    pub cgroup: CgroupLayout,
    /// Whether swap accounting is available: `memory.memsw.limit_in_bytes` (v1) or `memory.swap.max` (v2) exists.
    pub swap_limit: bool,
    /// Whether CPU quotas are available: `cpu.cfs_quota_us` (v1) or `cpu.max` (v2) exists.
    pub cpu_quota: bool,
    /// The cgroup file for block I/O weight, if supported.
    pub io_weight: Option<IoWeightFile>,
    /// Number of online CPUs.
    pub cpus: u32,
    /// The CPUs available for cpusets, in kernel list format (`0-3,7`); empty if unknown.
    pub cpu_list: String,
    /// The memory nodes available for cpusets, in kernel list format; empty if unknown.
    pub node_list: String,
    /// Total memory, in bytes.
    pub memory_total: u64,
    /// The kernel's highest capability (`/proc/sys/kernel/cap_last_cap`).
    pub last_capability: u8,
    /// The daemon's bounding set, a bit for each capability: no container gets more.
    pub bounding: u64,
    /// Whether the kernel supports seccomp filters.
    pub seccomp: bool,
    /// AppArmor, if it is enabled.
    pub apparmor: Option<AppArmor>,
    /// SELinux, if it is enabled.
    pub selinux: Option<Selinux>,
    /// The architecture for seccomp filters; `None` if unsupported.
    pub architecture: Option<Architecture>,
    /// Whether `/proc/kcore` exists.
    pub kcore: bool,
    /// Whether `/proc/sys/net/ipv6` exists.
    pub ipv6: bool,
    /// The numbers of the CPUs that have `/sys/devices/system/cpu/cpuN/thermal_throttle`, in order.
    pub thermal_throttle: Vec<u32>,
    /// The UID/GID mapping, if user namespace remapping is enabled. Each remapped container gets its own user
    /// namespace.
    pub users: Option<IdMap>,
    /// The kernel release, as printed by `uname -r`.
    pub kernel_release: String,
    /// `uname -n`: the hostname of containers on the host network.
    pub hostname: String,
    /// The engine's data directory; empty if unknown.
    pub data_dir: PathBuf,
}

/// The cgroup file that sets the block I/O weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum IoWeightFile {
    /// The I/O weight is set through `blkio.weight` (cgroup v1).
    Blkio,
    /// cgroup v1 with the BFQ scheduler: `blkio.bfq.weight`
    BlkioBfq,
    /// cgroup v2 with the BFQ scheduler: `io.bfq.weight`
    IoBfq,
    /// The I/O weight is set through `io.weight` (cgroup v2), whose scale differs from v1's.
    Io,
}

impl IoWeightFile {
    /// The name of the cgroup file that sets the I/O weight.
    #[must_use]
    pub fn file(self) -> &'static str {
        match self {
            Self::Blkio => "blkio.weight",
            Self::BlkioBfq => "blkio.bfq.weight",
            Self::IoBfq => "io.bfq.weight",
            Self::Io => "io.weight",
        }
    }
}

/// A CPU architecture for which Berth has a syscall table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Architecture {
    /// 64-bit x86 (amd64).
    X86_64,
    /// 64-bit ARM (arm64).
    Aarch64,
}

/// The host's cgroup mounts. A hybrid host counts as the version that has the `memory` and `pids` controllers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CgroupLayout {
    /// cgroup v1: one hierarchy per controller.
    V1 {
        /// All mounted hierarchies, including named ones, in `/proc/self/mountinfo` order.
        hierarchies: Vec<Hierarchy>,
    },
    /// cgroup v2: the unified hierarchy.
    V2 {
        /// The mount point of the cgroup v2 hierarchy.
        mount: PathBuf,
        /// The contents of the root `cgroup.controllers`.
        controllers: Vec<String>,
    },
}

/// A cgroup v1 hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    /// The controllers in the mount options, such as `cpu` and `cpuacct`; empty for a named hierarchy.
    pub controllers: Vec<String>,
    /// The name of a hierarchy without controllers, such as `systemd`.
    pub name: Option<String>,
    /// The hierarchy's mount point.
    pub mount: PathBuf,
}

impl CgroupLayout {
    /// Whether the host uses cgroup v2.
    #[must_use]
    pub fn is_v2(&self) -> bool {
        match self {
            Self::V1 { .. } => false,
            Self::V2 { .. } => true,
        }
    }

    /// The mount point of a controller's hierarchy, or `None` if it is unavailable.
    #[must_use]
    pub fn controller(&self, name: &str) -> Option<&Path> {
        match self {
            Self::V1 { hierarchies } => hierarchies
                .iter()
                .find(|hierarchy| hierarchy.controllers.iter().any(|own| own == name))
                .map(|hierarchy| hierarchy.mount.as_path()),
            Self::V2 { mount, controllers } => controllers.iter().any(|own| own == name).then_some(mount.as_path()),
        }
    }
}
