//! Reads a spec's mode and, for a job, its schedule.

use serde_json::Value;

use super::field::{check_limit, invalid, invalid_value};
use super::json::number;
use super::labels::CRON_LABEL;
use crate::services::cron::Schedule;
use crate::services::{Job, ServiceError, Settings};

/// During an update, twice as many tasks must fit into an overlay of the default size. More are refused.
const MAX_REPLICAS: usize = 500;
/// The store remembers each completion of a job by its task. More are refused.
const MAX_COMPLETIONS: usize = 500;

/// Gives the spec a mode and, unless that is global, its numbers. Docker's client requires them.
pub(super) fn fill_in_mode(spec: &mut Value) -> Result<(), ServiceError> {
    let mode = &mut spec["Mode"];
    if mode.as_object().is_some_and(|modes| modes.len() > 1) {
        return Err(invalid("Mode", "must specify only one service mode"));
    }
    let check = |what: &str, count: u64, max: usize| check_limit(what, count.try_into().unwrap_or(usize::MAX), max);
    if let Some(job) = mode.get_mut("ReplicatedJob") {
        let concurrent = fill_in(&mut job["MaxConcurrent"], 1);
        let total = fill_in(&mut job["TotalCompletions"], concurrent);
        check("completions of a job", total, MAX_COMPLETIONS)?;
    } else if mode["Global"].is_null() && mode["GlobalJob"].is_null() {
        let replicas = fill_in(&mut mode["Replicated"]["Replicas"], 1);
        check("replicas", replicas, MAX_REPLICAS)?;
    }
    Ok(())
}

fn fill_in(field: &mut Value, default: u64) -> u64 {
    let value = field.as_u64().unwrap_or(default);
    *field = value.into();
    value
}

/// The number of slots of a mode that is filled in; `None` if it is global.
pub(super) fn slot_count(mode: &Value) -> Option<u64> {
    let replicas = mode["Replicated"]["Replicas"].as_u64();
    replicas.or(mode["ReplicatedJob"]["TotalCompletions"].as_u64())
}

pub(super) fn parse_job(spec: &Value) -> Result<Option<Job>, ServiceError> {
    let mode = spec["Mode"].get("ReplicatedJob").or(spec["Mode"].get("GlobalJob"));
    let cron = spec["Labels"][CRON_LABEL].as_str();
    if let Some(cron) = cron {
        Schedule::parse(cron).map_err(|reason| invalid_value(CRON_LABEL, cron, &reason))?;
        if mode.is_none() {
            return Err(invalid_value(CRON_LABEL, cron, "it needs a job mode"));
        }
    }
    Ok(mode.map(|mode| Job {
        max_concurrent: number(&mode["MaxConcurrent"]),
        cron: cron.map(str::to_owned),
    }))
}

/// The mode's name in Docker's flags and filters.
pub(crate) fn mode_name(settings: &Settings) -> &'static str {
    match (settings.replicas, &settings.job) {
        (Some(_), None) => "replicated",
        (None, None) => "global",
        (Some(_), Some(_)) => "replicated-job",
        (None, Some(_)) => "global-job",
    }
}
