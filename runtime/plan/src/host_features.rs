//! What is known about the host. The daemon finds it out once, when it starts; a plan depends on nothing else of it.

use std::path::{Path, PathBuf};

use crate::lsm::{AppArmor, Selinux};
use crate::remap::IdMap;

/// The host, as far as plans depend on it.
#[allow(
    clippy::struct_excessive_bools,
    reason = "each is one independent property of the kernel"
)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFeatures {
    /// Where the control groups are.
    pub cgroup: CgroupLayout,
    /// The kernel counts swap: `memory.memsw.limit_in_bytes` (v1) or `memory.swap.max` (v2) is there.
    pub swap_limit: bool,
    /// The kernel limits CPU time: `cpu.cfs_quota_us` (v1) or `cpu.max` (v2) is there.
    pub cpu_quota: bool,
    /// How the kernel weighs the use of block devices, if it does.
    pub io_weight: Option<IoWeight>,
    /// CPUs that are online.
    pub cpus: u32,
    /// The CPUs that containers can be bound to, as the kernel lists them (`0-3,7`); empty when that is not known.
    pub cpu_list: String,
    /// The same of memory nodes.
    pub node_list: String,
    /// All memory, in bytes.
    pub memory_total: u64,
    /// The kernel's highest capability (`/proc/sys/kernel/cap_last_cap`).
    pub last_capability: u8,
    /// The daemon's bounding set, a bit for each capability: no container gets more.
    pub bounding: u64,
    /// The kernel takes system call filters.
    pub seccomp: bool,
    /// AppArmor, if it is enabled.
    pub apparmor: Option<AppArmor>,
    /// SELinux, if it is enabled.
    pub selinux: Option<Selinux>,
    /// What the system call filter is made for; none on a machine that no filter can be made for.
    pub architecture: Option<Architecture>,
    /// `/proc/kcore` is there.
    pub kcore: bool,
    /// `/proc/sys/net/ipv6` is there.
    pub ipv6: bool,
    /// The numbers of the CPUs that have `/sys/devices/system/cpu/cpuN/thermal_throttle`, in order.
    pub thermal_throttle: Vec<u32>,
    /// Which users of the host those of containers are, where the engine was told so: such a container has a user namespace
    /// of its own.
    pub users: Option<IdMap>,
    /// `uname -r`
    pub kernel_release: String,
    /// `uname -n`: the name that a container with the host's network gets.
    pub hostname: String,
    /// Where the engine keeps everything; empty when that is not known.
    pub data_dir: PathBuf,
}

/// The file that takes the weight of a control group's use of block devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum IoWeight {
    /// Version 1: `blkio.weight`
    Blkio,
    /// Version 1 with the BFQ scheduler: `blkio.bfq.weight`
    BlkioBfq,
    /// Version 2 with the BFQ scheduler: `io.bfq.weight`
    IoBfq,
    /// Version 2: `io.weight`, on a scale of its own.
    Io,
}

impl IoWeight {
    /// The file's name.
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

/// A machine whose system calls are known by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Architecture {
    /// `x86_64`
    X86_64,
    /// `aarch64`
    Aarch64,
}

/// Where the control groups are. A host with both versions is of the version that has `memory` and `pids`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CgroupLayout {
    /// A tree for each controller.
    V1 {
        /// All of them that are mounted, the named ones too, in the order of `/proc/self/mountinfo`.
        hierarchies: Vec<Hierarchy>,
    },
    /// One tree for all.
    V2 {
        /// Its mount point.
        mount: PathBuf,
        /// What its root's `cgroup.controllers` says.
        controllers: Vec<String>,
    },
}

/// One tree of version 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    /// Its controllers as they stand in its mount options, such as `cpu` and `cpuacct`; none in a named hierarchy.
    pub controllers: Vec<String>,
    /// The name of a hierarchy without controllers, such as `systemd`.
    pub name: Option<String>,
    /// Its mount point.
    pub mount: PathBuf,
}

impl CgroupLayout {
    /// Whether it is the unified hierarchy.
    #[must_use]
    pub fn is_v2(&self) -> bool {
        match self {
            Self::V1 { .. } => false,
            Self::V2 { .. } => true,
        }
    }

    /// Where the controller's tree is mounted; none when it is not there.
    #[must_use]
    pub fn controller(&self, name: &str) -> Option<&Path> {
        match self {
            Self::V1 { hierarchies } => hierarchies
                .iter()
                .find(|hierarchy| hierarchy.controllers.iter().any(|own| own == name))
                .map(|hierarchy| hierarchy.mount.as_path()),
            Self::V2 { mount, controllers } => controllers
                .iter()
                .any(|own| own == name)
                .then_some(mount.as_path()),
        }
    }
}
