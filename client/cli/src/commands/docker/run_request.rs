//! Converts `berth run` flags into a container create request. No I/O: the caller supplies file and environment access.

mod extra_flags;
mod mount;
mod ports;
#[cfg(test)]
mod tests;
mod update;

pub(crate) use extra_flags::AttachedStreams;
pub(crate) use update::update_request;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use berth_wire::docker::{
    ContainerConfig, CreateRequest, DeviceMapping, Empty, EndpointIpam, EndpointSettings, HostConfig, NetworkingConfig,
    PathSet, RestartPolicy, Ulimit, Words,
};
use berth_wire::maps::CollectMap as _;
use berth_wire::size;

use crate::args::RunArgs;

/// Access to the environment variables and files that flags refer to.
pub(crate) struct ClientEnvironment<'a> {
    /// Reads an environment variable.
    pub(crate) variable: &'a dyn Fn(&str) -> Option<String>,
    /// Reads a file.
    pub(crate) file: &'a dyn Fn(&Path) -> std::io::Result<String>,
}

/// An invalid flag value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FlagError {
    flag: &'static str,
    text: String,
    reason: String,
}

impl fmt::Display for FlagError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.text.is_empty() {
            write!(f, "{} {}", self.flag, self.reason)
        } else {
            write!(f, "{} {:?}: {}", self.flag, self.text, self.reason)
        }
    }
}

impl std::error::Error for FlagError {}

fn flag_error(flag: &'static str, text: &str, reason: impl ToString) -> FlagError {
    FlagError {
        flag,
        text: text.to_owned(),
        reason: reason.to_string(),
    }
}

/// Builds the container create request from the flags.
///
/// # Errors
/// Fails on the first flag that is invalid or unsupported by this client.
pub(crate) fn create_request(args: &RunArgs, local_env: &ClientEnvironment<'_>) -> Result<CreateRequest, FlagError> {
    let ports = ports::parse(&args.publish, &args.expose)?;
    let mut config = container_config(args, local_env)?;
    config.exposed_ports = ports.exposed;
    extra_flags::apply_to_container_config(&mut config, &args.more, local_env)?;

    let mut host_config = host_config(args, local_env)?;
    extra_flags::apply_to_host_config(&mut host_config, &args.more)?;
    host_config.port_bindings = ports.bindings;
    host_config.publish_all_ports = args.publish_all;

    // A `--volume` without a colon is only a path in the container, and so an anonymous volume.
    for volume in &args.volume {
        if volume.contains(':') {
            host_config.binds.get_or_insert_default().push(volume.clone());
        } else {
            config.volumes.insert(volume.clone(), Empty);
        }
    }

    let network = args.network.clone().unwrap_or_else(|| "default".to_owned());
    let mut networking_config = NetworkingConfig::default();
    let has_own_endpoint = !matches!(network.as_str(), "host" | "none") && !network.starts_with("container:");
    if has_own_endpoint {
        networking_config
            .endpoints_config
            .insert(network.clone(), Some(endpoint_settings(args)));
    }
    host_config.links = non_empty(&args.link);
    host_config.network_mode = network;

    Ok(CreateRequest {
        config,
        host_config,
        networking_config,
    })
}

fn container_config(args: &RunArgs, local_env: &ClientEnvironment<'_>) -> Result<ContainerConfig, FlagError> {
    if args.detach && !args.more.attach.is_empty() {
        return Err(flag_error("--attach", "", "conflicts with --detach"));
    }
    let streams = AttachedStreams::from_args(args);
    Ok(ContainerConfig {
        hostname: args.hostname.clone().unwrap_or_default(),
        domainname: args.domainname.clone().unwrap_or_default(),
        user: args.user.clone().unwrap_or_default(),
        tty: args.tty,
        attach_stdin: streams.stdin,
        attach_stdout: streams.stdout,
        attach_stderr: streams.stderr,
        open_stdin: args.interactive,
        stdin_once: streams.stdin && args.interactive,
        env: collect_container_env(&args.env, &args.env_file, local_env)?,
        cmd: Some(args.command().to_vec())
            .filter(|command| !command.is_empty())
            .map(Words),
        image: args.image().to_owned(),
        volumes: PathSet::new(),
        working_dir: args.workdir.clone().unwrap_or_default(),
        entrypoint: args.entrypoint.clone().map(|program| Words(vec![program])),
        labels: parse_key_values("--label", &args.label, true)?,
        stop_signal: args.stop_signal.clone().unwrap_or_default(),
        stop_timeout: args.stop_timeout,
        ..ContainerConfig::default()
    })
}

