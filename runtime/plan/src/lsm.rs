//! Profiles of AppArmor and labels of SELinux. Pure: what the host has comes in with its facts.

use std::collections::BTreeSet;
use std::fmt::{Display, Formatter};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::spec::Spec;
use crate::step::{MountOption, StageStep};

/// The profile that containers have where it is loaded; docker loads it.
pub const DEFAULT_PROFILE: &str = "docker-default";

/// The word for no profile.
pub(crate) const UNCONFINED: &str = "unconfined";

/// AppArmor of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppArmor {
    /// The profiles that are loaded.
    pub profiles: BTreeSet<String>,
}

/// SELinux of a host: the contexts that its policy has for containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selinux {
    /// Of their processes; none where the policy knows no containers.
    pub process: Option<SelinuxContext>,
    /// Of their files.
    pub file: Option<SelinuxContext>,
}

/// `user:role:type[:level]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelinuxContext {
    user: String,
    role: String,
    kind: String,
    level: Option<String>,
}

/// The labels of a container, as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelinuxLabels {
    /// Of its processes; empty for those of whoever starts it.
    pub process: String,
    /// Of its files.
    pub mount: String,
}

/// Who else may use a file of the host that a container gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relabel {
    /// Other containers (`z`).
    Shared,
    /// Nobody (`Z`).
    Private,
}

/// The level that all containers dominate.
const SHARED_LEVEL: &str = "s0";

/// Categories that a pair is made of: the policies have 1024, and the last two stand for "no container".
const CATEGORIES: u32 = 1022;

/// The level of the files of a container that has no label.
const RESERVED_LEVEL: &str = "s0:c1022,c1023";

/// The longest context, in bytes; the kernel's own limit for an attribute is a page.
const MAX_CONTEXT_BYTES: usize = 1024;

/// What belongs to the host as a whole: no container gets it under a label of its own. The list of docker's library.
const NEVER_RELABELLED: [&str; 24] = [
    "/",
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/etc/passwd",
    "/etc/pki",
    "/etc/shadow",
    "/home",
    "/lib",
    "/lib64",
    "/media",
    "/opt",
    "/proc",
    "/root",
    "/run",
    "/sbin",
    "/srv",
    "/sys",
    "/tmp",
    "/usr",
    "/var",
    "/var/lib",
    "/var/log",
];

impl SelinuxContext {
    /// Takes a context apart; none for what is none.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let is_valid = |part: &str| !part.is_empty() && part.bytes().all(is_context_char);
        let mut parts = text.splitn(4, ':');
        let mut part = || parts.next().filter(|part| is_valid(part)).map(ToOwned::to_owned);
        let (user, role, kind) = (part()?, part()?, part()?);
        let level = match parts.next() {
            None => None,
            Some(level) if is_valid(level) => Some(level.to_owned()),
            Some(_) => return None,
        };
        (text.len() <= MAX_CONTEXT_BYTES).then_some(Self {
            user,
            role,
            kind,
            level,
        })
    }

    /// The same at another level.
    fn with_level(&self, level: &str) -> Self {
        Self {
            level: Some(level.to_owned()),
            ..self.clone()
        }
    }
}

/// What contexts are written with.
fn is_context_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-.,:".contains(&byte)
}

impl Display for SelinuxContext {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}:{}:{}", self.user, self.role, self.kind)?;
        match &self.level {
            Some(level) => write!(formatter, ":{level}"),
            None => Ok(()),
        }
    }
}

/// The profile that a container's processes are to have; none for that of whoever starts them.
///
/// # Errors
/// When the one that was asked for is not loaded.
pub(crate) fn profile<'a>(
    requested: Option<&'a str>,
    privileged: bool,
    features: &'a HostFeatures,
) -> Result<Option<&'a str>, PlanError> {
    let Some(host) = &features.apparmor else {
        return Ok(None);
    };
    match requested {
        Some(UNCONFINED) => Ok(None),
        Some(name) if host.profiles.contains(name) => Ok(Some(name)),
        Some(name) => Err(PlanError::NoProfile(name.to_owned())),
        None if privileged => Ok(None),
        None => Ok(host.profiles.contains(DEFAULT_PROFILE).then_some(DEFAULT_PROFILE)),
    }
}

/// What an inspect document says about the profile.
#[must_use]
pub fn reported_profile<'a>(spec: &'a Spec, features: &'a HostFeatures) -> &'a str {
    match (&features.apparmor, &spec.apparmor) {
        (None, _) => "",
        (Some(_), Some(name)) => name,
        (Some(_), None) => profile(None, spec.privileged, features)
            .ok()
            .flatten()
            .unwrap_or(UNCONFINED),
    }
}

/// The label of the mounts of a container, where the host has SELinux.
#[must_use]
pub fn mount_label<'a>(spec: &'a Spec, features: &HostFeatures) -> Option<&'a str> {
    features.selinux.as_ref()?;
    let labels = spec.labels.as_ref()?;
    Some(labels.mount.as_str()).filter(|label| !label.is_empty())
}

