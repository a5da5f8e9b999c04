//! Reads a spec's mode and, for a job, its schedule and time limit.

use berth_wire::docker::service::{ServiceMode, ServiceSpec};
use berth_wire::duration::nanoseconds;
use berth_wire::jobs::TIMEOUT_LABEL;
use berth_wire::labels::CRON_LABEL;

use super::field::{check_limit, invalid, invalid_value};
use crate::CommandError;
use crate::services::cron::Schedule;
use crate::services::{Job, Settings};

/// During an update, twice as many tasks must fit into an overlay of the default size. More are refused.
const MAX_REPLICAS: usize = 500;
/// The store remembers each completion of a job by its task. More are refused.
const MAX_COMPLETIONS: usize = 500;

/// Gives the spec a mode and, unless that is global, its numbers. Docker's client requires them.
pub(super) fn fill_in_mode(mode: &mut ServiceMode) -> Result<(), CommandError> {
    let global_modes = mode.global.iter().chain(&mode.global_job).count();
    if global_modes + mode.replicated.iter().len() + mode.replicated_job.iter().len() > 1 {
        return Err(invalid("Mode", "must specify only one service mode"));
    }

    let check = |what: &str, count: u64, max: usize| check_limit(what, count.try_into().unwrap_or(usize::MAX), max);
    if let Some(job) = &mut mode.replicated_job {
        let concurrent = *job.max_concurrent.get_or_insert(1);
        let total = *job.total_completions.get_or_insert(concurrent);
        check("completions of a job", total, MAX_COMPLETIONS)?;
    } else if global_modes == 0 {
        let replicas = *mode.replicated.get_or_insert_default().replicas.get_or_insert(1);
        check("replicas", replicas, MAX_REPLICAS)?;
    }
    Ok(())
}

/// The number of slots of a mode that is filled in; `None` if it is global.
pub(super) fn slot_count(mode: &ServiceMode) -> Option<u64> {
    let replicas = mode.replicated.as_ref().and_then(|mode| mode.replicas);
    replicas.or_else(|| mode.replicated_job.as_ref()?.total_completions)
}

fn is_job(mode: &ServiceMode) -> bool {
    mode.replicated_job.is_some() || mode.global_job.is_some()
}

/// Warns about a time limit without effect. It is not refused, since stored services may have the label.
#[must_use]
pub fn time_limit_warning(spec: &ServiceSpec) -> Option<String> {
    let is_on_container = spec.task_template.container_spec.labels.contains_key(TIMEOUT_LABEL);
    let is_on_service = spec.labels.get(TIMEOUT_LABEL).is_some_and(|limit| !limit.is_empty());
    let has_effect = is_on_service && is_job(&spec.mode);
    ((is_on_container || is_on_service) && !has_effect)
        .then(|| format!("{TIMEOUT_LABEL} has no effect here: it must be a service label of a job"))
}

pub(super) fn parse_job(spec: &ServiceSpec) -> Result<Option<Job>, CommandError> {
    let replicated = spec.mode.replicated_job.as_ref();
    let is_job = is_job(&spec.mode);
    let cron = spec.labels.get(CRON_LABEL);
    if let Some(cron) = cron {
        Schedule::parse(cron).map_err(|reason| invalid_value(CRON_LABEL, cron, &reason))?;
        if !is_job {
            return Err(invalid_value(CRON_LABEL, cron, "it needs a job mode"));
        }
    }

    // An empty label is how a variable or an override file removes the limit.
    let limit = spec
        .labels
        .get(TIMEOUT_LABEL)
        .filter(|limit| is_job && !limit.is_empty());
    let timeout_ms = limit.map(String::as_str).map(parse_time_limit).transpose()?;

    Ok(is_job.then(|| Job {
        max_concurrent: replicated.and_then(|job| job.max_concurrent).unwrap_or(0),
        cron: cron.cloned(),
        timeout_ms,
    }))
}

/// In milliseconds.
fn parse_time_limit(label: &str) -> Result<u64, CommandError> {
    let nanos = nanoseconds(label).filter(|nanos| *nanos > 0);
    let millis = nanos.map(|nanos| nanos.unsigned_abs().div_ceil(1_000_000));
    millis.ok_or_else(|| invalid_value(TIMEOUT_LABEL, label, "expected a positive duration such as 1h"))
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
