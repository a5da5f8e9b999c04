//! API handlers for `berth drain --volumes`.

use std::sync::Arc;

use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use berth_scheduler::State;
use berth_scheduler::volumes::commands::{drain_progress, drain_with_volumes};

use super::{ApiResult, InCluster, json_response};
use crate::cluster::Cluster;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/drains/{host}", get(inspect).post(start))
}

async fn start(InCluster(joined): InCluster, Path(host): Path<String>) -> ApiResult {
    joined.store.wait_for_initial_sync().await;
    let id = joined.host_row(&host)?.host.id;
    let decide = |state: &State| drain_with_volumes(state, &id);
    json_response(&joined.store.commit_guarded(&decide).await?)
}

async fn inspect(InCluster(joined): InCluster, Path(host): Path<String>) -> ApiResult {
    joined.store.wait_for_initial_sync().await;
    let id = joined.host_row(&host)?.host.id;
    json_response(&drain_progress(&joined.store.snapshot(), &id))
}
