//! The labels that extend Swarm's spec, and the level at which each of them counts.

use std::collections::BTreeSet;

use berth_wire::keys_labels::is_keys_label;
use serde_json::Value;

use super::container::is_alphanumeric_or;
use super::field::{check_limit, invalid, invalid_value, unsupported};
use super::json::{entries, text};
use super::mounts::is_volume_name;
use crate::model::SINGLE_INSTANCE_LABEL;
use crate::services::ServiceError;

/// Shared volumes move together, and one move takes this many. More are refused.
const MAX_SHARED_VOLUMES: usize = 256;

/// The label of services and containers that names their stack.
pub(crate) const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The service label with a job's schedule.
pub(super) const CRON_LABEL: &str = "berth.cron";
/// The service label with the volumes of which all replicas use one copy.
pub(crate) const VOLUMES_LABEL: &str = "berth.volumes";
/// The container label with the engine's settings for which Swarm has no field.
pub(crate) const OPTIONS_LABEL: &str = "berth.options";
/// The container label with a second name for the tasks, in which `#` stands for the slot.
pub(crate) const ALIAS_LABEL: &str = "berth.alias";

const CONTAINER_LABELS: &str = "TaskTemplate.ContainerSpec.Labels";

/// Refuses the labels that would have no effect.
pub(super) fn check_labels(service: &Value, container: &Value) -> Result<(), ServiceError> {
    for (path, labels) in [("Labels", service), (CONTAINER_LABELS, container)] {
        if labels[SINGLE_INSTANCE_LABEL].is_string() {
            return Err(unsupported(&format!("{path}.{SINGLE_INSTANCE_LABEL}")));
        }
    }
    let find = |labels: &Value, names: [&'static str; 2]| names.into_iter().find(|name| labels[*name].is_string());
    let keys_label = entries(service).map(|(name, _)| name).find(|name| is_keys_label(name));
    if let Some(name) = keys_label.or(find(service, [OPTIONS_LABEL, ALIAS_LABEL])) {
        let reason = "it must be a container label (--container-label, or labels outside of deploy)";
        return Err(invalid(name, reason));
    }
    if let Some(name) = find(container, [CRON_LABEL, VOLUMES_LABEL]) {
        return Err(invalid(name, "it must be a service label (--label, or deploy.labels)"));
    }
    if let Some(alias) = container[ALIAS_LABEL].as_str()
        && (alias.is_empty() || !is_alphanumeric_or(alias, "_.-#"))
    {
        return Err(invalid_value(
            ALIAS_LABEL,
            alias,
            "expected a container name, with # for the slot",
        ));
    }
    Ok(())
}

pub(super) fn parse_shared_volumes(labels: &Value) -> Result<BTreeSet<String>, ServiceError> {
    let names = text(&labels[VOLUMES_LABEL]).split_terminator(',');
    let names: BTreeSet<String> = names.map(|name| name.trim().to_owned()).collect();
    check_limit("volumes in berth.volumes", names.len(), MAX_SHARED_VOLUMES)?;
    if let Some(name) = names.iter().find(|name| !is_volume_name(name)) {
        return Err(invalid_value(
            VOLUMES_LABEL,
            name,
            "expected volume names, separated by commas",
        ));
    }
    Ok(names)
}
