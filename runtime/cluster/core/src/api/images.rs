//! The routes with which `berth compose down --rmi` finds and removes the images of a stack.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path;
use axum::routing::{get, post};
use berth_cluster_model::services::images::of_project;

use super::{ApiResult, InCluster, json_response, parse};
use crate::caller::Limit;
use crate::cluster::Cluster;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/images/{stack}", get(list))
        .route("/berth/images/{stack}/remove", post(remove))
}

async fn list(InCluster(joined): InCluster, Path(stack): Path<String>) -> ApiResult {
    let view = joined.store.services_view().await?;
    json_response(&of_project(&view, &stack))
}

async fn remove(InCluster(joined): InCluster, limit: Limit, Path(stack): Path<String>, body: Bytes) -> ApiResult {
    json_response(
        &joined
            .router
            .remove_project_images(&stack, parse(&body)?, limit.0.is_some())
            .await?,
    )
}
