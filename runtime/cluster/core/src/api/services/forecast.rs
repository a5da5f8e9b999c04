//! The route that plans all services of a project together. It writes and pulls nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, Query};
use berth_cluster_model::report::backups::unsaved_data;
use berth_cluster_model::report::forecast::plain::forecast_containers;
use berth_cluster_model::report::forecast::{DeployStep, forecast_project, state_before_deploy};
use berth_cluster_model::services::commands::MAX_SERVICES;
use berth_cluster_model::services::https::password;
use berth_cluster_model::{RunState, State};
use berth_futures::spawn_blocking;
use berth_wire::forecast::{Forecast, ForecastRequest, MAX_CONTAINERS, PlainDeploy, PlannedService, ProjectForecast};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::reasons::Reason;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};

use super::image::{Images, Pull};
use super::{DeployRequest, builtin_networks, docker_data, new_service_id};
use crate::api::placement::has_majority_without;
use crate::api::{ApiResult, InCluster, json_response, parse};
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::identity::machine::now;

/// Each service asks all hosts for its image. Further ones wait their turn.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

#[derive(Debug, Deserialize)]
pub(super) struct ForecastQuery {
    /// The short IDs of the plain containers that the client has seen running, separated by commas.
    running: Option<String>,
}

/// Simulates a project's deploy on a copy of the cluster state. Responds with where its tasks or plain containers
/// (those that belong to no service) would run, what each host's loss would do, and which of its data no backup has.
pub(super) async fn forecast(
    InCluster(joined): InCluster,
    Path(project): Path<String>,
    Query(query): Query<ForecastQuery>,
    body: Bytes,
) -> ApiResult {
    let request: ForecastRequest = parse(&body)?;
    if request.services.len() > MAX_SERVICES {
        return Err(ClusterError::bad_request(format!(
            "a cluster has at most {MAX_SERVICES} services"
        )));
    }

    let has_plain_containers = request.plain.is_some() || query.running.is_some();
    let view = if has_plain_containers {
        // Use the cached state: a deploy that leaves plain containers as they are must work without a quorum.
        joined.store.wait_for_initial_sync().await;
        joined.store.require_synced()?;
        joined.store.snapshot()
    } else {
        // Confirm the state with a quorum. No write follows a plan without changes, so nothing else would notice
        // that it is outdated.
        joined.store.confirmed_services_view().await?
    };
    if let Some(deploy) = request.plain {
        return Box::pin(forecast_plain(&joined, view.state.clone(), project, deploy)).await;
    }

    let prepare = move || {
        let mut state = state_before_deploy(&view, &request);
        mark_running(&mut state, &query.running.unwrap_or_default().split(',').collect());
        (Arc::new(state), request.services)
    };
    let (state, services) = spawn_blocking(prepare).await.map_err(|error| aborted(&error))?;
    // `prepare` and `simulate` are too long for the async threads. Between them, ask the hosts for the images, and
    // find the hosts without which the store has no majority.
    let (steps, quorum_critical_hosts) = tokio::join!(read_steps(&joined, &state, services), critical_hosts(&joined));
    let (steps, mut warnings): (Vec<_>, Vec<Vec<Message>>) = steps?.into_iter().unzip();
    if let (Err(error), Some(first)) = (berth_cluster_model::version::check_deploy(&state), warnings.first_mut()) {
        first.push(Message::from(error.cause()));
    }

    let simulate = move || -> ApiResult {
        let mut forecast = forecast_project(&state, &project, &steps, &quorum_critical_hosts)?;
        for (change, warnings) in forecast.changes.iter_mut().zip(warnings) {
            change.warnings = warnings
                .into_iter()
                .map(|warning| forecast.remedies.record_and_render(warning))
                .collect();
        }
        let unsaved = unsaved_data(&state, &project, &steps, &[], now());
        forecast_response(forecast, unsaved)
    };
    spawn_blocking(simulate).await.map_err(|error| aborted(&error))?
}

