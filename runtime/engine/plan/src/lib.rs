//! Computes the steps needed to run a container, without making any system calls.

#![forbid(unsafe_code)]

mod capabilities;
mod cgroup;
mod container_id;
mod devices;
mod error;
mod fork_order;
mod host_features;
pub mod ipam;
mod lsm;
mod mounts;
mod network;
mod no_proxy;
mod plan;
mod remap;
mod resolve;
mod seccomp;
mod sharing;
mod spec;
mod step;
mod user;

pub use cgroup::{container_cgroup_path, plan_limit_update};
pub use container_id::{container_id_from, default_hostname};
pub use error::PlanError;
pub use host_features::{Architecture, CgroupLayout, Hierarchy, HostFeatures, IoWeightFile};
pub use lsm::{
    AppArmor, DEFAULT_APPARMOR_PROFILE, RelabelMode, Selinux, SelinuxContext, SelinuxLabels, apparmor_profile_name,
    may_be_relabelled, mount_label, parse_mcs_level,
};
pub use mounts::GENERATED_ETC_FILES;
pub use network::{missing_keys_entry, port_publishing_steps, render_etc_hosts, render_resolv_conf};
pub use no_proxy::exempt_keys_from_proxy;
pub use plan::{plan, plan_exec, resolve_uid_gid};
pub use remap::{IdMap, IdRange, MIN_MAPPED_IDS, OVERFLOW_ID, SubidRangeError, find_subid_range};
pub use resolve::{
    MASKED_PATHS, READ_ONLY_PATHS, ResolveContext, checks, normalize_path, referenced_containers, resolve,
    resolve_exec, resolve_update, resolve_with_context, validate_volume_name,
};
pub use seccomp::{api_listener_filter, https_proxy_filter, unknown_syscalls};
pub use spec::{
    CgroupNamespace, CpuQuota, DeviceRequest, DnsOverrides, ExecPlanInputs, ExecSpec, ExtraHost, ImageMount, IpcMode,
    Limits, LinkedHost, LogSettings, MountSource, NamespaceMode, Network, PublishedPort, ResolvedDevice, Spec,
    StartResources, UserMount, VolumeMount,
};
pub use step::{
    ClusterRoute, Command, Credentials, DeviceKind, DeviceNode, DeviceRule, DeviceRuleBackend, Endpoint, HostMount,
    HostStep, Ipv6Endpoint, LogLimit, MountFlags, MountOption, Namespace, NewMount, PLAN_VERSION, Plan, Propagation,
    Protocol, Rlimit, ServicePort, StageStep, StdinMode, TerminalSize,
};
