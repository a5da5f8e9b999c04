//! Reads a spec's secrets, configs and mounts, and refuses those that the engine would refuse.

use std::collections::BTreeSet;

use serde_json::Value;

use super::container::{container_path, is_alphanumeric_or};
use super::field::{check_limit, invalid, invalid_value};
use super::json::{entries, flag, items, items_mut, text};
use crate::model::State;
use crate::services::{FileMount, Secret, SecretKind, ServiceError, error};

/// Each secret or config is a condition of the deploy's transaction. More are refused.
const MAX_FILES: usize = 64;
/// The engine's limit, which also counts secrets and configs. More are refused.
const MAX_MOUNTS: usize = 256;
/// The kernel's limit for the name of a directory. A longer volume name is refused.
const MAX_VOLUME_NAME_BYTES: usize = 255;

/// Only a bind mount may replace these.
const SYSTEM_MOUNT_POINTS: [&str; 3] = ["/dev", "/dev/pts", "/sys"];
/// The files in `/proc` that may be mounted over: those that lxcfs provides.
const MOUNTABLE_PROC_FILES: [&str; 8] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "uptime",
];

/// How a `ContainerSpec` refers to secrets or to configs.
struct FileFields {
    kind: SecretKind,
    list: &'static str,
    id: &'static str,
    name: &'static str,
    /// The base of relative paths.
    directory: &'static str,
}

const FILE_FIELDS: [FileFields; 2] = [
    FileFields {
        kind: SecretKind::Secret,
        list: "Secrets",
        id: "SecretID",
        name: "SecretName",
        directory: "/run/secrets",
    },
    FileFields {
        kind: SecretKind::Config,
        list: "Configs",
        id: "ConfigID",
        name: "ConfigName",
        directory: "/",
    },
];

/// Returns a container's secrets and configs, sorted by path, and completes each reference with its ID and name.
pub(super) fn resolve_files(state: &State, container: &mut Value) -> Result<Vec<FileMount>, ServiceError> {
    let count = items(&container["Secrets"]).len() + items(&container["Configs"]).len();
    check_limit("secrets and configs", count, MAX_FILES)?;
    let mut files = Vec::new();
    for fields in &FILE_FIELDS {
        for entry in items_mut(container, fields.list) {
            let secret = fields.find(state, entry)?;
            files.push(fields.parse_file(secret, &entry["File"])?);
            entry[fields.id] = secret.id.as_str().into();
            entry[fields.name] = secret.name.as_str().into();
        }
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(files)
}

impl FileFields {
    fn find<'a>(&self, state: &'a State, entry: &Value) -> Result<&'a Secret, ServiceError> {
        let (id, name) = (text(&entry[self.id]), text(&entry[self.name]));
        let mut secrets = state.services.secrets.values().map(|secret| &*secret.value);
        let is_meant = |secret: &Secret| secret.id == id || (id.is_empty() && secret.name == name);
        let found = secrets.find(|secret| secret.kind == self.kind && is_meant(secret));
        let reference = if name.is_empty() { id } else { name };
        found.ok_or_else(|| error(400, format!("{} not found: {reference}", self.kind.as_str())))
    }

    fn parse_file(&self, secret: &Secret, file: &Value) -> Result<FileMount, ServiceError> {
        let refuse = |field: &str, reason: &str| {
            let path = container_path(&format!("{}.File.{field}", self.list));
            invalid_value(&path, text(&file[field]), reason)
        };
        let owner = |field: &str| parse_owner(text(&file[field])).ok_or_else(|| refuse(field, "expected a numeric ID"));
        let path = match text(&file["Name"]) {
            "" => return Err(refuse("Name", "expected a file name")),
            name if name.starts_with('/') => clean_path(name),
            name => clean_path(&format!("{}/{name}", self.directory)),
        };
        if is_reserved_target(&path, None) {
            return Err(refuse("Name", "it is a system path"));
        }
        let mode = file["Mode"].as_u64().and_then(|mode| u32::try_from(mode).ok());
        Ok(FileMount {
            secret: secret.id.clone(),
            version: secret.version.clone(),
            path,
            uid: owner("UID")?,
            gid: owner("GID")?,
            mode: mode.unwrap_or_default(),
        })
    }
}

/// The highest ID is invalid, because `chown` takes it as "unchanged".
fn parse_owner(id: &str) -> Option<u32> {
    if id.is_empty() {
        return Some(0);
    }
    id.parse::<u32>().ok().filter(|id| *id != u32::MAX)
}

/// The named volumes whose data is on the task's host.
pub(super) fn local_volumes(mounts: &Value) -> BTreeSet<String> {
    items(mounts)
        .iter()
        .filter(|mount| mount["Type"] == "volume" && is_on_host(driver_options(mount)))
        .filter_map(|mount| mount["Source"].as_str().map(str::to_owned))
        .collect()
}

