//! Reads a spec's placement, policies and `berth.` labels, with Swarm's defaults.

use berth_wire::duration::nanoseconds;
use serde_json::Value;

use super::field::{check_limit, invalid, invalid_value};
use super::json::{entries, items, number, text, texts};
use super::labels::{check_labels, parse_shared_volumes};
use super::mode::{parse_job, slot_count};
use crate::services::constraints::parse_constraint;
use crate::services::{FailureAction, Port, RestartCondition, RestartPolicy, ServiceError, Settings, UpdatePolicy};

/// Each preference is a pass over the hosts for each task. More are refused.
const MAX_PREFERENCES: usize = 8;
/// Each constraint is checked for each task. More are refused.
const MAX_CONSTRAINTS: usize = 100;

pub(crate) const DEFAULT_RESTART_DELAY_NANOS: u64 = 5_000_000_000;
pub(crate) const DEFAULT_MONITOR_NANOS: u64 = 5_000_000_000;
/// Long enough to copy a large image. After it, the deploy has failed.
const DEFAULT_DEADLINE_MS: u64 = 600_000;

/// Long enough for all hosts to apply a change of the balancer.
const MIN_DRAIN_MS: u64 = 300;
/// After it, a task is stopped despite its open connections.
const DEFAULT_DRAIN_MS: u64 = 5_000;
/// Outlasts traefik's default poll interval of 15 s.
const TRAEFIK_DRAIN_MS: u64 = 20_000;
/// The engine's limit for the same label. A longer time is refused.
const MAX_DRAIN_MS: u64 = 600_000;

pub(crate) const DRAIN_LABEL: &str = "berth.drain";
const DEADLINE_LABEL: &str = "berth.deadline";
const STATELESS_LABEL: &str = "berth.stateless";

pub(super) fn parse_settings(spec: &Value, ingress: Vec<Port>) -> Result<Settings, ServiceError> {
    let (labels, template) = (&spec["Labels"], &spec["TaskTemplate"]);
    let container_labels = &template["ContainerSpec"]["Labels"];
    check_labels(labels, container_labels)?;
    let job = parse_job(spec)?;
    if job.is_some() && !ingress.is_empty() {
        return Err(invalid("EndpointSpec.Ports", "a job cannot publish ingress ports"));
    }
    let constraints = &template["Placement"]["Constraints"];
    check_limit("constraints", items(constraints).len(), MAX_CONSTRAINTS)?;
    let rollback = update_policy(&spec["RollbackConfig"]);
    if rollback.failure_action == FailureAction::Rollback {
        return Err(invalid("RollbackConfig.FailureAction", "expected pause or continue"));
    }
    let (min_drain_ms, max_drain_ms) = parse_drain(labels, container_labels)?;
    Ok(Settings {
        replicas: slot_count(&spec["Mode"]),
        constraints: texts(constraints).map(parse_constraint).collect::<Result<_, _>>()?,
        max_per_host: number(&template["Placement"]["MaxReplicas"]),
        restart: restart_policy(&template["RestartPolicy"]),
        update: update_policy(&spec["UpdateConfig"]),
        rollback,
        ingress,
        is_stateless: parse_stateless(labels)?,
        deadline_ms: parse_deadline(labels)?,
        min_drain_ms,
        max_drain_ms,
        job,
        spread_labels: parse_preferences(&template["Placement"]["Preferences"])?,
        shared_volumes: parse_shared_volumes(labels)?,
    })
}

fn restart_policy(policy: &Value) -> RestartPolicy {
    RestartPolicy {
        condition: match text(&policy["Condition"]) {
            "none" => RestartCondition::Never,
            "on-failure" => RestartCondition::OnFailure,
            _ => RestartCondition::Any,
        },
        delay_ms: to_millis(policy["Delay"].as_u64().unwrap_or(DEFAULT_RESTART_DELAY_NANOS)),
        max_attempts: number(&policy["MaxAttempts"]),
        window_ms: to_millis(number(&policy["Window"])),
    }
}

