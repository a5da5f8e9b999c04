//! API handlers for `berth volume snapshots` and `berth volume forget`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Query;
use axum::routing::{get, post};
use berth_cluster_model::report::backups::{backup_report, history, with_excluded};
use berth_cluster_model::volumes::backups::snapshots_to_forget;
use berth_wire::backups::ForgetOrder;
use berth_wire::backups::report::RowState;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::agent::backups::saver::require_saving;
use crate::api::{ApiResult, InCluster, json_response, parse};
use crate::cluster::Cluster;
use crate::identity::machine::now;

/// A host records a new volume just after it lists it. After this time the missing record is reported.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Each listing runs restic, and read-only grants may request one. Further requests wait.
const MAX_LISTINGS: usize = 2;

static LISTINGS: Semaphore = Semaphore::const_new(MAX_LISTINGS);

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/backups/status", get(report))
        .route("/berth/backups/snapshots", get(list_snapshots))
        .route("/berth/backups/forget", post(forget))
}

async fn report(InCluster(joined): InCluster) -> ApiResult {
    let is_current = joined.store.confirm_view().await.is_some();
    joined.store.require_synced()?;
    let deadline = Instant::now() + RECORD_TIMEOUT;
    loop {
        let view = joined.store.snapshot();
        let report = backup_report(&view, now(), is_current);
        if report.rows.iter().all(|row| row.state != RowState::Unknown) || Instant::now() >= deadline {
            return json_response(&with_excluded(report, &view));
        }
        sleep(RECORD_POLL_INTERVAL).await;
    }
}

#[derive(Debug, Deserialize)]
struct HistoryQuery {
    volume: Option<String>,
}

/// Also works without a majority, which is when an operator needs to know what can be restored.
async fn list_snapshots(InCluster(joined): InCluster, Query(query): Query<HistoryQuery>) -> ApiResult {
    joined.store.confirm_view().await;
    joined.store.require_synced()?;
    let _turn = LISTINGS.acquire().await;
    let snapshots = joined.agent.repository().await?.snapshots().await?;
    json_response(&history(&joined.store.snapshot(), &snapshots, query.volume.as_deref()))
}

/// Leaves the data and the receipts to maintenance, which waits for downloads.
async fn forget(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let order: ForgetOrder = parse(&body)?;
    let repository = joined.agent.repository().await?;
    let snapshots = repository.snapshots().await?;
    let view = joined.store.confirmed_services_view().await?;
    require_saving(&view)?;
    let chosen = snapshots_to_forget(&view, &snapshots, &order)?;
    if !order.confirmed.is_empty() {
        tracing::info!(volume = order.volume, snapshots = ?order.confirmed, "forgetting snapshots");
        repository.restic.forget(&order.confirmed).await?;
    }
    json_response(&history(&view, &chosen, Some(&order.volume)))
}