/// Converts the flags that map directly to a `HostConfig`. Ports, volumes and the network are added later.
fn host_config(args: &RunArgs, local_env: &ClientEnvironment<'_>) -> Result<HostConfig, FlagError> {
    let size = |flag, text: &Option<String>| match text.as_deref() {
        None => Ok(0),
        Some("-1") if flag == "--memory-swap" => Ok(-1),
        Some(text) => size::bytes(text).map_err(|reason| flag_error(flag, text, reason)),
    };
    let nano_cpus = match args.cpus.as_deref() {
        None => 0,
        Some(text) => size::nano_cpus(text).map_err(|reason| flag_error("--cpus", text, reason))?,
    };

    Ok(HostConfig {
        auto_remove: args.rm,
        privileged: args.privileged,
        readonly_rootfs: args.read_only,
        cap_add: extra_flags::normalize_capabilities(&args.cap_add),
        cap_drop: extra_flags::normalize_capabilities(&args.cap_drop),
        security_opt: non_empty(&resolve_security_options(args, local_env)?),
        group_add: non_empty(&args.group_add),
        devices: parse_devices(&args.device),
        device_cgroup_rules: non_empty(&args.device_cgroup_rule),
        pid_mode: args.pid.clone().unwrap_or_default(),
        ipc_mode: args.ipc.clone().unwrap_or_default(),
        uts_mode: args.uts.clone().unwrap_or_default(),
        cgroupns_mode: args.cgroupns.clone().unwrap_or_default(),
        volumes_from: non_empty(&args.volumes_from),
        dns: non_empty(&args.dns),
        dns_search: non_empty(&args.dns_search),
        dns_options: non_empty(&args.dns_option),
        extra_hosts: non_empty(&extra_flags::normalize_extra_hosts(&args.add_host)?),
        tmpfs: parse_tmpfs(&args.tmpfs),
        shm_size: size("--shm-size", &args.shm_size)?,
        memory: size("--memory", &args.memory)?,
        memory_swap: size("--memory-swap", &args.memory_swap)?,
        memory_reservation: size("--memory-reservation", &args.memory_reservation)?,
        nano_cpus,
        cpu_shares: args.cpu_shares.unwrap_or(0),
        cpu_period: args.cpu_period.unwrap_or(0),
        cpu_quota: args.cpu_quota.unwrap_or(0),
        cpuset_cpus: args.cpuset_cpus.clone().unwrap_or_default(),
        cpuset_mems: args.cpuset_mems.clone().unwrap_or_default(),
        pids_limit: args.pids_limit,
        ulimits: Some(parse_ulimits(&args.ulimit)?).filter(|limits| !limits.is_empty()),
        oom_score_adj: args.oom_score_adj.unwrap_or(0),
        sysctls: parse_key_values("--sysctl", &args.sysctl, false)?,
        init: args.init.then_some(true),
        restart_policy: parse_restart_policy(args.restart.as_deref())?,
        ..HostConfig::default()
    })
}

/// Parses `--device` values: `DEVICE`, `DEVICE:DIR`, `DEVICE:rwm` or `DEVICE:DIR:rwm`.
fn parse_devices(texts: &[String]) -> Option<Vec<DeviceMapping>> {
    let mapping = |text: &String| {
        let parts: Vec<&str> = text.splitn(3, ':').collect();
        let (inside, access) = match parts.get(1..).unwrap_or_default() {
            [] => ("", "rwm"),
            [one] if one.starts_with('/') => (*one, "rwm"),
            [access] => ("", *access),
            [inside, access, ..] => (*inside, *access),
        };
        let host = parts.first().copied().unwrap_or_default();
        DeviceMapping {
            path_on_host: host.to_owned(),
            path_in_container: if inside.is_empty() { host } else { inside }.to_owned(),
            cgroup_permissions: access.to_owned(),
        }
    };
    (!texts.is_empty()).then(|| texts.iter().map(mapping).collect())
}

/// The container's network endpoint settings.
fn endpoint_settings(args: &RunArgs) -> EndpointSettings {
    let fixed = args.ip.is_some() || args.ip6.is_some();
    EndpointSettings {
        aliases: non_empty(&args.network_alias),
        mac_address: args.mac_address.clone().unwrap_or_default(),
        ipam_config: fixed.then(|| EndpointIpam {
            ipv4_address: args.ip.clone().unwrap_or_default(),
            ipv6_address: args.ip6.clone().unwrap_or_default(),
            ..EndpointIpam::default()
        }),
        ..EndpointSettings::default()
    }
}

