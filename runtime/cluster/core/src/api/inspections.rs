//! The route at which a host inspects its volumes for another, which plans a restore or promotion, or reports a drain.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::post;
use berth_cluster_model::volumes::inspection::Inspections;
use berth_wire::ids::HostId;
use http::Method;
use serde_json::json;

use super::{ApiResult, json_response, parse};
use crate::agent::volumes::inspection::InspectionRequest;
use crate::cluster::{Cluster, JoinedHost};

/// Longer than a host searches its files. After that, the command continues without what it would have found.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/inspections", post(serve))
}

async fn serve(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    let request: InspectionRequest = parse(&body)?;
    json_response(&request.run(&cluster.engine_slot.wait().await).await)
}

/// Asks a host. The result is empty if that is down or fails.
pub(super) async fn inspect_on(joined: &JoinedHost, host: &HostId, request: &InspectionRequest) -> Inspections {
    if request.volumes.is_empty() || !joined.store.snapshot().is_host_ready(host) {
        return Inspections::new();
    }

    let body = json!(request);
    let sent = joined.engines.send(
        host,
        Method::POST,
        "/berth/inspections",
        Some(&body),
        INSPECTION_TIMEOUT,
    );
    match sent.await {
        Ok(response) if response.status.is_success() => response.json().unwrap_or_default(),
        Ok(_) | Err(_) => Inspections::new(),
    }
}
