//! The routes of `berth cluster restore-quorum`.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use berth_wire::message::texts_and_remedies;
use berth_wire::operations::{QuorumOrder, Warnings};

use super::{ApiResult, InCluster, json_response, parse};
use crate::cluster::Cluster;

pub(super) async fn plan(State(cluster): State<Arc<Cluster>>, InCluster(joined): InCluster) -> ApiResult {
    json_response(&Box::pin(cluster.plan_quorum(&joined)).await?)
}

pub(super) async fn restore(
    State(cluster): State<Arc<Cluster>>,
    InCluster(joined): InCluster,
    body: Bytes,
) -> ApiResult {
    let request: QuorumOrder = parse(&body)?;
    let warnings = Box::pin(cluster.restore_quorum(&joined, &request.survivors)).await?;
    if warnings.is_empty() {
        return json_response(&());
    }
    let (warnings, remedies) = texts_and_remedies(warnings);
    json_response(&Warnings { warnings, remedies })
}
