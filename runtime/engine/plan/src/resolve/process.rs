//! Resolves a container's command, environment, hostname and sysctls.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use berth_wire::docker::{ContainerConfig, ImageConfig, Words};
use berth_wire::signal;

use super::DEFAULT_HOSTNAME_LEN;
use super::mounts::normalize_absolute_path;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::spec::{IpcMode, Network};

/// The default `PATH` of a container.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The kernel's limit for host and domain names, in bytes.
const MAX_UTS_NAME_BYTES: usize = 64;

/// The `kernel.*` sysctls that are namespaced, and therefore allowed.
const NAMESPACED_SYSCTLS: [&str; 9] = [
    "kernel.domainname",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];

/// Builds argv from `Entrypoint` and `Cmd`. Overriding the entrypoint also discards the image's `Cmd`; `[""]`
/// clears the entrypoint.
pub(super) fn resolve_argv(config: &ContainerConfig, image: &ImageConfig) -> Result<Vec<String>, PlanError> {
    let non_empty = |args: &Option<Words>| args.clone().filter(|args| !args.0.is_empty());
    let mut entrypoint = non_empty(&config.entrypoint);
    let mut arguments = non_empty(&config.cmd);
    if entrypoint.is_none() {
        if arguments.is_none() {
            arguments.clone_from(&image.cmd);
        }
        if config.entrypoint.is_none() {
            entrypoint.clone_from(&image.entrypoint);
        }
    }

    let entrypoint = entrypoint.unwrap_or_default().0;
    let entrypoint = if entrypoint == [""] { Vec::new() } else { entrypoint };
    let command = [entrypoint, arguments.unwrap_or_default().0].concat();
    if command.is_empty() {
        return Err(PlanError::NoCommand);
    }
    reject_nul_in_all("Cmd", &command)?;
    Ok(command)
}

/// Builds the environment: defaults, the request's variables, then image variables that the request does not override.
pub(super) fn build_environment(
    config: &ContainerConfig,
    image: &ImageConfig,
    hostname: &str,
) -> Result<Vec<String>, PlanError> {
    let named: BTreeSet<&str> = config.env.iter().map(|variable| name_of(variable)).collect();
    let from_image = image.env.iter().filter(|variable| !named.contains(name_of(variable)));
    let defaults = [format!("PATH={DEFAULT_PATH}"), format!("HOSTNAME={hostname}")];
    let overrides: Vec<String> = config.env.iter().chain(from_image).cloned().collect();
    merge_env(&defaults, &overrides)
}

