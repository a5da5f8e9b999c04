//! Linux capabilities: names, the default set, and `CapAdd`/`CapDrop` resolution.

use crate::error::PlanError;
use crate::host_features::HostFeatures;

/// Capability names without `CAP_`, indexed by kernel capability number.
const CAPABILITY_NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Docker's default capability set.
pub(crate) const DEFAULT_CAPABILITIES: u64 = 0xa804_25fb;

/// Returns a capability's bit. The name is case-insensitive and `CAP_` is optional.
pub(crate) fn capability_bit(name: &str) -> Option<u64> {
    let name = normalized_name(name);
    let number = CAPABILITY_NAMES.iter().position(|known| *known == name)?;
    Some(1 << number)
}

/// Computes a container's capability set. Adding `ALL` grants everything not dropped by name; dropping `ALL`
/// keeps only those added.
pub(crate) fn resolve_capability_set(
    add: &[String],
    drop: &[String],
    features: &HostFeatures,
) -> Result<u64, PlanError> {
    let (add_all, add) = parse_list("CapAdd", add)?;
    let (drop_all, drop) = parse_list("CapDrop", drop)?;
    let available = grantable_capabilities(features);
    if let Some(name) = lowest_capability_name(add & !available) {
        return Err(PlanError::CapabilityNotHeld(name));
    }
    let requested = if add_all {
        !drop
    } else if drop_all {
        add
    } else {
        (DEFAULT_CAPABILITIES & !drop) | add
    };
    Ok(requested & available)
}

/// The capabilities that the daemon can grant.
pub(crate) fn grantable_capabilities(features: &HostFeatures) -> u64 {
    let known = u64::MAX
        .checked_shr(63_u32.saturating_sub(u32::from(features.last_capability)))
        .unwrap_or(0);
    features.bounding & known
}

/// The name of the lowest-numbered capability in the bitmask `set`.
fn lowest_capability_name(set: u64) -> Option<&'static str> {
    if set == 0 {
        return None;
    }
    let number = usize::try_from(set.trailing_zeros()).ok()?;
    Some(CAPABILITY_NAMES.get(number).copied().unwrap_or("unknown"))
}

fn normalized_name(name: &str) -> String {
    let name = name.trim().to_ascii_uppercase();
    match name.strip_prefix("CAP_") {
        Some(bare) => bare.to_owned(),
        None => name,
    }
}

fn parse_list(list: &'static str, names: &[String]) -> Result<(bool, u64), PlanError> {
    let (mut all, mut set) = (false, 0);
    for name in names {
        if normalized_name(name) == "ALL" {
            all = true;
            continue;
        }
        set |= capability_bit(name).ok_or_else(|| PlanError::UnknownCapability {
            list,
            name: normalized_name(name),
        })?;
    }
    Ok((all, set))
}
