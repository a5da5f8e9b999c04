//! API handlers that protect a project, and that report the projects of the cluster which this host has left.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State as Shared};
use axum::routing::{get, post};
use berth_cluster_model::State;
use berth_cluster_model::services::protection;
use berth_wire::stacks::FormerStacks;
use serde_json::Value;

use super::{ApiResult, InCluster, json_response};
use crate::cluster::Cluster;
use crate::identity::former_stacks;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/stacks/{name}/protection", post(protect).delete(unprotect))
        .route("/berth/former/stacks", get(list_former_stacks))
}

async fn protect(InCluster(joined): InCluster, Path(project): Path<String>) -> ApiResult {
    let decide = |state: &State| protection::protect(state, &project);
    joined.store.commit_guarded(&decide).await?;
    tracing::info!(project, "a project is protected");
    json_response(&Value::Null)
}

async fn unprotect(Shared(cluster): Shared<Arc<Cluster>>, Path(project): Path<String>) -> ApiResult {
    cluster.unprotect_former(&project).await?;
    let Some(joined) = cluster.joined() else {
        return json_response(&Value::Null);
    };
    joined.identity.require_not_cloned()?;

    // A write would count as a change of services, although nothing has changed.
    let view = joined.store.confirmed_services_view().await?;
    if view.services.protections.contains_key(&project) {
        let decide = |state: &State| Ok(protection::unprotect(state, &project));
        joined.store.commit_guarded(&decide).await?;
        tracing::warn!(project, "a project is no longer protected");
    }
    json_response(&Value::Null)
}

/// Has none while the host is in a cluster, to which its address then leads.
async fn list_former_stacks(Shared(cluster): Shared<Arc<Cluster>>) -> ApiResult {
    if cluster.joined().is_some() {
        return json_response(&FormerStacks::default());
    }
    let former = former_stacks::read(&cluster.dir)?;
    json_response(&FormerStacks {
        protected: former.protected.projects(),
        stacks: former.stacks,
    })
}