fn name_of(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

/// Applies `overrides` to `env`, keeping the order. A name without `=` unsets the variable.
pub(super) fn merge_env(env: &[String], overrides: &[String]) -> Result<Vec<String>, PlanError> {
    // An unset variable leaves a gap, so that the positions of the others hold.
    let mut merged: Vec<Option<&String>> = env.iter().map(Some).collect();
    let mut positions = BTreeMap::new();
    for (position, variable) in env.iter().enumerate() {
        positions.entry(name_of(variable)).or_insert(position);
    }

    for variable in overrides {
        reject_nul("Env", variable)?;
        let name = name_of(variable);
        if name.is_empty() {
            return Err(PlanError::Invalid {
                option: "environment variable",
                value: variable.clone(),
                reason: "the name is empty",
            });
        }

        match (positions.get(name).copied(), variable.contains('=')) {
            (Some(position), true) => merged[position] = Some(variable),
            (Some(position), false) => {
                merged[position] = None;
                positions.remove(name);
            }
            (None, true) => {
                positions.insert(name, merged.len());
                merged.push(Some(variable));
            }
            (None, false) => {}
        }
    }
    Ok(merged.into_iter().flatten().cloned().collect())
}

pub(super) fn resolve_working_dir(config: &ContainerConfig, image: &ImageConfig) -> Result<PathBuf, PlanError> {
    let path = match (config.working_dir.as_str(), image.working_dir.as_str()) {
        ("", "") => "/",
        ("", path) | (path, _) => path,
    };
    normalize_absolute_path(path).ok_or_else(|| PlanError::WorkingDirectory(path.to_owned()))
}

/// The requested hostname. Defaults to the short container ID, or to the host's name on the host network.
pub(super) fn resolve_hostname(
    requested: &str,
    network: Network,
    id: &str,
    features: &HostFeatures,
) -> Result<String, PlanError> {
    if requested.is_empty() {
        let digits = || id.chars().take(DEFAULT_HOSTNAME_LEN).collect();
        let host = (network == Network::Host).then(|| features.hostname.clone());
        return Ok(host.filter(|name| !name.is_empty()).unwrap_or_else(digits));
    }
    validate_uts_name("Hostname", requested)
}

pub(super) fn resolve_domainname(requested: &str) -> Result<String, PlanError> {
    if requested.is_empty() {
        return Ok(String::new());
    }
    validate_uts_name("Domainname", requested)
}

/// Validates the host or domain name that `option` gives.
pub fn validate_uts_name(option: &'static str, requested: &str) -> Result<String, PlanError> {
    let invalid = |reason| PlanError::Invalid {
        option,
        value: requested.to_owned(),
        reason,
    };
    if requested.len() > MAX_UTS_NAME_BYTES {
        return Err(invalid("longer than 64 bytes"));
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if !requested.bytes().all(is_allowed) {
        return Err(invalid("only letters, digits, '-', '.' and '_' are allowed"));
    }
    Ok(requested.to_owned())
}

/// The stop signal's number, or 0 if none is configured.
pub(super) fn resolve_stop_signal(config: &ContainerConfig, image: &ImageConfig) -> Result<u8, PlanError> {
    match (config.stop_signal.as_str(), image.stop_signal.as_str()) {
        ("", "") => Ok(0),
        ("", text) | (text, _) => signal::number(text).ok_or_else(|| PlanError::Signal(text.to_owned())),
    }
}

/// Validates sysctls and converts their names to paths under `/proc/sys`.
pub(super) fn resolve_sysctls(
    requested: &BTreeMap<String, String>,
    network: Network,
    ipc: &IpcMode,
    host_uts: bool,
) -> Result<Vec<(String, String)>, PlanError> {
    let mut sysctls = Vec::new();
    for (name, value) in requested {
        check_sysctl_name(name, network, ipc, host_uts)?;

        // Reject separator characters: some sysctl parsers treat `+` or a newline as the start of another setting.
        if value.contains(['+', '\n', '\r', '\0']) {
            return Err(PlanError::Invalid {
                option: "Sysctls",
                value: format!("{name}={value}"),
                reason: "the value has a forbidden character",
            });
        }
        sysctls.push((name.replace('.', "/"), value.clone()));
    }
    Ok(sysctls)
}

/// Checks that a sysctl belongs to a namespace, and that the container does not share that namespace with the host.
fn check_sysctl_name(name: &str, network: Network, ipc: &IpcMode, host_uts: bool) -> Result<(), PlanError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte);
    let is_valid = name.bytes().all(is_allowed) && name.split('.').all(|part| !part.is_empty());
    let is_network = name.starts_with("net.");
    let is_namespaced = is_network || NAMESPACED_SYSCTLS.contains(&name) || name.starts_with("fs.mqueue.");
    if !is_valid || !is_namespaced {
        return Err(PlanError::Sysctl(name.to_owned()));
    }

    if is_network {
        if network == Network::Host {
            return Err(PlanError::HostSysctl(name.to_owned()));
        }
        return Ok(());
    }

    // The domain name belongs to the UTS namespace, and all remaining sysctls to the IPC namespace.
    let affects_host = if name == "kernel.domainname" {
        host_uts
    } else {
        *ipc == IpcMode::Host
    };
    if affects_host {
        return Err(PlanError::SharedSysctl(name.to_owned()));
    }
    Ok(())
}

pub(super) fn reject_nul_in_all(option: &'static str, values: &[String]) -> Result<(), PlanError> {
    values.iter().try_for_each(|value| reject_nul(option, value))
}

fn reject_nul(option: &'static str, text: &str) -> Result<(), PlanError> {
    if text.contains('\0') {
        return Err(PlanError::Invalid {
            option,
            value: text.to_owned(),
            reason: "a NUL byte is not allowed",
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_keeps_its_place_unless_it_was_unset() {
        let words = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
        for (overrides, expected) in [
            ("C=3 A=4 C=5", "A=4 B=2 C=5"),
            ("A D", "B=2"),
            ("A A=3 B=", "B= A=3"),
            ("C=3 C C=4=5", "A=1 B=2 C=4=5"),
        ] {
            let merged = merge_env(&words("A=1 B=2"), &words(overrides)).unwrap();
            assert_eq!(merged.join(" "), expected, "{overrides}");
        }
    }
}
