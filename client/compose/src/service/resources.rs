//! Parses resource limits, from service-level keys and from `deploy`.

use berth_wire::docker::{HostConfig, RestartPolicy, Ulimit};
use berth_wire::size;

use crate::error::Result;
use crate::fields::Fields;
use crate::tree::{Node, Value};

/// Settings from `deploy` other than resource limits.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeploySettings {
    pub(crate) replicas: Option<u32>,
    pub(crate) mode: Option<Mode>,
    /// The whole section. Its other keys are parsed only for a stack, since a plain project ignores them.
    pub(crate) node: Option<Node>,
}

/// A service's `deploy.mode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Mode {
    pub(crate) is_global: bool,
    pub(crate) is_job: bool,
}

impl Mode {
    pub(crate) fn parse(text: &str) -> std::result::Result<Self, &'static str> {
        if !["replicated", "global", "replicated-job", "global-job"].contains(&text) {
            return Err("it must be replicated, global, replicated-job or global-job");
        }
        Ok(Self {
            is_global: text.starts_with("global"),
            is_job: text.ends_with("-job"),
        })
    }
}

/// Sets the limits and the restart policy in `host`. Those under `deploy` override the service's own keys.
pub(super) fn parse_resource_limits(fields: &mut Fields<'_>, host: &mut HostConfig) -> Result<DeploySettings> {
    host.cpu_shares = fields.take_number("cpu_shares")?.unwrap_or_default();
    host.cpu_period = fields.take_duration_micros("cpu_period")?.unwrap_or_default();
    host.cpu_quota = fields.take_duration_micros("cpu_quota")?.unwrap_or_default();
    host.cpuset_cpus = fields.take_string("cpuset")?.unwrap_or_default();
    host.nano_cpus = fields.take_parsed("cpus", size::nano_cpus)?.unwrap_or_default();

    host.memory = fields.take_byte_size("mem_limit")?.unwrap_or_default();
    host.memory_swap = fields.take_byte_size("memswap_limit")?.unwrap_or_default();
    host.memory_reservation = fields.take_byte_size("mem_reservation")?.unwrap_or_default();
    host.memory_swappiness = fields.take_number("mem_swappiness")?;
    host.oom_kill_disable = fields.take_bool("oom_kill_disable")?;
    host.oom_score_adj = fields.take_number("oom_score_adj")?.unwrap_or_default();

    host.pids_limit = fields.take_number("pids_limit")?;
    host.shm_size = fields.take_byte_size("shm_size")?.unwrap_or_default();
    host.ulimits = Some(parse_ulimits(fields)?).filter(|limits| !limits.is_empty());

    if let Some(mut blkio) = fields.take_mapping("blkio_config")? {
        host.blkio_weight = blkio.take_number("weight")?.unwrap_or_default();
        blkio.reject_unsupported(&[
            ("device_read_bps", "block device rate limits (device_read_bps)"),
            ("device_write_bps", "block device rate limits (device_write_bps)"),
            ("device_read_iops", "block device rate limits (device_read_iops)"),
            ("device_write_iops", "block device rate limits (device_write_iops)"),
            ("weight_device", "block device weights (weight_device)"),
        ])?;
    }

    host.restart_policy = fields.take_parsed("restart", parse_restart_policy)?.unwrap_or_default();
    match fields.take("deploy") {
        Some(node) => parse_deploy(fields, node, host),
        None => Ok(DeploySettings::default()),
    }
}

