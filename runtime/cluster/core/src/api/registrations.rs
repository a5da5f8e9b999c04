//! `GET /berth/registrations`: the registrations of a grant's projects, for `berth ambassador` and `berth why`.

use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use berth_services::announce::services_directory;
use berth_services::registrations::ProjectRegistrations;
use berth_wire::cluster::host_prefix;
use berth_wire::message;

use super::{ApiResult, InCluster, json_response};
use crate::caller::Limit;
use crate::cluster::Cluster;
use crate::error::ClusterError;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/registrations", get(list))
}

async fn list(InCluster(joined): InCluster, limit: Limit) -> ApiResult {
    let host = joined.identity.host_record();
    let directory = services_directory(host_prefix(&host).unwrap_or("/services"));
    let read = ProjectRegistrations::read(&joined.store.client, &directory, limit.projects()).await;
    json_response(&read.map_err(|error| ClusterError::unavailable(message!("the store is unavailable: {}", error)))?)
}
