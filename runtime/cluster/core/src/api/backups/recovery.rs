//! The routes of `berth recover`, which work outside a cluster.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::get;
use berth_wire::docker::{ProgressDetail, ProgressMessage};
use berth_wire::recovery::RecoveryRequest;

use crate::api::{ApiResult, json_response};
use crate::cluster::Cluster;
use crate::error::ClusterError;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/backups/recovery", get(progress).post(recover).delete(confirm))
}

async fn recover(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    // The parser's own message could quote the key.
    let request: RecoveryRequest =
        serde_json::from_slice(&body).map_err(|_| ClusterError::bad_request("invalid request body"))?;
    json_response(&cluster.recover(&request).await?)
}

async fn progress(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    let (status, progress) = cluster.recovery_step.borrow().clone().unzip();
    let (done, total) = progress.map(|progress| progress.bytes()).unwrap_or_default();
    json_response(&ProgressMessage {
        id: Some("recover".to_owned()),
        status,
        progress_detail: (total > 0).then_some(ProgressDetail {
            current: Some(done),
            total: Some(total),
        }),
        ..ProgressMessage::default()
    })
}

async fn confirm(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    json_response(&cluster.confirm_recovery()?)
}
