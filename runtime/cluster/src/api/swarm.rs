//! `docker swarm init`, `join`, `join-token` and `leave`, which `berth up`, `join` and `leave` use too.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query, State};
use berth_wire::cluster::{Availability, HostSettings};
use berth_wire::network::NetworkSetting;
use http::{Method, Uri};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ApiResult, BoolQueryParam, ForceQuery, InCluster, json_response, parse};
use crate::cluster::Cluster;
use crate::error::ClusterError;

pub(super) async fn init(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    let request: Value = parse(&body)?;
    let text = |name: &str| request[name].as_str().unwrap_or_default();
    if request["AutoLockManagers"] == true {
        return Err(ClusterError::bad_request("--autolock is not supported"));
    }
    let network = Option::<NetworkSetting>::deserialize(&request["BerthNetwork"])
        .map_err(|error| ClusterError::bad_request(format!("invalid BerthNetwork: {error}")))?;
    let id = cluster
        .create_cluster(text("ListenAddr"), text("AdvertiseAddr"), network.as_ref())
        .await?;
    set_availability(&cluster, &request).await?;
    json_response(&id)
}

pub(super) async fn join(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    let response = json_response(&cluster.join(&parse(&body)?).await?);
    set_availability(&cluster, &parse(&body)?).await?;
    response
}

/// Applies `--availability` to a host that has just joined.
async fn set_availability(cluster: &Cluster, request: &Value) -> Result<(), ClusterError> {
    let wanted = Availability::deserialize(&request["Availability"]).unwrap_or_default();
    let Some(joined) = cluster.joined().filter(|_| wanted != Availability::Active) else {
        return Ok(());
    };
    let change = |settings: &mut HostSettings| std::mem::replace(&mut settings.availability, wanted) != wanted;
    let changed = joined.store.change_settings(&joined.identity.id, None, change).await;
    changed
        .map_err(|error| ClusterError::unavailable(format!("the host is in the cluster, but may be active: {error}")))
}

pub(super) async fn leave(State(cluster): State<Arc<Cluster>>, Query(query): Query<ForceQuery>) -> ApiResult {
    json_response(&json!({ "Notes": cluster.leave(query.force.0).await? }))
}

pub(super) async fn inspect(State(cluster): State<Arc<Cluster>>, _: InCluster) -> ApiResult {
    let token = cluster.issue_join_token(false).await?;
    json_response(&json!({
        "ID": "berth", "Version": { "Index": 1 }, "CreatedAt": "0001-01-01T00:00:00Z", "UpdatedAt": "0001-01-01T00:00:00Z",
        "Spec": { "Name": "default", "Labels": {}, "Orchestration": {}, "Raft": {}, "Dispatcher": {}, "CAConfig": {},
            "TaskDefaults": {}, "EncryptionConfig": { "AutoLockManagers": false } },
        // Berth does not distinguish workers from managers.
        "JoinTokens": { "Worker": token, "Manager": token },
    }))
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct UpdateQuery {
    rotate_worker_token: BoolQueryParam,
    rotate_manager_token: BoolQueryParam,
}

/// Handles a swarm update. Only join token rotation has an effect.
pub(super) async fn update(
    State(cluster): State<Arc<Cluster>>,
    _: InCluster,
    Query(query): Query<UpdateQuery>,
) -> ApiResult {
    if query.rotate_worker_token.0 || query.rotate_manager_token.0 {
        cluster.issue_join_token(true).await?;
    }
    json_response(&())
}

pub(super) async fn rotate_ca(State(cluster): State<Arc<Cluster>>, _: InCluster) -> ApiResult {
    json_response(&cluster.rotate_ca().await?)
}

pub(super) async fn get_ca_mismatch_advice(InCluster(joined): InCluster) -> ApiResult {
    json_response(&joined.ca_mismatch_advice().await)
}

/// Handles the unsupported Swarm routes: services, tasks, secrets and configs.
pub(super) async fn reject_unsupported_route(_: InCluster, method: Method, uri: Uri) -> ClusterError {
    let segments: Vec<_> = uri.path().split('/').skip(1).collect();
    match segments[..] {
        // Return 404 for lookups, because `docker inspect NAME` tries each object type and aborts on any other error.
        [kind, name] if method == Method::GET => {
            let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
            ClusterError::NotFound(format!("{} {name} not found", kind.trim_end_matches('s')))
        }
        _ => ClusterError::NotImplemented(format!("Swarm's {} are not supported yet", segments[0])),
    }
}
