//! The timeline, and this host's part of it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::routing::get;
use berth_wire::grants::Projects;
use berth_wire::history::TimelineQuery;
use serde::Deserialize;

use super::{ApiResult, json_response};
use crate::caller::Limit;
use crate::cluster::Cluster;

#[derive(Debug, Deserialize)]
struct PartQuery {
    /// Unless it is empty, those that the asking host's caller sees.
    #[serde(default)]
    projects: String,
}

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/history", get(timeline))
        .route("/berth/history/local", get(own_part))
}

async fn timeline(State(cluster): State<Arc<Cluster>>, limit: Limit, Query(query): Query<TimelineQuery>) -> ApiResult {
    let shows_details = true;
    json_response(&cluster.timeline(query, shows_details, limit.projects()).await)
}

async fn own_part(
    State(cluster): State<Arc<Cluster>>,
    Query(query): Query<TimelineQuery>,
    Query(part): Query<PartQuery>,
) -> ApiResult {
    json_response(
        &cluster
            .own_timeline(query, Projects::from_parameter(&part.projects))
            .await,
    )
}
