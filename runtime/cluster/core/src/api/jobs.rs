//! The API handler that runs a scheduled job now.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use berth_cluster_model::State;
use berth_cluster_model::services::jobs::runs::run_now;
use berth_wire::jobs::BegunRun;

use super::{ApiResult, InCluster, json_response};
use crate::cluster::Cluster;
use crate::identity::machine::now_nanos;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/services/{id}/run", post(run))
}

async fn run(InCluster(joined): InCluster, Path(reference): Path<String>) -> ApiResult {
    // A conflict repeats the decision, and the last one is committed.
    let decided = AtomicU64::default();
    let decide = |state: &State| {
        let (iteration, transaction) = run_now(state, &reference, now_nanos())?;
        decided.store(iteration, Ordering::Relaxed);
        Ok(transaction)
    };
    joined.store.commit_guarded(&decide).await?;

    let iteration = decided.load(Ordering::Relaxed);
    json_response(&BegunRun { iteration })
}
