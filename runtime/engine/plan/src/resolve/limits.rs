//! Validates cgroup resource limits and ulimits.

use berth_wire::docker::{HostConfig, Ulimit};

use crate::error::PlanError;
use crate::host_features::{HostFeatures, IoWeightFile};
use crate::spec::{CpuQuota, Limits};
use crate::step::Rlimit;

/// Docker's minimum memory limit; a container cannot start with less.
pub const MIN_MEMORY: u64 = 6 * 1024 * 1024;

/// The kernel's default CFS period, in microseconds.
const DEFAULT_CPU_PERIOD: u64 = 100_000;

/// The CFS periods that the kernel accepts, in microseconds.
const VALID_CPU_PERIODS: std::ops::RangeInclusive<u64> = 1_000..=1_000_000;

/// The kernel's smallest quota, in microseconds.
const MIN_CPU_QUOTA_MICROS: u64 = 1_000;

const NANOS_PER_CPU: i64 = 1_000_000_000;
/// The smallest CPU limit, which gives the smallest quota.
pub const MIN_NANO_CPUS: i64 = NANOS_PER_CPU / 100;
const NANOS_PER_MICRO: u64 = 1_000;

const MAX_CPU_SHARES: u64 = 262_144;

/// Maximum length of `CgroupParent` in bytes, leaving space for the mount point and container ID within the
/// kernel's path limit.
const MAX_CGROUP_PARENT_BYTES: usize = 512;

/// The kernel's limit for one cgroup path component, in bytes.
const MAX_CGROUP_NAME_BYTES: usize = 255;

/// Ulimit names and their `RLIMIT_*` numbers.
const RLIMIT_RESOURCES: [(&str, u32); 15] = [
    ("cpu", 0),
    ("fsize", 1),
    ("data", 2),
    ("stack", 3),
    ("core", 4),
    ("rss", 5),
    ("nproc", 6),
    ("nofile", 7),
    ("memlock", 8),
    ("locks", 10),
    ("sigpending", 11),
    ("msgqueue", 12),
    ("nice", 13),
    ("rtprio", 14),
    ("rttime", 15),
];

/// Validates the cgroup limits of a request, and converts the API's values for "not set" to `None`.
pub(super) fn resolve_limits(host: &HostConfig, features: &HostFeatures) -> Result<Limits, PlanError> {
    let memory = optional_byte_limit(host.memory)?;
    if memory.is_some_and(|memory| memory < MIN_MEMORY) {
        return Err(PlanError::Limit("Minimum memory limit allowed is 6MB"));
    }
    // Kernel memory limits no longer exist. A valid value is ignored and the client gets a warning.
    if optional_byte_limit(host.kernel_memory)?.is_some_and(|memory| memory < MIN_MEMORY) {
        return Err(PlanError::Limit("Minimum kernel memory limit allowed is 6MB"));
    }
    let swappiness = resolve_swappiness(host.memory_swappiness)?;

    Ok(Limits {
        memory,
        memory_and_swap: resolve_swap_limit(host.memory_swap, memory, features)?,
        memory_reservation: resolve_memory_reservation(host.memory_reservation, memory)?,
        swappiness,
        oom_kill_disable: host.oom_kill_disable == Some(true),
        cpu_shares: resolve_cpu_shares(host.cpu_shares)?,
        cpu_quota: resolve_cpu_quota(host, features)?,
        cpuset_cpus: resolve_cpuset("cpus", &host.cpuset_cpus, &features.cpu_list)?,
        cpuset_mems: resolve_cpuset("mems", &host.cpuset_mems, &features.node_list)?,
        io_weight: resolve_io_weight(host.blkio_weight, features)?,
        // Zero or a negative value means unlimited.
        pids: host
            .pids_limit
            .and_then(|limit| u64::try_from(limit).ok())
            .filter(|limit| *limit > 0),
    })
}

/// `None` leaves the kernel's default, which clients also request with -1.
fn resolve_swappiness(requested: Option<i64>) -> Result<Option<u8>, PlanError> {
    match requested {
        None | Some(-1) => Ok(None),
        Some(value @ 0..=100) => Ok(u8::try_from(value).ok()),
        Some(_) => Err(PlanError::Limit(
            "Invalid value for MemorySwappiness, valid memory swappiness range is 0-100",
        )),
    }
}

