//! Validates requested host devices and device cgroup rules.

use berth_wire::docker::{DeviceMapping, HostConfig};

use super::mounts::normalize_absolute_path;
use crate::error::PlanError;
use crate::spec::DeviceRequest;
use crate::step::{DeviceKind, DeviceRule};

/// Maximum devices, and device rules, per container. The cgroup v2 BPF program holds about this many.
const MAX_DEVICES: usize = 128;

pub(super) fn resolve_device_requests(host: &HostConfig) -> Result<Vec<DeviceRequest>, PlanError> {
    let requested = host.devices.as_deref().unwrap_or_default();
    if requested.len() > MAX_DEVICES {
        return Err(PlanError::Limit("too many devices: the limit is 128"));
    }
    requested.iter().map(parse_device_mapping).collect()
}

fn parse_device_mapping(mapping: &DeviceMapping) -> Result<DeviceRequest, PlanError> {
    let path = |text: &str| {
        normalize_absolute_path(text).ok_or_else(|| PlanError::Invalid {
            option: "device path",
            value: text.to_owned(),
            reason: "the path is not absolute",
        })
    };
    let host = path(&mapping.path_on_host)?;
    let container = match mapping.path_in_container.as_str() {
        "" => host.clone(),
        text => path(text)?,
    };
    let access = match mapping.cgroup_permissions.as_str() {
        "" => "rwm",
        access => access,
    };
    let (read, write, mknod) = self::parse_access(access).ok_or_else(|| PlanError::DeviceMode(access.to_owned()))?;
    Ok(DeviceRequest {
        host,
        container,
        read,
        write,
        mknod,
    })
}

/// Parses device permissions: each of `r`, `w` and `m` at most once.
fn parse_access(text: &str) -> Option<(bool, bool, bool)> {
    let (mut read, mut write, mut mknod) = (false, false, false);
    for ch in text.chars() {
        let flag = match ch {
            'r' => &mut read,
            'w' => &mut write,
            'm' => &mut mknod,
            _ => return None,
        };
        if std::mem::replace(flag, true) {
            return None;
        }
    }
    (read || write || mknod).then_some((read, write, mknod))
}

pub(super) fn resolve_device_rules(host: &HostConfig) -> Result<Vec<DeviceRule>, PlanError> {
    let requested = host.device_cgroup_rules.as_deref().unwrap_or_default();
    if requested.len() > MAX_DEVICES {
        return Err(PlanError::Limit("too many device rules: the limit is 128"));
    }
    let mut rules = Vec::new();
    for text in requested {
        rules.extend(parse_device_rule(text).ok_or_else(|| PlanError::DeviceRule(text.clone()))?);
    }
    Ok(rules)
}

/// Parses a device cgroup rule such as `c 1:3 rwm`. `a` means both device types, `*` any number.
fn parse_device_rule(text: &str) -> Option<Vec<DeviceRule>> {
    let fields: Vec<&str> = text.split(' ').collect();
    let [kind, numbers, access] = fields.as_slice() else {
        return None;
    };
    let kinds: &[DeviceKind] = match *kind {
        "a" => &[DeviceKind::Character, DeviceKind::Block],
        "c" => &[DeviceKind::Character],
        "b" => &[DeviceKind::Block],
        _ => return None,
    };
    let number = |text: &str| match text {
        "*" => Some(None),
        text if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse::<u32>().ok().map(Some),
        _ => None,
    };
    let (major, minor) = numbers.split_once(':')?;
    let (major, minor) = (number(major)?, number(minor)?);
    let (read, write, mknod) = self::parse_access(access)?;
    let rule = |kind: &DeviceKind| DeviceRule {
        kind: *kind,
        major,
        minor,
        read,
        write,
        mknod,
    };
    Some(kinds.iter().map(rule).collect())
}
