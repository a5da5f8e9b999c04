//! `GET /berth/logs`: searches the logs of all hosts, or with `local` those of this one.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::routing::get;
use berth_wire::log_search::LogSearch;
use serde::Deserialize;

use super::{ApiResult, BoolQueryParam, json_response};
use crate::caller::Limit;
use crate::cluster::Cluster;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reach {
    local: BoolQueryParam,
}

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/logs", get(search))
}

async fn search(
    State(cluster): State<Arc<Cluster>>,
    limit: Limit,
    Query(mut search): Query<LogSearch>,
    Query(reach): Query<Reach>,
) -> ApiResult {
    if let Some(projects) = limit.projects() {
        search.projects = projects.to_string();
    }

    if reach.local.0 {
        json_response(&cluster.search_own_logs(search).await)
    } else {
        json_response(&cluster.search_logs(search).await)
    }
}