/// What makes the command run under its profile and its label.
///
/// # Errors
/// When the profile is not loaded.
pub(crate) fn steps(spec: &Spec, features: &HostFeatures) -> Result<Vec<StageStep>, PlanError> {
    let label = spec.labels.as_ref().filter(|_| features.selinux.is_some());
    let label = label.map(|labels| labels.process.clone());
    let label = label.filter(|label| !label.is_empty());
    let profile = profile(spec.apparmor.as_deref(), spec.privileged, features)?;
    let profile = profile.map(|profile| StageStep::AppArmorProfile {
        profile: profile.to_owned(),
    });
    let label = label.map(|label| StageStep::ProcessLabel { label });
    Ok(label.into_iter().chain(profile).collect())
}

/// The option that gives all files of a mount one label.
pub(crate) fn mount_option(spec: &Spec, features: &HostFeatures) -> Option<MountOption> {
    mount_label(spec, features).map(|label| MountOption::new("context", label))
}

/// The label of files of the host that a container gets.
pub(crate) fn file_label(label: &str, mode: Relabel) -> String {
    match (mode, SelinuxContext::parse(label)) {
        (Relabel::Shared, Some(context)) if context.level.is_some() => {
            context.with_level(SHARED_LEVEL).to_string()
        }
        _ => label.to_owned(),
    }
}

/// Whether a file of the host may get the label of a container. The path has no links in it.
#[must_use]
pub fn may_be_relabelled(path: &Path) -> bool {
    NEVER_RELABELLED.iter().all(|never| path != Path::new(never))
}

/// A level of two categories that no container has yet, begun with from the container's id; none when all are taken.
pub(crate) fn free_level(id: &str, taken: &BTreeSet<String>) -> Option<String> {
    let count = CATEGORIES * (CATEGORIES - 1) / 2;
    let digits = id.get(..8).unwrap_or_default();
    let first = u32::from_str_radix(digits, 16).unwrap_or_default() % count;
    // One more than are taken is enough.
    let tries = u32::try_from(taken.len()).unwrap_or(u32::MAX).min(count - 1);
    let mut levels = (0..=tries).map(|step| level((first + step) % count));
    levels.find(|level| !taken.contains(level))
}

/// Pairs in their order: c0,c1, c0,c2 … c1,c2 …
fn level(mut number: u32) -> String {
    let mut low = 0;
    while number >= CATEGORIES - 1 - low {
        number -= CATEGORIES - 1 - low;
        low += 1;
    }
    format!("s0:c{low},c{}", low + 1 + number)
}

/// The labels of a new container: those of the host's policy, changed by options as a request has them behind `label=`.
/// None where the policy has none for containers.
///
/// # Errors
/// What is no such option, and one that the policy has no use for.
pub(crate) fn labels(
    host: &Selinux,
    options: &[String],
    level: impl FnOnce() -> Option<String>,
) -> Result<Option<SelinuxLabels>, PlanError> {
    let disabled = options.iter().any(|option| option == "disable");
    let (Some(process), Some(file)) = (&host.process, &host.file) else {
        return if disabled || options.is_empty() {
            Ok(None)
        } else {
            Err(PlanError::Unsupported(
                "an SELinux label on a host whose policy has none for containers",
            ))
        };
    };
    if disabled {
        return Ok(Some(SelinuxLabels {
            process: String::new(),
            mount: file.with_level(RESERVED_LEVEL).to_string(),
        }));
    }
    let (mut process, mut file) = (process.clone(), file.clone());
    if process.level.is_some() && !options.iter().any(|option| option.starts_with("level:")) {
        let level = level().ok_or(PlanError::Limit("no pair of SELinux categories is free"))?;
        (process, file) = (process.with_level(&level), file.with_level(&level));
    }
    for option in options {
        let bad = || PlanError::SecurityOption(format!("label={option}"));
        let (name, value) = option.split_once(':').ok_or_else(bad)?;
        let fits = |byte| is_context_char(byte) && (name == "level" || byte != b':');
        let value = Some(value).filter(|value| !value.is_empty() && value.bytes().all(fits));
        let value = value.ok_or_else(bad)?.to_owned();
        match name {
            "user" => (process.user, file.user) = (value.clone(), value),
            "role" => process.role = value,
            "type" => process.kind = value,
            "filetype" => file.kind = value,
            "level" => (process, file) = (process.with_level(&value), file.with_level(&value)),
            _ => return Err(bad()),
        }
    }
    Ok(Some(SelinuxLabels {
        process: process.to_string(),
        mount: file.to_string(),
    }))
}

/// The options that come to the label of another container, whose processes or memory are shared.
pub(crate) fn options_for_label(label: &str) -> Vec<String> {
    let Some(SelinuxContext {
        user,
        role,
        kind,
        level,
    }) = SelinuxContext::parse(label)
    else {
        return Vec::new();
    };
    let level = level.map(|level| format!("level:{level}"));
    let parts = [
        format!("user:{user}"),
        format!("role:{role}"),
        format!("type:{kind}"),
    ];
    parts.into_iter().chain(level).collect()
}

/// The level in a label.
#[must_use]
pub fn level_of(label: &str) -> Option<String> {
    SelinuxContext::parse(label)?.level
}

#[cfg(test)]
mod tests;