/// Parses a service's `deploy`, and applies its limits and restart policy to `host`.
fn parse_deploy(service: &Fields<'_>, node: Node, host: &mut HostConfig) -> Result<DeploySettings> {
    let mut fields = service.nested(node.clone(), &format!("{}.deploy", service.path))?;
    let replicas = fields.take_number("replicas")?;
    let mode = fields.take_parsed("mode", Mode::parse)?;

    if let Some(mut resources) = fields.take_mapping("resources")? {
        if let Some(mut limits) = resources.take_mapping("limits")? {
            host.nano_cpus = limits.take_parsed("cpus", size::nano_cpus)?.unwrap_or(host.nano_cpus);
            host.memory = limits.take_byte_size("memory")?.unwrap_or(host.memory);
            host.pids_limit = limits.take_number("pids")?.or(host.pids_limit);
        }
        if let Some(mut reservations) = resources.take_mapping("reservations")? {
            host.memory_reservation = reservations
                .take_byte_size("memory")?
                .unwrap_or(host.memory_reservation);
            reservations.reject_unsupported(&[
                ("devices", "GPUs and other devices (devices)"),
                ("generic_resources", "Swarm resources (generic_resources)"),
            ])?;
            reservations.warn_no_effect(&["cpus"]);
        }
    }

    if let Some(policy) = fields.take_mapping("restart_policy")? {
        host.restart_policy = parse_deploy_restart_policy(policy)?;
    }

    fields.warn_no_effect(&["placement", "update_config", "rollback_config", "endpoint_mode"]);
    Ok(DeploySettings {
        replicas,
        mode,
        node: Some(node),
    })
}

/// Converts `deploy.restart_policy` to the nearest policy of a plain container.
fn parse_deploy_restart_policy(mut policy: Fields<'_>) -> Result<RestartPolicy> {
    let condition = policy.take_string("condition")?;
    let name = match condition.as_deref() {
        None | Some("any" | "always") => "always",
        Some("on-failure") => "on-failure",
        Some("unless-stopped") => "unless-stopped",
        Some("none" | "no") => "no",
        Some(other) => {
            let path = &policy.path;
            let message = format!("{path}.condition: {other:?}: it must be none, on-failure, unless-stopped or any");
            return Err(policy.location.error(message));
        }
    };

    let max_attempts = policy.take_number("max_attempts")?.unwrap_or_default();
    policy.warn_no_effect(&["delay", "window"]);
    Ok(RestartPolicy {
        name: name.to_owned(),
        maximum_retry_count: if name == "on-failure" { max_attempts } else { 0 },
    })
}

fn parse_restart_policy(text: &str) -> std::result::Result<RestartPolicy, &'static str> {
    let wrong = "it must be no, always, unless-stopped or on-failure[:N]";
    if text.is_empty() {
        return Ok(RestartPolicy::default());
    }
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let name = if name == "false" { "no" } else { name };
    let count = count.parse::<i64>().ok().filter(|count| *count >= 0).ok_or(wrong)?;
    if !["no", "always", "unless-stopped", "on-failure"].contains(&name) || (count > 0 && name != "on-failure") {
        return Err(wrong);
    }
    Ok(RestartPolicy {
        name: name.to_owned(),
        maximum_retry_count: count,
    })
}

/// Parses `ulimits`: `NAME: LIMIT` or `NAME: {soft: LIMIT, hard: LIMIT}`.
fn parse_ulimits(fields: &mut Fields<'_>) -> Result<Vec<Ulimit>> {
    let Some(node) = fields.take("ulimits") else {
        return Ok(Vec::new());
    };
    let Value::Map(map) = node.value else {
        return Err(fields.error(&node, "ulimits", "expected lines of NAME: LIMIT"));
    };

    let path = format!("{}.ulimits", fields.path);
    let limit = |(name, node): (String, Node)| {
        if let Some(text) = node.as_text() {
            let limit = text.parse::<i64>();
            let limit = limit.map_err(|_| node.error(format!("{path}.{name}: {text:?}: expected a number")))?;
            return Ok(Ulimit {
                name,
                soft: limit,
                hard: limit,
            });
        }

        let mut pair = fields.nested(node, &format!("{path}.{name}"))?;
        let soft = pair.take_number("soft")?;
        let hard = pair.take_number("hard")?;
        // A limit of -1 is unlimited.
        let soft = soft.or(hard).unwrap_or(-1);
        Ok(Ulimit {
            name,
            soft,
            hard: hard.unwrap_or(soft),
        })
    };
    map.into_iter().map(limit).collect()
}
