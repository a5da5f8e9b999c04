//! Docker's service documents.

use berth_wire::clock;
use berth_wire::grants::Projects;
use berth_wire::message::Message;
use berth_wire::network::owner::project_of;
use serde_json::{Value, json};

use super::endpoint::service_endpoint;
use super::filters::{Filters, check_names, has_labels, passes};
use super::jobs::{job_counts, job_status};
use super::progress::update_status;
use crate::schema::{CommandError, State};
use crate::services::constraints::{count_live_tasks, count_slots};
use crate::services::jobs::job_progress;
use crate::services::parse::json::without_nulls;
use crate::services::parse::{DEFAULT_GRACE_NANOS, DEFAULT_MONITOR_NANOS, DEFAULT_RESTART_DELAY_NANOS, mode_name};
use crate::services::summary::failure_message;
use crate::services::{Deployment, Service, TaskRef};

/// The response to `GET /services/ID`. Sending its spec back changes nothing, with or without `insert_defaults`.
#[must_use]
pub fn service_document(state: &State, service: &Service, insert_defaults: bool) -> Value {
    let mut spec = spec_document(&service.current);
    if insert_defaults {
        fill_in(&mut spec, defaults());
    }
    document_with(state, service, spec, None)
}

/// A service's document with this `Spec`. Only lists have the task counts, and only on request.
fn document_with(state: &State, service: &Service, spec: Value, task_counts: Option<Value>) -> Value {
    let update = update_status(state, service);
    // Only `UpdateStatus` has a text that can advise a command.
    let failure = failure_message(service, state.services.status(service)).filter(|_| update.is_some());
    let remedies = failure.as_ref().map(Message::remedies);
    without_nulls(json!({
        "ID": service.id,
        "Version": { "Index": service.generation },
        "CreatedAt": clock::render(service.created),
        "UpdatedAt": clock::render(service.updated),
        "Spec": spec,
        "PreviousSpec": service.previous.as_ref().map(spec_document),
        "Endpoint": service_endpoint(state, service),
        "UpdateStatus": update,
        "JobStatus": job_status(state, service),
        "ServiceStatus": task_counts,
        "remedies": remedies.filter(|remedies| !remedies.is_empty()),
    }))
}

/// The response to `GET /services`. `with_status` adds the numbers of desired and running tasks.
///
/// # Errors
/// If a filter is unknown.
pub fn list_services<'a>(
    state: &'a State,
    filters: &Filters,
    with_status: bool,
) -> Result<impl Iterator<Item = Value> + use<'a>, CommandError> {
    list_services_of(state, None, filters, with_status)
}

/// Like [`list_services`]. With `projects`, it has only theirs.
///
/// # Errors
/// If a filter is unknown.
pub fn list_services_of<'a>(
    state: &'a State,
    projects: Option<&Projects>,
    filters: &Filters,
    with_status: bool,
) -> Result<impl Iterator<Item = Value> + use<'a>, CommandError> {
    check_names(filters, &["id", "name", "label", "mode", "runtime"])?;
    let tasks_by_service = with_status.then(|| state.services.tasks_by_service());
    let selected: Vec<_> = state
        .services
        .live()
        .filter(|service| projects.is_none_or(|projects| projects.owns(project_of(&service.current.spec.labels))))
        .filter(|service| is_selected(filters, service))
        .collect();

    Ok(selected.into_iter().map(move |service| {
        let counts = tasks_by_service.as_ref().map(|groups| {
            let tasks = groups.get(&service.id).map(Vec::as_slice).unwrap_or_default();
            task_counts(state, service, tasks)
        });
        document_with(state, service, spec_document(&service.current), counts)
    }))
}

/// A service's `ServiceStatus`.
fn task_counts(state: &State, service: &Service, tasks: &[TaskRef<'_>]) -> Value {
    if service.is_stopped {
        let running = count_live_tasks(state, tasks.iter());
        let completed = job_progress(state, service, tasks).completed;
        return json!({ "RunningTasks": running, "DesiredTasks": 0, "CompletedTasks": completed });
    }
    job_counts(state, service, tasks).unwrap_or_else(|| {
        let slots = count_slots(state, service, tasks);
        json!({ "RunningTasks": slots.running + slots.surplus, "DesiredTasks": slots.desired, "CompletedTasks": 0 })
    })
}

fn is_selected(filters: &Filters, service: &Service) -> bool {
    let mode = mode_name(&service.current.settings);
    passes(filters, "id", |prefix| service.id.as_str().starts_with(prefix))
        && passes(filters, "name", |prefix| service.name.starts_with(prefix))
        && passes(filters, "mode", |wanted| wanted == mode)
        && has_labels(filters, service)
}

/// A spec with the fields that Swarm never omits, which clients in Python index without a check.
fn spec_document(deployment: &Deployment) -> Value {
    let mut spec = deployment.spec.json();
    fill_in(&mut spec, json!({ "Labels": {}, "TaskTemplate": { "ForceUpdate": 0 } }));
    spec
}

fn defaults() -> Value {
    let policy = json!({
        "Parallelism": 1,
        "FailureAction": "pause",
        "Monitor": DEFAULT_MONITOR_NANOS,
        "MaxFailureRatio": 0,
        "Order": "stop-first",
    });
    json!({
        "TaskTemplate": {
            "ContainerSpec": { "StopGracePeriod": DEFAULT_GRACE_NANOS, "DNSConfig": {} },
            "Resources": {},
            "RestartPolicy": { "Condition": "any", "Delay": DEFAULT_RESTART_DELAY_NANOS, "MaxAttempts": 0 },
            "Placement": {},
        },
        "UpdateConfig": policy,
        "RollbackConfig": policy,
    })
}

/// Adds the fields of `defaults` that `value` lacks, at any depth.
fn fill_in(value: &mut Value, defaults: Value) {
    if value.is_null() {
        *value = defaults;
    } else if let (Value::Object(fields), Value::Object(defaults)) = (value, defaults) {
        for (name, default) in defaults {
            fill_in(fields.entry(name).or_insert(Value::Null), default);
        }
    }
}
