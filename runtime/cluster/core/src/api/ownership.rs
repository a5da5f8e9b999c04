//! API handler for a host that cannot read by itself what services own on it.

use axum::extract::Path;
use berth_cluster_model::services::ownership::Owned;
use berth_wire::ids::HostId;

use super::{ApiResult, InCluster, json_response};
use crate::agent::ownership::complete_view;
use crate::error::ClusterError;

pub(super) async fn inspect(InCluster(joined): InCluster, Path(host): Path<HostId>) -> ApiResult {
    let view = complete_view(&joined.store, &host).await;
    let view = view
        .ok_or_else(|| ClusterError::unavailable(format!("host {host:?}: the store has not confirmed its services")))?;
    json_response(&Owned::on_host(&view, &host))
}