fn non_empty(values: &[String]) -> Option<Vec<String>> {
    (!values.is_empty()).then(|| values.to_vec())
}

/// Collects the container's environment: `--env-file` first, so that `--env` overrides it.
pub(crate) fn collect_container_env(
    env: &[String],
    files: &[PathBuf],
    local_env: &ClientEnvironment<'_>,
) -> Result<Vec<String>, FlagError> {
    let mut lines = Vec::new();
    for path in files {
        let name = path.to_string_lossy();
        let text = (local_env.file)(path).map_err(|error| flag_error("--env-file", &name, error))?;
        for line in text.lines().map(str::trim_start) {
            if !line.is_empty() && !line.starts_with('#') {
                lines.push(("--env-file", line.to_owned()));
            }
        }
    }
    lines.extend(env.iter().map(|line| ("--env", line.clone())));

    let mut variables = Vec::new();
    for (flag, line) in lines {
        let name = line.split('=').next().unwrap_or_default();
        let has_whitespace = flag == "--env-file" && name.contains(char::is_whitespace);
        if name.is_empty() || has_whitespace {
            return Err(flag_error(
                flag,
                &line,
                "the name of the variable is missing or contains whitespace",
            ));
        }

        // A bare name takes its value from the client's environment, and is dropped if it is not set there.
        if line.contains('=') {
            variables.push(line);
        } else if let Some(value) = (local_env.variable)(name) {
            variables.push(format!("{name}={value}"));
        }
    }
    Ok(variables)
}

/// Parses `NAME=VALUE` texts. With `allows_bare_name`, a name alone gets an empty value.
fn parse_key_values(
    flag: &'static str,
    texts: &[String],
    allows_bare_name: bool,
) -> Result<BTreeMap<String, String>, FlagError> {
    let pair = |text: &String| match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        None if allows_bare_name && !text.is_empty() => Ok((text.clone(), String::new())),
        _ => Err(flag_error(flag, text, "it must be NAME=VALUE")),
    };
    texts.iter().map(pair).collect()
}

fn parse_tmpfs(texts: &[String]) -> BTreeMap<String, String> {
    let pair = |text: &String| match text.split_once(':') {
        Some((path, options)) => (path.to_owned(), options.to_owned()),
        None => (text.clone(), String::new()),
    };
    texts.iter().map(pair).collect_map()
}

fn parse_ulimits(texts: &[String]) -> Result<Vec<Ulimit>, FlagError> {
    let limit = |text: &String| {
        let (name, limits) = text.split_once('=')?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let number = |text: &str| text.parse::<i64>().ok().filter(|number| *number >= -1);
        Some(Ulimit {
            name: name.to_owned(),
            soft: number(soft)?,
            hard: number(hard)?,
        })
    };
    texts
        .iter()
        .map(|text| limit(text).ok_or_else(|| flag_error("--ulimit", text, "it must be NAME=SOFT[:HARD]")))
        .collect()
}

fn parse_restart_policy(text: Option<&str>) -> Result<RestartPolicy, FlagError> {
    let text = text.unwrap_or("no");
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let known = matches!(name, "no" | "on-failure" | "always" | "unless-stopped");
    let count: Option<i64> = count.parse().ok().filter(|count| *count >= 0);
    match count {
        Some(maximum_retry_count) if known && (name == "on-failure" || !text.contains(':')) => Ok(RestartPolicy {
            name: name.to_owned(),
            maximum_retry_count,
        }),
        _ => Err(flag_error(
            "--restart",
            text,
            "it must be no, on-failure[:N], always or unless-stopped",
        )),
    }
}

/// Sends a seccomp profile's contents instead of its path, since the engine may have a different file system.
fn resolve_security_options(args: &RunArgs, local_env: &ClientEnvironment<'_>) -> Result<Vec<String>, FlagError> {
    let option = |text: &String| match text.split_once('=') {
        Some(("seccomp", name)) if name != "unconfined" && name != "builtin" => {
            let profile =
                (local_env.file)(Path::new(name)).map_err(|error| flag_error("--security-opt", text, error))?;
            let profile: serde_json::Value =
                berth_wire::json::from_str(&profile).map_err(|error| flag_error("--security-opt", text, error))?;
            Ok(format!("seccomp={profile}"))
        }
        _ => Ok(text.clone()),
    };
    args.security_opt.iter().map(option).collect()
}
