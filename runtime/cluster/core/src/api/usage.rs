//! The recorded usage of all hosts, and this host's part of it.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::routing::get;
use berth_wire::usage::UsageQuery;
use serde::Deserialize;

use super::{ApiResult, json_response, parse};
use crate::caller::Limit;
use crate::cluster::Cluster;

#[derive(Debug, Deserialize)]
struct PartQuery {
    /// As JSON.
    selection: String,
}

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/usage", get(report))
        .route("/berth/usage/local", get(own_part))
}

async fn report(State(cluster): State<Arc<Cluster>>, limit: Limit, Query(query): Query<UsageQuery>) -> ApiResult {
    json_response(&cluster.usage_report(query, limit.projects()).await?)
}

async fn own_part(State(cluster): State<Arc<Cluster>>, Query(query): Query<PartQuery>) -> ApiResult {
    json_response(&cluster.own_usage(parse(&query.selection.into())?).await)
}
