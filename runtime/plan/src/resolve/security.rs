//! Security options, and the paths that are hidden or read-only.

use std::path::PathBuf;

use berth_wire::docker::{HostConfig, Words};

use super::mounts::clean;
use crate::capabilities;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::lsm;

/// What is hidden from a container by default: docker's list. The engine reports it, so a request may send it back.
pub const MASKED_PATHS: [&str; 11] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
];

/// Hidden whenever anything is: it tells from outside what others compute.
const POWERCAP_PATH: &str = "/sys/devices/virtual/powercap";

/// What a container cannot change by default: docker's list.
pub const READ_ONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// Hidden and read-only paths of one container; more are refused.
const MAX_PATHS: usize = 128;

/// What security options come to.
#[derive(Debug)]
pub(super) struct Security {
    pub(super) seccomp: bool,
    /// A filter of one's own, as JSON.
    pub(super) profile: Option<String>,
    pub(super) no_new_privileges: bool,
    /// An AppArmor profile.
    pub(super) apparmor: Option<String>,
}

pub(super) fn resolve(host: &HostConfig, features: &HostFeatures) -> Result<Security, PlanError> {
    let mut security = Security {
        // Without a word about it a privileged container has no filter.
        seccomp: !host.privileged,
        profile: None,
        no_new_privileges: false,
        apparmor: None,
    };
    for option in host.security_opt.iter().flatten() {
        let (name, value) = match option.find(['=', ':']) {
            Some(index) => (&option[..index], Some(&option[index + 1..])),
            None => (option.as_str(), None),
        };
        match (name, value) {
            ("no-new-privileges", None | Some("true")) => security.no_new_privileges = true,
            ("no-new-privileges", Some("false")) => security.no_new_privileges = false,
            ("seccomp", Some("unconfined")) => security.seccomp = false,
            ("seccomp", Some("builtin")) => (security.seccomp, security.profile) = (true, None),
            ("seccomp", Some(profile)) => {
                (security.seccomp, security.profile) = (true, Some(profile.to_owned()));
            }
            ("apparmor", Some(profile)) => security.apparmor = Some(apparmor(profile, features)?),
            ("label", Some("disable")) => {}
            // Nothing to do on a host without SELinux, as with `:z`.
            ("label", Some(label)) if is_label(label) => {
                if features.selinux.is_some() && label == "nested" {
                    return Err(PlanError::Unsupported("a nested SELinux label"));
                }
            }
            ("systempaths", Some(_)) => {
                return Err(PlanError::Unsupported(
                    "systempaths, which clients send as MaskedPaths",
                ));
            }
            ("writable-cgroups", _) => return Err(PlanError::Unsupported("writable cgroups")),
            _ => return Err(PlanError::SecurityOption(option.clone())),
        }
    }
    if security.seccomp && (!features.seccomp || features.architecture.is_none()) {
        return Err(PlanError::NoSeccomp);
    }
    if let (Some(profile), Some(architecture)) = (&security.profile, features.architecture) {
        // It is made again at every start; what is wrong with it is said now.
        crate::seccomp::compile_custom(profile, architecture, u64::MAX, features)?;
    }
    Ok(security)
}

/// No profile is a profile everywhere; another one has to be loaded.
fn apparmor(profile: &str, features: &HostFeatures) -> Result<String, PlanError> {
    if profile != lsm::UNCONFINED && features.apparmor.is_none() {
        return Err(PlanError::Unsupported(
            "an AppArmor profile on a host without AppArmor",
        ));
    }
    lsm::profile(Some(profile), false, features)?;
    Ok(profile.to_owned())
}

/// What its root user has: everything in privileged mode.
pub(super) fn capabilities(host: &HostConfig, features: &HostFeatures) -> Result<u64, PlanError> {
    if host.privileged {
        return Ok(capabilities::grantable(features));
    }
    let list = |names: &Option<Words>| names.clone().unwrap_or_default().0;
    capabilities::resolve(&list(&host.cap_add), &list(&host.cap_drop), features)
}

fn is_label(label: &str) -> bool {
    let kinds = ["user", "role", "type", "level", "filetype"];
    let (kind, value) = label.split_once(':').unwrap_or((label, ""));
    label == "nested" || (kinds.contains(&kind) && !value.is_empty())
}

pub(super) fn masked_paths(host: &HostConfig) -> Result<Vec<PathBuf>, PlanError> {
    if host.privileged {
        return Ok(Vec::new());
    }
    let mut paths = paths(host.masked_paths.as_deref(), &MASKED_PATHS)?;
    let power = PathBuf::from(POWERCAP_PATH);
    if !paths.is_empty() && !paths.contains(&power) {
        paths.push(power);
    }
    Ok(paths)
}

pub(super) fn readonly_paths(host: &HostConfig) -> Result<Vec<PathBuf>, PlanError> {
    if host.privileged {
        return Ok(Vec::new());
    }
    paths(host.readonly_paths.as_deref(), &READ_ONLY_PATHS)
}

/// A list replaces the default; the empty one leaves everything open, which `systempaths=unconfined` means.
fn paths(requested: Option<&[String]>, default: &[&str]) -> Result<Vec<PathBuf>, PlanError> {
    let Some(requested) = requested else {
        return Ok(default.iter().map(PathBuf::from).collect());
    };
    if requested.len() > MAX_PATHS {
        return Err(PlanError::Limit(
            "too many masked or read-only paths: the limit is 128",
        ));
    }
    let is_proc_or_sys = |path: &PathBuf| path.starts_with("/proc") || path.starts_with("/sys");
    let validate = |text: &String| {
        clean(text)
            .filter(is_proc_or_sys)
            .ok_or_else(|| PlanError::Invalid {
                option: "MaskedPaths or ReadonlyPaths",
                value: text.clone(),
                reason: "only paths below /proc and /sys can be hidden or made read-only",
            })
    };
    requested.iter().map(validate).collect()
}
