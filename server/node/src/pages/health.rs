//! `/health`: there is a leader, a quorum read succeeds in time, the disk takes what is written, no other cluster misses
//! this member, and the keys are within their quota and their memory.

use crate::budget::SHORT_REQUEST_BYTES;
use crate::metrics::{Metrics, REASONS};
use crate::v2::App;
use crate::v2::error::{Refused, allow};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use berth_wire::etcd::Health;
use http::{HeaderValue, Method, header};
use std::sync::Arc;
use std::time::Duration;

/// How long a healthy member takes at most for a quorum read; beyond, the answer is 503.
const PATIENCE: Duration = Duration::from_secs(1);

/// How long a write to the log may take on a healthy disk. Slow ones take tenths of seconds; one that hangs holds up
/// everything but reads.
const WRITE_PATIENCE_MS: u64 = 5_000;

pub(crate) async fn health(State(app): State<Arc<App>>, method: Method) -> Result<Response, Refused> {
    allow(&method, "GET")?;
    let own = &app.handle.shared.metrics;
    if let Some(reason) = trouble(&app).await {
        Metrics::add(&own.unhealthy[reason], 1);
        tracing::debug!(reason = REASONS[reason], "not healthy");
        return Err(Refused::Unhealthy);
    }
    Metrics::add(&own.healthy, 1);
    let health = Health {
        health: "true".to_owned(),
    };
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    let body = serde_json::to_string(&health).unwrap_or_default();
    Ok(([(header::CONTENT_TYPE, text)], body).into_response())
}

/// What is wrong, as a place in [`REASONS`].
async fn trouble(app: &App) -> Option<usize> {
    let own = &app.handle.shared.metrics;
    if app.handle.published().status.leader == 0 {
        return Some(0);
    }
    if !app.handle.has_room() {
        return Some(2);
    }
    if own.write_ms(app.handle.clock.now()) > WRITE_PATIENCE_MS {
        return Some(3);
    }
    if Metrics::get(&own.snapshot_failing) > 0 {
        return Some(4);
    }
    if app.handle.cluster.is_claimed() {
        return Some(5);
    }
    if is_full(app) {
        return Some(6);
    }
    let read = tokio::time::timeout(PATIENCE, app.handle.quorum_read()).await;
    (!matches!(read, Ok(Ok(Ok(()))))).then_some(1)
}

/// Whether even short writes may be refused.
fn is_full(app: &App) -> bool {
    let (shared, view) = (&app.handle.shared, &app.handle.published().view);
    shared.v3.is_full(view.v3()) || view.bytes() + SHORT_REQUEST_BYTES as u64 > shared.budget.shares.keys
}
