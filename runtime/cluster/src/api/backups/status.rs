//! API handlers for `berth volume snapshots`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Query;
use axum::routing::get;
use berth_scheduler::report::backups::{BackupReport, RowState, history};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::api::{ApiResult, InCluster, json_response};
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
}

async fn report(InCluster(joined): InCluster) -> ApiResult {
    let is_current = joined.store.confirm_view().await.is_some();
    joined.store.require_synced()?;
    let deadline = Instant::now() + RECORD_TIMEOUT;
    loop {
        let view = joined.store.snapshot();
        let report = BackupReport::new(&view, now(), is_current);
        if report.rows.iter().all(|row| row.state != RowState::Unknown) || Instant::now() >= deadline {
            return json_response(&report.with_excluded(&view));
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
