//! The route from which `berth compose` learns whether a project can be a stack, and how its services are doing.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query};
use axum::routing::get;
use berth_cluster_model::report::stacks;
use berth_cluster_model::services::binds::{current_record, unreachable_volumes};
use berth_cluster_model::services::images::deployed_by_name;
use berth_wire::message::Remedies;
use berth_wire::stacks::StackStatus;
use serde::Deserialize;

use super::{ApiResult, BoolQueryParam, InCluster, json_response};
use crate::caller::Limit;
use crate::cluster::{Cluster, JoinedHost};
use crate::router::variants::host_architectures;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/stacks", get(list))
        .route("/berth/stacks/{name}", get(inspect))
}

#[derive(Debug, Deserialize)]
struct SocketQuery {
    /// The router sets it when it forwards the request.
    #[serde(default, rename = "berth-cluster")]
    is_cluster_socket: BoolQueryParam,
    /// Whether to fail without a majority, instead of reporting the last known state.
    #[serde(default)]
    quorum: BoolQueryParam,
}

async fn list(InCluster(joined): InCluster, limit: Limit, Query(query): Query<SocketQuery>) -> ApiResult {
    describe(&joined, &limit, None, &query).await
}

async fn inspect(
    InCluster(joined): InCluster,
    limit: Limit,
    Path(name): Path<String>,
    Query(query): Query<SocketQuery>,
) -> ApiResult {
    describe(&joined, &limit, Some(&name), &query).await
}

/// Responds with the status of one stack, or with `None` of all, and with what the client needs to know about this
/// host.
async fn describe(joined: &JoinedHost, limit: &Limit, stack: Option<&str>, query: &SocketQuery) -> ApiResult {
    // Wait for the store only if services may be involved. A Compose project without services must work at this host's
    // engine socket even while the store is down.
    let view = if query.quorum.0 {
        joined.store.confirmed_services_view().await?
    } else if query.is_cluster_socket.0
        || joined.store.snapshot().services.lock.is_some()
        || joined.agent.knows_stack(stack)
    {
        joined.store.services_view().await?
    } else {
        joined.store.snapshot()
    };
    let view = joined.agent.with_refused_reports(view);

    let this_host = view.hosts.get(&joined.identity.id).into_iter();
    let former_ids = this_host.flat_map(|host| berth_cluster_model::former_ids(host));

    let is_wanted = |name: &str| stack.is_none_or(|stack| stack == name) && limit.sees(Some(name));
    let protected = view.services.protections.keys();
    let protected = protected.filter(|project| is_wanted(project));

    let mut remedies = Remedies::default();
    let mut services = stacks::summaries_where(&view, &is_wanted);
    for service in &mut services {
        remedies.take_from(&mut service.remedies);
    }

    let record = stack
        .filter(|_| !query.quorum.0)
        .map(|name| current_record(&view, name));
    let unreachable = record.as_ref().map(|record| unreachable_volumes(&view, record));

    let deployer = stack.and_then(|project| limit.deployer(&view, project));
    let status = StackStatus {
        has_own_images: deployer.is_some(),
        admins_images: deployer.map(|deployer| deployer.admins_images()).unwrap_or_default(),
        host_id: joined.identity.id.to_string(),
        former_host_ids: former_ids.map(str::to_owned).collect(),
        is_cluster_socket: query.is_cluster_socket.0,
        has_network: view.network.active_range().is_some(),
        protected: protected.cloned().collect(),
        binds: record,
        unreachable_volumes: unreachable.unwrap_or_default(),
        architectures: host_architectures(&view).into_iter().map(str::to_owned).collect(),
        deployed_images: stack.map(|name| deployed_by_name(&view, name)).unwrap_or_default(),
        services,
        remedies,
    };
    json_response(&status)
}