/// The memory+swap limit, which defaults to twice the memory limit.
fn resolve_swap_limit(requested: i64, memory: Option<u64>, features: &HostFeatures) -> Result<Option<u64>, PlanError> {
    let total = match (requested, memory) {
        (-1, _) | (0, None) => return Ok(None),
        (0, Some(memory)) => {
            return Ok(features.swap_limit.then(|| memory.saturating_mul(2)));
        }
        (requested, _) => {
            u64::try_from(requested).map_err(|_| PlanError::Limit("MemorySwap can not be less than -1"))?
        }
    };
    let Some(memory) = memory else {
        return Err(PlanError::Limit(
            "You should always set the Memory limit when using Memoryswap limit, see usage",
        ));
    };
    if total < memory {
        return Err(PlanError::Limit(
            "Minimum memoryswap limit should be larger than memory limit, see usage",
        ));
    }
    if features.cgroup.controller("memory").is_none() {
        return Err(PlanError::NoController("memory"));
    }
    if !features.swap_limit {
        return Err(PlanError::Limit(
            "MemorySwap cannot be set: the kernel has no swap accounting, or the cgroup is not mounted",
        ));
    }
    Ok(Some(total))
}

fn resolve_memory_reservation(requested: i64, memory: Option<u64>) -> Result<Option<u64>, PlanError> {
    let Some(reservation) = optional_byte_limit(requested)? else {
        return Ok(None);
    };
    if reservation < MIN_MEMORY {
        return Err(PlanError::Limit("Minimum memory reservation allowed is 6MB"));
    }
    if memory.is_some_and(|memory| memory < reservation) {
        return Err(PlanError::Limit(
            "Minimum memory limit can not be less than memory reservation limit, see usage",
        ));
    }
    Ok(Some(reservation))
}

fn optional_byte_limit(requested: i64) -> Result<Option<u64>, PlanError> {
    match u64::try_from(requested) {
        Ok(0) => Ok(None),
        Ok(bytes) => Ok(Some(bytes)),
        Err(_) => Err(PlanError::Limit("a memory limit cannot be negative")),
    }
}

fn resolve_cpu_shares(requested: i64) -> Result<Option<u64>, PlanError> {
    match u64::try_from(requested) {
        Ok(0) => Ok(None),
        Ok(shares) if (2..=MAX_CPU_SHARES).contains(&shares) => Ok(Some(shares)),
        _ => Err(PlanError::Limit("invalid CPU shares: the range is from 2 to 262144")),
    }
}

/// Validates the block I/O weight. Without kernel support it is ignored and the client gets a warning.
fn resolve_io_weight(requested: u16, features: &HostFeatures) -> Result<Option<(IoWeightFile, u16)>, PlanError> {
    match (requested, features.io_weight) {
        (0, _) | (_, None) => Ok(None),
        (10..=1000, Some(file)) => Ok(Some((file, requested))),
        _ => Err(PlanError::Limit("Range of blkio weight is from 10 to 1000")),
    }
}

fn resolve_cpu_quota(host: &HostConfig, features: &HostFeatures) -> Result<Option<CpuQuota>, PlanError> {
    if host.nano_cpus != 0 {
        return quota_from_nano_cpus(host, features).map(Some);
    }
    if host.cpu_period == 0 && host.cpu_quota <= 0 {
        return Ok(None);
    }
    let period = match host.cpu_period {
        0 => DEFAULT_CPU_PERIOD,
        period => u64::try_from(period)
            .ok()
            .filter(|period| VALID_CPU_PERIODS.contains(period))
            .ok_or(PlanError::Limit(
                "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)",
            ))?,
    };
    let quota = u64::try_from(host.cpu_quota).ok().filter(|quota| *quota > 0);
    if quota.is_some_and(|quota| quota < MIN_CPU_QUOTA_MICROS) {
        return Err(PlanError::Limit("CPU cfs quota can not be less than 1ms (i.e. 1000)"));
    }
    require_cpu_quota(features)?;
    Ok(Some(CpuQuota { quota, period }))
}

fn quota_from_nano_cpus(host: &HostConfig, features: &HostFeatures) -> Result<CpuQuota, PlanError> {
    if host.cpu_period != 0 {
        return Err(PlanError::Limit(
            "Conflicting options: Nano CPUs and CPU Period cannot both be set",
        ));
    }
    if host.cpu_quota != 0 {
        return Err(PlanError::Limit(
            "Conflicting options: Nano CPUs and CPU Quota cannot both be set",
        ));
    }
    let largest = NANOS_PER_CPU.saturating_mul(i64::from(features.cpus));
    let nanos = u64::try_from(host.nano_cpus).ok();
    let nanos = nanos.filter(|_| (MIN_NANO_CPUS..=largest).contains(&host.nano_cpus));
    let nanos = nanos.ok_or(PlanError::Cpus {
        available: features.cpus,
    })?;
    require_cpu_quota(features)?;
    Ok(CpuQuota {
        // Convert `NanoCpus` (CPU nanoseconds per second) to a CFS quota (microseconds per 100 ms period), a
        // division by 10,000.
        quota: Some(nanos / NANOS_PER_MICRO / (1_000_000 / DEFAULT_CPU_PERIOD)),
        period: DEFAULT_CPU_PERIOD,
    })
}

