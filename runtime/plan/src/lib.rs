//! What it takes to run a container, decided before the kernel is touched.

#![forbid(unsafe_code)]

mod birth;
mod capabilities;
mod cgroup;
mod devices;
mod error;
mod facts;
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
pub use facts::{Architecture, CgroupLayout, Facts, Hierarchy, IoWeight};
pub use lsm::{
    AppArmor, Context, DEFAULT_PROFILE, Labels, Relabel, Selinux, level_of, may_be_relabelled, mount_label,
    shown_profile,
};
pub use mounts::OWN_FILES;
pub use network::{hosts, port_steps, resolv_conf};
pub use plan::{account, plan, plan_exec};
pub use remap::{IdMap, IdRange, LEAST_IDS, NOBODY, RangeError, range_of};
pub use resolve::{
    Given, MASKED_PATHS, READ_ONLY_PATHS, named, resolve, resolve_exec, resolve_update, resolve_with,
    volume_name,
};
pub use seccomp::{front_filter, unknown_calls};
pub use spec::{
    CgroupNamespace, CpuQuota, DeviceRequest, Dns, ExecPlacement, ExecSpec, ExtraHost, FoundDevice, Ipc,
    Limits, LinkedHost, Log, MountSource, Network, Placement, PublishedPort, Sharing, Spec, UserMount,
    VolumeMount,
};
pub use step::{
    Command, Credentials, DeviceControl, DeviceKind, DeviceRule, Endpoint, Endpoint6, HostMount, HostStep,
    LogLimit, MountFlags, MountOption, Namespace, NewMount, Node, PLAN_VERSION, Plan, Propagation, Protocol,
    Rlimit, ServicePort, StageStep, Stdin, TerminalSize,
};