fn update_policy(config: &Value) -> UpdatePolicy {
    let monitor = config["Monitor"].as_u64().filter(|nanos| *nanos > 0);
    UpdatePolicy {
        parallelism: config["Parallelism"].as_u64().unwrap_or(1),
        delay_ms: to_millis(number(&config["Delay"])),
        monitor_ms: to_millis(monitor.unwrap_or(DEFAULT_MONITOR_NANOS)),
        max_failure_ppm: config["MaxFailureRatio"].as_f64().map_or(0, to_parts_per_million),
        failure_action: match text(&config["FailureAction"]) {
            "continue" => FailureAction::Continue,
            "rollback" => FailureAction::Rollback,
            _ => FailureAction::Pause,
        },
        starts_first: config["Order"] == "start-first",
    }
}

fn parse_preferences(list: &Value) -> Result<Vec<String>, ServiceError> {
    check_limit("placement preferences", items(list).len(), MAX_PREFERENCES)?;
    let descriptors = items(list).iter().map(|one| text(&one["Spread"]["SpreadDescriptor"]));
    descriptors
        .filter(|one| !one.is_empty())
        .map(parse_spread_label)
        .collect()
}

fn parse_spread_label(descriptor: &str) -> Result<String, ServiceError> {
    let label = ["node.labels.", "engine.labels."].into_iter().find_map(|prefix| {
        let (start, name) = descriptor.split_at_checked(prefix.len())?;
        (start.eq_ignore_ascii_case(prefix) && !name.is_empty()).then(|| name.to_owned())
    });
    let expected = "expected node.labels.NAME or engine.labels.NAME";
    label.ok_or_else(|| invalid_value("TaskTemplate.Placement.Preferences", descriptor, expected))
}

fn parse_stateless(labels: &Value) -> Result<bool, ServiceError> {
    let label = labels[STATELESS_LABEL].as_str().unwrap_or("false");
    let parsed = label.to_ascii_lowercase().parse::<bool>();
    parsed.map_err(|_| invalid_value(STATELESS_LABEL, label, "expected true or false"))
}

fn parse_deadline(labels: &Value) -> Result<u64, ServiceError> {
    let Some(label) = labels[DEADLINE_LABEL].as_str() else {
        return Ok(DEFAULT_DEADLINE_MS);
    };
    let deadline = parse_millis(label).filter(|millis| *millis > 0);
    deadline.ok_or_else(|| invalid_value(DEADLINE_LABEL, label, "expected a positive duration such as 10m"))
}

/// The minimum and maximum drain time. Traefik sends requests until its next poll, however idle the task is now.
fn parse_drain(labels: &Value, container_labels: &Value) -> Result<(u64, u64), ServiceError> {
    let is_polled = entries(labels).any(|(name, _)| name.starts_with("traefik."));
    let max = match labels[DRAIN_LABEL].as_str().or(container_labels[DRAIN_LABEL].as_str()) {
        Some(label) => parse_millis(label)
            .filter(|millis| *millis <= MAX_DRAIN_MS)
            .ok_or_else(|| invalid_value(DRAIN_LABEL, label, "expected a duration such as 5s, and at most 10m"))?,
        None if is_polled => TRAEFIK_DRAIN_MS,
        None => DEFAULT_DRAIN_MS,
    };
    Ok((if is_polled { max } else { max.min(MIN_DRAIN_MS) }, max))
}

fn parse_millis(duration: &str) -> Option<u64> {
    u64::try_from(nanoseconds(duration)?).ok().map(to_millis)
}

/// Rounds up, since 0 often has a meaning of its own.
fn to_millis(nanos: u64) -> u64 {
    nanos.div_ceil(1_000_000)
}

#[allow(clippy::cast_possible_truncation, reason = "the schema limits the ratio to 1")]
fn to_parts_per_million(ratio: f64) -> u64 {
    (ratio * 1e6).round() as u64
}
