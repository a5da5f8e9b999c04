//! The route that says where a project runs, or where its plain containers would. It writes and pulls nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, Query};
use axum::routing::post;
use berth_cluster_model::report::backups::unsaved_data;
use berth_cluster_model::report::forecast::forecast_project;
use berth_cluster_model::report::forecast::plain::forecast_containers;
use berth_cluster_model::{RunState, State};
use berth_futures::spawn_blocking;
use berth_wire::forecast::{
    Forecast, ForecastRequest, MAX_CONTAINERS, MAX_REQUEST_BYTES, PlainDeploy, ProjectForecast,
};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message::Message;
use berth_wire::reasons::Reason;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::task::JoinError;

use super::placement::has_majority_without;
use super::{ApiResult, InCluster, json_response, parse};
use crate::caller::Limit;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    let limit = DefaultBodyLimit::max(MAX_REQUEST_BYTES);
    Router::new().route("/berth/stacks/{name}/forecast", post(forecast).layer(limit))
}

#[derive(Debug, Deserialize)]
struct ForecastQuery {
    /// The short IDs of the plain containers that the client has seen running, separated by commas.
    running: Option<String>,
}

/// Ignoring the specs of a deploy would describe the project as it runs, as if that were their forecast.
fn reject_services(project: &str, body: &Bytes) -> Result<(), ClusterError> {
    #[derive(Deserialize)]
    struct Specs {
        services: Option<Vec<IgnoredAny>>,
    }

    let Specs { services } = parse(body)?;
    if services.is_some_and(|services| !services.is_empty()) {
        return Err(ClusterError::bad_request(format!(
            "a forecast takes no services: submit them to /berth/deploys/{project} with is_dry_run"
        )));
    }
    Ok(())
}

/// Simulates a project on a copy of the cluster state. Responds with where its tasks or plain containers
/// (those that belong to no service) would run, what each host's loss would do, and which of its data no backup has.
async fn forecast(
    InCluster(joined): InCluster,
    limit: Limit,
    Path(project): Path<String>,
    Query(query): Query<ForecastQuery>,
    body: Bytes,
) -> ApiResult {
    let request: ForecastRequest = parse(&body)?;
    reject_services(&project, &body)?;
    if limit.0.is_some() && request.plain.is_some() {
        return Err(ClusterError::Forbidden(
            format!("project {project} has plain containers, and a deployer has only stacks. An admin can deploy it")
                .into(),
        ));
    }

    let has_plain_containers = request.plain.is_some() || query.running.is_some();
    let view = if has_plain_containers {
        // Use the cached state: a deploy that leaves plain containers as they are must work without a quorum.
        joined.store.wait_for_initial_sync().await;
        joined.store.require_synced()?;
        joined.store.snapshot()
    } else {
        joined.store.confirmed_services_view().await?
    };
    if let Some(deploy) = request.plain {
        return Box::pin(forecast_plain(&joined, view.state.clone(), project, deploy)).await;
    }

    let critical = critical_hosts(&joined).await;
    let simulate = move || {
        let mut state = view.state.clone();
        mark_running(&mut state, &query.running.unwrap_or_default().split(',').collect());
        let placement = forecast_project(&state, &project, &[], &critical)?;
        json_response(&with_unsaved(
            placement,
            unsaved_data(&state, &project, &[], &[], now()),
        ))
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
        json_response(&with_unsaved(
            placement,
            unsaved_data(&state, &project, &[], &new, now()),
        ))
    };
    spawn_blocking(simulate).await.map_err(|error| aborted(&error))?
}

/// Completes a forecast with the lines about data that has no backup.
pub(super) fn with_unsaved(mut placement: Forecast, unsaved: Vec<Message>) -> ProjectForecast {
    let reasons = unsaved
        .iter()
        .map(|line| line.reason().cloned().unwrap_or(Reason::Other));
    let unsaved_reasons = reasons.collect();
    let unsaved = unsaved
        .into_iter()
        .map(|line| placement.remedies.record_and_render(line))
        .collect();
    ProjectForecast {
        placement,
        unsaved_reasons,
        unsaved,
    }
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

pub(super) fn aborted(error: &JoinError) -> ClusterError {
    ClusterError::internal("planning the project", error)
}

/// The IDs of the hosts without which the store has no majority.
pub(super) async fn critical_hosts(joined: &JoinedHost) -> BTreeSet<HostId> {
    let rows = joined.host_rows_with_voter_status().await;
    let critical = rows.iter().filter(|row| !has_majority_without(&rows, &row.host.name));
    critical.map(|row| HostId::new(&row.host.id)).collect()
}
