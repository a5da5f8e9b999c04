//! Computes the steps needed to run a container, without making any system calls.

#![forbid(unsafe_code)]

mod capabilities;
mod cgroup;
mod devices;
mod error;
mod fork_order;
mod host_features;
pub mod ipam;
mod lsm;
mod mounts;
mod network;
mod plan;
mod remap;
mod resolve;
mod seccomp;
mod sharing;
mod spec;
mod step;
mod user;

pub use cgroup::{cgroup_of, update};
pub use error::PlanError;
pub use host_features::{Architecture, CgroupLayout, Hierarchy, HostFeatures, IoWeight};
pub use lsm::{
    AppArmor, DEFAULT_PROFILE, Relabel, Selinux, SelinuxContext, SelinuxLabels, level_of, may_be_relabelled,
    mount_label, reported_profile,
};
pub use mounts::GENERATED_ETC_FILES;
pub use network::{hosts, port_steps, resolv_conf};
pub use plan::{account, plan, plan_exec};
pub use remap::{IdMap, IdRange, MIN_MAPPED_IDS, OVERFLOW_ID, RangeError, find_subid_range};
pub use resolve::{
    MASKED_PATHS, READ_ONLY_PATHS, ResolveContext, referenced_containers, resolve, resolve_exec, resolve_update,
    resolve_with, volume_name,
};
pub use seccomp::{front_filter, unknown_syscalls};
pub use spec::{
    CgroupNamespace, CpuQuota, DeviceRequest, Dns, ExecPlacement, ExecSpec, ExtraHost, Ipc, Limits, LinkedHost, Log,
    MountSource, NamespaceMode, Network, Placement, PublishedPort, ResolvedDevice, Spec, UserMount, VolumeMount,
};
pub use step::{
    Command, Credentials, DeviceControl, DeviceKind, DeviceRule, Endpoint, Endpoint6, HostMount, HostStep, LogLimit,
    MountFlags, MountOption, Namespace, NewMount, Node, PLAN_VERSION, Plan, Propagation, Protocol, Rlimit, ServicePort,
    StageStep, Stdin, TerminalSize,
};