fn require_cpu_quota(features: &HostFeatures) -> Result<(), PlanError> {
    if features.cpu_quota {
        Ok(())
    } else {
        Err(PlanError::Limit(
            "CPU time cannot be limited: the kernel does not support it",
        ))
    }
}

/// Validates a cpuset list against the CPUs or memory nodes available on the host.
fn resolve_cpuset(kind: &'static str, text: &str, host_list: &str) -> Result<Option<String>, PlanError> {
    if text.is_empty() {
        return Ok(None);
    }
    let requested = parse_ranges(text).ok_or_else(|| PlanError::CpusetFormat {
        kind,
        value: text.to_owned(),
    })?;
    // If the host's list of CPUs or memory nodes is unknown, leave validation to the kernel.
    let available = parse_ranges(host_list).unwrap_or_default();
    let has = |number: u16| available.iter().any(|span| span.contains(&number));
    if !available.is_empty() && !requested.into_iter().flatten().all(has) {
        return Err(PlanError::CpusetAbsent {
            what: if kind == "cpus" { "CPUs" } else { "memory nodes" },
            requested: text.to_owned(),
            available: host_list.to_owned(),
        });
    }
    Ok(Some(text.to_owned()))
}

/// Parses a list such as `0-3,7` into ranges.
fn parse_ranges(text: &str) -> Option<Vec<std::ops::RangeInclusive<u16>>> {
    let number = |text: &str| {
        let is_numeric = text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse::<u16>().ok().filter(|_| is_numeric)
    };
    let span = |part: &str| {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let span = number(from)?..=number(to)?;
        (!span.is_empty()).then_some(span)
    };
    text.split(',').map(span).collect()
}

pub(super) fn resolve_ulimits(requested: &[Ulimit]) -> Result<Vec<Rlimit>, PlanError> {
    // For duplicate names the last wins, as with `--ulimit`.
    let mut limits = std::collections::BTreeMap::new();
    for Ulimit { name, soft, hard } in requested {
        let known = RLIMIT_RESOURCES.iter().find(|(known, _)| known == name);
        let (_, resource) = known.ok_or_else(|| PlanError::UlimitType(name.clone()))?;
        let limit = Rlimit {
            resource: *resource,
            soft: parse_ulimit_value(name, *soft)?,
            hard: parse_ulimit_value(name, *hard)?,
        };
        if limit.soft > limit.hard {
            return Err(PlanError::UlimitRange {
                soft: *soft,
                hard: *hard,
            });
        }
        limits.insert(*resource, limit);
    }
    Ok(limits.into_values().collect())
}

/// Converts a ulimit value; -1 means unlimited.
fn parse_ulimit_value(name: &str, value: i64) -> Result<u64, PlanError> {
    match value {
        -1 => Ok(u64::MAX),
        value => u64::try_from(value).map_err(|_| PlanError::Invalid {
            option: "Ulimits",
            value: format!("{name}={value}"),
            reason: "a limit must be non-negative, or -1 for unlimited",
        }),
    }
}

/// Validates `CgroupParent` and strips the leading slash; `None` means the engine's default. The path always
/// starts at the hierarchy root. Docker instead resolves a relative path against the daemon's cgroup, which
/// differs per hierarchy.
pub(super) fn resolve_cgroup_parent(requested: &str) -> Result<Option<String>, PlanError> {
    let invalid = |reason| PlanError::Invalid {
        option: "CgroupParent",
        value: requested.to_owned(),
        reason,
    };

    match requested {
        "" => return Ok(None),
        "/" => return Ok(Some(String::new())),
        _ => {}
    }
    if requested.len() > MAX_CGROUP_PARENT_BYTES {
        return Err(invalid("longer than 512 bytes"));
    }

    let path = requested.strip_prefix('/').unwrap_or(requested);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-@:".contains(&byte);
    for name in path.split('/') {
        if ["", ".", ".."].contains(&name) {
            return Err(invalid("an empty name, '.' and '..' are not allowed in it"));
        }
        if !name.bytes().all(is_allowed) {
            return Err(invalid(
                "only letters, digits, '_', '.', '-', '@' and ':' are allowed between the slashes",
            ));
        }
        if name.len() > MAX_CGROUP_NAME_BYTES {
            return Err(invalid("a name in it is longer than 255 bytes"));
        }
    }
    Ok(Some(path.to_owned()))
}

pub(super) fn validate_oom_score_adj(value: i64) -> Result<i32, PlanError> {
    i32::try_from(value)
        .ok()
        .filter(|value| (-1000..=1000).contains(value))
        .ok_or(PlanError::OomScoreAdj(value))
}
