//! Parses resource limits, from service-level keys and from `deploy`.

use berth_wire::docker::{HostConfig, RestartPolicy, Ulimit};
use berth_wire::size;

use crate::error::Result;
use crate::fields::Fields;
use crate::tree::Value;

/// Settings from `deploy` other than resource limits.
#[derive(Debug, Default)]
pub(super) struct DeploySettings {
    pub(super) replicas: Option<u32>,
}

pub(super) fn read(fields: &mut Fields<'_>, host: &mut HostConfig) -> Result<DeploySettings> {
    host.cpu_shares = fields.number("cpu_shares")?.unwrap_or_default();
    host.cpu_period = fields.microseconds("cpu_period")?.unwrap_or_default();
    host.cpu_quota = fields.microseconds("cpu_quota")?.unwrap_or_default();
    host.cpuset_cpus = fields.text("cpuset")?.unwrap_or_default();
    host.nano_cpus = fields.parsed("cpus", size::nano_cpus)?.unwrap_or_default();
    host.memory = fields.bytes("mem_limit")?.unwrap_or_default();
    host.memory_swap = fields.bytes("memswap_limit")?.unwrap_or_default();
    host.memory_reservation = fields.bytes("mem_reservation")?.unwrap_or_default();
    host.memory_swappiness = fields.number("mem_swappiness")?;
    host.oom_kill_disable = fields.boolean("oom_kill_disable")?;
    host.oom_score_adj = fields.number("oom_score_adj")?.unwrap_or_default();
    host.pids_limit = fields.number("pids_limit")?;
    host.shm_size = fields.bytes("shm_size")?.unwrap_or_default();
    host.ulimits = Some(ulimits(fields)?).filter(|limits| !limits.is_empty());
    if let Some(mut blkio) = fields.mapping("blkio_config")? {
        host.blkio_weight = blkio.number("weight")?.unwrap_or_default();
        blkio.reject_unsupported(&[
            ("device_read_bps", "block device rate limits (device_read_bps)"),
            ("device_write_bps", "block device rate limits (device_write_bps)"),
            ("device_read_iops", "block device rate limits (device_read_iops)"),
            ("device_write_iops", "block device rate limits (device_write_iops)"),
            ("weight_device", "block device weights (weight_device)"),
        ])?;
        blkio.finish();
    }
    host.restart_policy = fields.parsed("restart", restart)?.unwrap_or_default();
    match fields.mapping("deploy")? {
        Some(deploy) => self::deploy(deploy, host),
        None => Ok(DeploySettings::default()),
    }
}

fn deploy(mut fields: Fields<'_>, host: &mut HostConfig) -> Result<DeploySettings> {
    let replicas = fields.number("replicas")?;
    let modes = |text: &str| match text {
        "replicated" | "global" => Ok(()),
        _ => Err("not supported: Swarm jobs"),
    };
    fields.parsed("mode", modes)?;
    if let Some(mut resources) = fields.mapping("resources")? {
        if let Some(mut limits) = resources.mapping("limits")? {
            host.nano_cpus = limits.parsed("cpus", size::nano_cpus)?.unwrap_or(host.nano_cpus);
            host.memory = limits.bytes("memory")?.unwrap_or(host.memory);
            host.pids_limit = limits.number("pids")?.or(host.pids_limit);
            limits.finish();
        }
        if let Some(mut reservations) = resources.mapping("reservations")? {
            host.memory_reservation = reservations.bytes("memory")?.unwrap_or(host.memory_reservation);
            reservations.reject_unsupported(&[
                ("devices", "GPUs and other devices (devices)"),
                ("generic_resources", "Swarm resources (generic_resources)"),
            ])?;
            reservations.warn_no_effect(&["cpus"]);
            reservations.finish();
        }
        resources.finish();
    }
    if let Some(mut policy) = fields.mapping("restart_policy")? {
        let condition = policy.text("condition")?;
        let name = match condition.as_deref() {
            None | Some("any" | "always") => "always",
            Some("on-failure") => "on-failure",
            Some("unless-stopped") => "unless-stopped",
            Some("none" | "no") => "no",
            Some(other) => {
                let path = &policy.path;
                let message =
                    format!("{path}.condition: {other:?}: it must be none, on-failure, unless-stopped or any");
                return Err(policy.location.error(message));
            }
        };
        let max_attempts = policy.number("max_attempts")?.unwrap_or_default();
        host.restart_policy = RestartPolicy {
            name: name.to_owned(),
            maximum_retry_count: if name == "on-failure" { max_attempts } else { 0 },
        };
        policy.warn_no_effect(&["delay", "window"]);
        policy.finish();
    }
    // `deploy.labels` apply only to Swarm services.
    fields.take("labels");
    fields.warn_no_effect(&["placement", "update_config", "rollback_config", "endpoint_mode"]);
    fields.finish();
    Ok(DeploySettings { replicas })
}

fn restart(text: &str) -> std::result::Result<RestartPolicy, &'static str> {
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
fn ulimits(fields: &mut Fields<'_>) -> Result<Vec<Ulimit>> {
    let Some(node) = fields.take("ulimits") else {
        return Ok(Vec::new());
    };
    let Value::Map(map) = node.value else {
        return Err(fields.error(&node, "ulimits", "expected lines of NAME: LIMIT"));
    };
    let path = format!("{}.ulimits", fields.path);
    let limit = |(name, node): (String, crate::tree::Node)| {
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
        let (soft, hard) = (pair.number("soft")?, pair.number("hard")?);
        pair.finish();
        let soft = soft.or(hard).unwrap_or(-1);
        Ok(Ulimit {
            name,
            soft,
            hard: hard.unwrap_or(soft),
        })
    };
    map.into_iter().map(limit).collect()
}