fn driver_options(mount: &Value) -> &Value {
    &mount["VolumeOptions"]["DriverConfig"]["Options"]
}

/// Whether a volume is a directory or disk of its host. Otherwise it is in memory or on a server.
fn is_on_host(options: &Value) -> bool {
    let is_bind = text(&options["o"])
        .split(',')
        .any(|option| matches!(option, "bind" | "rbind"));
    options.is_null() || is_bind || text(&options["device"]).starts_with("/dev/")
}

fn check_driver_options(options: &Value) -> Result<(), ServiceError> {
    let path = container_path("Mounts.VolumeOptions.DriverConfig.Options");
    if let Some((name, _)) = entries(options).find(|(name, _)| !matches!(*name, "device" | "o" | "type")) {
        return Err(invalid_value(&path, name, "expected device, o or type"));
    }
    if !options.is_null() && ["device", "type"].iter().any(|name| text(&options[name]).is_empty()) {
        return Err(invalid(&path, "both device and type are required"));
    }
    Ok(())
}

/// Checks mounts without empty fields, whose templates are expanded.
pub(super) fn check_mounts(mounts: &Value, files: &[FileMount]) -> Result<(), ServiceError> {
    let mounts = items(mounts);
    check_limit("mounts, secrets and configs", mounts.len() + files.len(), MAX_MOUNTS)?;
    for mount in mounts {
        check_paths(mount)?;
        check_options(mount)?;
        check_driver_options(driver_options(mount))?;
    }
    let targets = mounts.iter().map(|mount| clean_path(text(&mount["Target"])));
    let mut seen = BTreeSet::new();
    for target in targets.chain(files.iter().map(|file| file.path.clone())) {
        if let Some(target) = seen.replace(target) {
            let reason = format!("duplicate mount point {target:?} in Mounts, Secrets and Configs");
            return Err(invalid("TaskTemplate.ContainerSpec", &reason));
        }
    }
    Ok(())
}

fn check_paths(mount: &Value) -> Result<(), ServiceError> {
    let [kind, source, target] = ["Type", "Source", "Target"].map(|name| text(&mount[name]));
    let bind_source = (kind == "bind").then_some(source);
    let (field, reason) = match kind {
        "bind" if !source.starts_with('/') => ("Source", "expected an absolute path"),
        "volume" if !source.is_empty() && !is_volume_name(source) => ("Source", "expected [a-zA-Z0-9][a-zA-Z0-9_.-]+"),
        "tmpfs" if !source.is_empty() => ("Source", "a tmpfs has no source"),
        _ if !target.starts_with('/') => ("Target", "expected an absolute path"),
        _ if is_reserved_target(&clean_path(target), bind_source) => ("Target", "it is a system path"),
        _ => return Ok(()),
    };
    let path = container_path(&format!("Mounts.{field}"));
    Err(invalid_value(&path, text(&mount[field]), reason))
}

fn check_options(mount: &Value) -> Result<(), ServiceError> {
    for (kind, options) in [
        ("bind", "BindOptions"),
        ("volume", "VolumeOptions"),
        ("tmpfs", "TmpfsOptions"),
    ] {
        if mount["Type"] != kind && !mount[options].is_null() {
            let path = container_path(&format!("Mounts.{options}"));
            return Err(invalid(&path, &format!("only a {kind} mount has them")));
        }
    }
    let bind = &mount["BindOptions"];
    if flag(&bind["ReadOnlyForceRecursive"]) && (!flag(&mount["ReadOnly"]) || flag(&bind["NonRecursive"])) {
        let path = container_path("Mounts.BindOptions.ReadOnlyForceRecursive");
        return Err(invalid(&path, "it needs a recursive read-only mount"));
    }
    Ok(())
}

pub(super) fn is_volume_name(name: &str) -> bool {
    (2..=MAX_VOLUME_NAME_BYTES).contains(&name.len())
        && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && is_alphanumeric_or(name, "_.-")
}

fn is_reserved_target(target: &str, bind_source: Option<&str>) -> bool {
    if let Some(file) = target.strip_prefix("/proc/") {
        return !MOUNTABLE_PROC_FILES.contains(&file);
    }
    match target {
        "/" => true,
        "/proc" => bind_source.is_none_or(|source| clean_path(source) != target),
        _ => bind_source.is_none() && SYSTEM_MOUNT_POINTS.contains(&target),
    }
}

/// Removes `.`, `..` and repeated slashes from an absolute path.
fn clean_path(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        if name == ".." {
            names.pop();
        } else {
            names.push(name);
        }
    }
    format!("/{}", names.join("/"))
}