async fn forecast_plain(joined: &JoinedHost, mut state: State, project: String, deploy: PlainDeploy) -> ApiResult {
    if deploy.containers.len() > MAX_CONTAINERS {
        return Err(ClusterError::bad_request(format!(
            "a forecast has at most {MAX_CONTAINERS} new containers"
        )));
    }
    let (new, critical) = tokio::join!(joined.router.read_planned(&deploy), critical_hosts(joined));
    let new = new?;
    let simulate = move || {
        let known = state.containers.clone();
        let started = known
            .iter()
            .filter(|(_, container)| deploy.started.contains(container.name()));
        mark_running(&mut state, &started.map(|(id, _)| id.short()).collect());
        let removed = deploy.removed.iter().map(|id| ContainerId::new(id)).collect();
        let placement = forecast_containers(&state, &project, &new, &removed, &critical);
        forecast_response(placement, unsaved_data(&state, &project, &[], &new, now()))
    };
    spawn_blocking(simulate).await.map_err(|error| aborted(&error))?
}

fn forecast_response(mut placement: Forecast, unsaved: Vec<Message>) -> ApiResult {
    let reasons = unsaved
        .iter()
        .map(|line| line.reason().cloned().unwrap_or(Reason::Other));
    let unsaved_reasons = reasons.collect();
    let unsaved = unsaved
        .into_iter()
        .map(|line| placement.remedies.record_and_render(line))
        .collect();
    json_response(&ProjectForecast {
        placement,
        unsaved_reasons,
        unsaved,
    })
}

/// Marks containers as running in a copy of the state. The store may not say so yet, because the start of a container
/// that cannot fail over responds before its host has reported it.
fn mark_running(state: &mut State, short_ids: &BTreeSet<&str>) {
    let known = state.containers.clone();
    for id in known.keys().filter(|id| short_ids.contains(id.short())) {
        if let Some(report) = state
            .containers
            .get_mut(id)
            .and_then(|container| container.report.as_mut())
            && let Some(observed) = &mut Arc::make_mut(&mut report.value).observed
        {
            observed.run_state = RunState::Running;
        }
    }
}

fn aborted(error: &JoinError) -> ClusterError {
    ClusterError::internal("planning the project", error)
}

/// The IDs of the hosts without which the store has no majority.
async fn critical_hosts(joined: &JoinedHost) -> BTreeSet<HostId> {
    let rows = joined.host_rows_with_voter_status().await;
    let critical = rows.iter().filter(|row| !has_majority_without(&rows, &row.host.name));
    critical.map(|row| HostId::new(&row.host.id)).collect()
}

/// The steps in the order of `services`, each with its warnings.
async fn read_steps(
    joined: &Arc<JoinedHost>,
    state: &Arc<State>,
    services: Vec<PlannedService>,
) -> Result<Vec<(DeployStep, Vec<Message>)>, ClusterError> {
    let networks = builtin_networks(joined).await?;
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS));

    let mut calls = JoinSet::new();
    for (index, mut service) in services.into_iter().enumerate() {
        let request = DeployRequest::new(service.spec.take(), networks.clone())?;
        let joined = Arc::clone(joined);
        let state = Arc::clone(state);
        let permits = Arc::clone(&permits);
        calls.spawn(async move {
            let _permit = permits.acquire().await;
            let step = read_step(&joined, &state, request, &service).await.map_err(|error| {
                ClusterError::Upstream(error.status(), message!("service {}: {}", service.name, error))
            });
            (index, step)
        });
    }

    let mut steps = calls.join_all().await;
    steps.sort_by_key(|(index, _)| *index);
    steps.into_iter().map(|(_, step)| step).collect()
}

async fn read_step(
    joined: &JoinedHost,
    state: &State,
    mut request: DeployRequest,
    service: &PlannedService,
) -> Result<(DeployStep, Vec<Message>), ClusterError> {
    let parsed = request.prepare(state, &Images::unknown())?.parsed;
    docker_data::check_binds(joined, &parsed).await?;

    // Take over the stored counter, so that it does not count as a change. Forcing is a field of the step.
    let stored = state.services.live().find(|stored| stored.name == parsed.name);
    if let Some((stored, Value::Object(template))) = stored.zip(request.spec.get_mut("TaskTemplate")) {
        template.insert(
            "ForceUpdate".to_owned(),
            stored.current.spec.task_template.force_update.into(),
        );
    }

    let id = stored.map_or_else(new_service_id, |stored| Ok(stored.id.clone()))?;
    let images = request.resolve_images(joined, &id, &parsed, Pull::Never).await?;
    let step = DeployStep {
        name: service.name.clone(),
        id,
        deploy: request.prepare(state, &images)?,
        after: service.after.clone(),
        is_forced: service.is_forced,
    };

    let mut warnings = images.warnings;
    warnings.extend(password::deploy_warning(state, &step.id, &parsed.spec));
    Ok((step, warnings))
}
