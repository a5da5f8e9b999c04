//! The routes with which `berth compose` asks all hosts for the sources of binds, and stores what it has decided.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path;
use axum::routing::post;
use berth_cluster_model::State;
use berth_cluster_model::deployers::{confine_binds, sees_host_path};
use berth_cluster_model::report::survey::surveyed_host;
use berth_cluster_model::services::binds::store_record;
use berth_cluster_model::volumes::evidence::has_snapshot;
use berth_wire::binds::{BindRecord, SurveyRequest, SurveyedHost};
use berth_wire::ids::HostId;
use http::Method;
use serde_json::json;
use tokio::task::JoinSet;

use super::{ApiResult, InCluster, json_response, parse};
use crate::caller::Limit;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;

/// Longer than an engine takes to read the paths. A host that has not responded by then is listed without them.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(12);

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/surveys", post(survey))
        .route("/berth/binds/{name}", post(remember))
}

async fn survey(InCluster(joined): InCluster, limit: Limit, body: Bytes) -> ApiResult {
    let mut request: SurveyRequest = parse(&body)?;
    let Some(projects) = limit.projects() else {
        return json_response(&survey_hosts(&joined, &request).await?);
    };

    // To a deployer, the hosts have nothing but what an admin has bound to its services.
    let view = joined.store.services_view().await?;
    let is_visible = |path: &String| sees_host_path(&view, projects, path);
    let asked = Vec::from_iter(request.queries().into_keys().cloned());
    request.paths.retain(|path, _| is_visible(path));
    request
        .trees
        .retain(|path, query| is_visible(path) && (query.successor.is_empty() || is_visible(&query.successor)));

    let mut hosts = survey_hosts(&joined, &request).await?;
    for host in hosts
        .iter_mut()
        .filter(|host| view.is_host_ready(&HostId::new(&host.id)))
    {
        for path in asked.iter().filter(|path| !is_visible(path)) {
            host.paths.entry(path.clone()).or_default();
        }
    }
    json_response(&hosts)
}

/// Asks each ready host what it has at the request's paths. Returns all hosts, sorted by name. A host that is down or
/// fails to respond is listed without paths.
pub(super) async fn survey_hosts(
    joined: &JoinedHost,
    request: &SurveyRequest,
) -> Result<Vec<SurveyedHost>, ClusterError> {
    let view = joined.store.services_view().await?;
    let paths = Arc::new(json!(request.queries()));

    let mut calls = JoinSet::new();
    for (id, host) in &view.hosts {
        let id = id.clone();
        let mut host = surveyed_host(&view, host, &request.constraints);
        let is_up = id == joined.identity.id || view.is_host_ready(&id);
        let engines = Arc::clone(&joined.engines);
        let paths = Arc::clone(&paths);
        calls.spawn(async move {
            if is_up {
                let response = engines
                    .send(&id, Method::POST, "/berth/paths", Some(&paths), SURVEY_TIMEOUT)
                    .await;
                host.is_available &= response.is_ok();
                let response = response.ok().filter(|response| response.status.is_success());
                host.paths = response.and_then(|response| response.json().ok()).unwrap_or_default();
            }
            host
        });
    }

    let mut hosts = calls.join_all().await;
    for host in &mut hosts {
        let id = HostId::new(&host.id);
        for (path, state) in host.paths.iter_mut().filter(|(_, state)| state.has_vanished) {
            state.has_snapshot = has_snapshot(&view, &id, path);
        }
    }

    hosts.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(hosts)
}

async fn remember(InCluster(joined): InCluster, limit: Limit, Path(name): Path<String>, body: Bytes) -> ApiResult {
    let record: BindRecord = parse(&body)?;
    let decide = |state: &State| {
        let mut record = record.clone();
        if limit.0.is_some() {
            confine_binds(state, &name, &mut record);
        }
        store_record(state, &name, &record)
    };
    joined.store.commit_guarded(&decide).await?;
    json_response(&json!({}))
}
