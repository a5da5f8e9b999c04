//! Converts the health check, logging, attach and other additional `run` flags.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::{ContainerConfig, HealthConfig, HostConfig, LogConfig, Words};
use berth_wire::duration::nanoseconds;

use super::{ClientEnvironment, FlagError, flag_error, mount, non_empty, parse_key_values};
use crate::args::{ExtraRunArgs, RunArgs};

/// Which of a container's standard streams `berth run` attaches to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AttachedStreams {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
}

impl AttachedStreams {
    /// The streams given with `--attach`. Defaults to stdout and stderr, plus stdin with `-i`; none when detached.
    pub(crate) fn from_args(args: &RunArgs) -> Self {
        let foreground = !args.detach;
        let named = |name: &str| args.more.attach.iter().any(|one| one.eq_ignore_ascii_case(name));
        if args.more.attach.is_empty() {
            Self {
                stdin: foreground && args.interactive,
                stdout: foreground,
                stderr: foreground,
            }
        } else {
            Self {
                stdin: named("stdin"),
                stdout: named("stdout"),
                stderr: named("stderr"),
            }
        }
    }
}

/// Applies the health check and label file flags to the `ContainerConfig`.
pub(super) fn apply_to_container_config(
    config: &mut ContainerConfig,
    args: &ExtraRunArgs,
    local_env: &ClientEnvironment<'_>,
) -> Result<(), FlagError> {
    config.healthcheck = health_config(args)?;
    let mut labels = BTreeMap::new();
    for path in &args.label_file {
        let name = path.to_string_lossy();
        let text = (local_env.file)(path).map_err(|error| flag_error("--label-file", &name, error))?;
        let lines = text.lines().map(str::trim_start);
        let lines: Vec<String> = lines
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(str::to_owned)
            .collect();
        labels.extend(parse_key_values("--label-file", &lines, true)?);
    }
    // `--label` overrides `--label-file`.
    labels.append(&mut config.labels);
    config.labels = labels;
    Ok(())
}

/// Applies the `berth run` flags in `ExtraRunArgs`, such as logging options, to the `HostConfig`.
pub(super) fn apply_to_host_config(host: &mut HostConfig, args: &ExtraRunArgs) -> Result<(), FlagError> {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    host.log_config = build_log_config(args)?;
    host.annotations = parse_key_values("--annotation", &args.annotation, true)?;
    host.runtime = text(&args.runtime);
    host.mounts = non_empty(&args.mount)
        .map(|all| mount::parse_mount_flags(&all))
        .transpose()?;
    host.volume_driver = text(&args.volume_driver);
    host.blkio_weight = args.blkio_weight.unwrap_or(0);
    host.memory_swappiness = args.memory_swappiness;
    host.oom_kill_disable = Some(args.oom_kill_disable);
    host.cgroup_parent = text(&args.cgroup_parent);
    host.userns_mode = text(&args.userns);
    if let Some(swappiness) = args.memory_swappiness
        && !(-1..=100).contains(&swappiness)
    {
        let reason = "it must be from 0 to 100";
        return Err(flag_error("--memory-swappiness", &swappiness.to_string(), reason));
    }
    Ok(())
}

/// Normalizes capabilities like docker's client: full names, sorted and deduplicated.
pub(super) fn normalize_capabilities(texts: &[String]) -> Option<Words> {
    let full = texts.iter().map(|text| match text.trim().to_ascii_uppercase() {
        text if text == "ALL" || text.starts_with("CAP_") => text,
        text => format!("CAP_{text}"),
    });
    let all: BTreeSet<String> = full.collect();
    (!all.is_empty()).then(|| Words(all.into_iter().collect()))
}

/// Normalizes `--add-host` values to `NAME:ADDRESS`; also accepts `NAME=ADDRESS` and bracketed IPv6 addresses.
pub(super) fn normalize_extra_hosts(texts: &[String]) -> Result<Vec<String>, FlagError> {
    let normalize = |text: &String| match text.split_once('=').or_else(|| text.split_once(':')) {
        Some((name, address)) if !name.is_empty() => {
            let plain = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            Ok(format!("{name}:{}", plain.unwrap_or(address)))
        }
        _ => Err(flag_error("--add-host", text, "it must be NAME:ADDRESS")),
    };
    texts.iter().map(normalize).collect()
}

fn build_log_config(args: &ExtraRunArgs) -> Result<LogConfig, FlagError> {
    let driver = args.log_driver.clone().unwrap_or_default();
    if driver == "none" && !args.log_opt.is_empty() {
        let reason = "the log driver none takes no options";
        return Err(flag_error("--log-opt", &args.log_opt.join(" "), reason));
    }
    Ok(LogConfig {
        driver,
        config: parse_key_values("--log-opt", &args.log_opt, true)?,
    })
}

/// The health check that the flags describe. `None` without any health flag, so that the image's applies.
fn health_config(args: &ExtraRunArgs) -> Result<Option<HealthConfig>, FlagError> {
    let times = [
        ("--health-interval", &args.health_interval),
        ("--health-timeout", &args.health_timeout),
        ("--health-start-period", &args.health_start_period),
        ("--health-start-interval", &args.health_start_interval),
    ];
    let has_times = times.iter().any(|(_, text)| text.is_some());
    let has_health_flags = args.health_cmd.is_some() || args.health_retries.is_some() || has_times;

    if args.no_healthcheck {
        if has_health_flags {
            return Err(flag_error("--no-healthcheck", "", "conflicts with --health-* options"));
        }
        return Ok(Some(HealthConfig {
            test: vec!["NONE".to_owned()],
            ..HealthConfig::default()
        }));
    }
    if !has_health_flags {
        return Ok(None);
    }

    let time = |(flag, text): (&'static str, &Option<String>)| match text.as_deref() {
        None => Ok(0),
        Some(text) => nanoseconds(text).ok_or_else(|| flag_error(flag, text, "it must be a duration such as 1m30s")),
    };
    let [interval, timeout, start_period, start_interval] = times.map(time);
    let retries = args.health_retries.unwrap_or(0);
    if retries < 0 {
        return Err(flag_error(
            "--health-retries",
            &retries.to_string(),
            "it cannot be negative",
        ));
    }

    let shell = |command: &String| vec!["CMD-SHELL".to_owned(), command.clone()];
    Ok(Some(HealthConfig {
        test: args.health_cmd.as_ref().map(shell).unwrap_or_default(),
        interval: interval?,
        timeout: timeout?,
        start_period: start_period?,
        start_interval: start_interval?,
        retries,
    }))
}
