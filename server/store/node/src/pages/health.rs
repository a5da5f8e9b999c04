//! `/health`: checks that there is a leader, a quorum read succeeds in time, the disk accepts writes, no
//! other cluster lists this member as its own, and the keys are within their quota and memory budget.
//! With `serializable` or `exclude`, it has the checks and responses of etcd 3.5 instead.

use super::probes::{Check, query_values};
use crate::api::AppState;
use crate::api::error::{RouteError, require_method};
use crate::member_health::{self, Fault};
use crate::metrics::{Metrics, UNHEALTHY_REASONS};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use berth_wire::etcd::Health;
use http::{HeaderValue, Method, StatusCode, Uri, header};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A quorum read slower than this fails the health check with 503.
const QUORUM_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A WAL write slower than this indicates a hung disk, which blocks everything but reads. Merely slow disks
/// take tenths of a second.
const MAX_WAL_WRITE_MS: u64 = 5_000;

pub(crate) async fn serve_health(
    State(app): State<Arc<AppState>>,
    method: Method,
    uri: Uri,
) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    let metrics = &app.handle.shared.metrics;

    let serializable = query_values(&uri, "serializable");
    let excluded = query_values(&uri, "exclude");
    if !serializable.is_empty() || !excluded.is_empty() {
        let is_local = serializable.first().is_some_and(|value| value == "true");
        return Ok(etcd3_health(&app, is_local, &excluded).await);
    }

    if let Some(reason) = unhealthy_reason(&app).await {
        Metrics::add(&metrics.unhealthy[reason], 1);
        tracing::debug!(reason = UNHEALTHY_REASONS[reason], "not healthy");
        return Err(RouteError::Unhealthy);
    }

    Metrics::add(&metrics.healthy, 1);
    let health = Health {
        health: "true".to_owned(),
    };
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    let body = serde_json::to_string(&health).unwrap_or_default();
    Ok(([(header::CONTENT_TYPE, text)], body).into_response())
}

/// Runs the checks of etcd 3.5, and responds in its format. With `is_local`, they need no leader.
async fn etcd3_health(app: &AppState, is_local: bool, excluded: &[String]) -> Response {
    let metrics = &app.handle.shared.metrics;
    let Some((reason, message)) = etcd3_failure(app, is_local, excluded).await else {
        Metrics::add(&metrics.healthy, 1);
        return r#"{"health":"true","reason":""}"#.into_response();
    };

    Metrics::add(&metrics.unhealthy[reason], 1);
    let body = serde_json::json!({"health": "false", "reason": message});
    (StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n")).into_response()
}

/// The first of etcd 3.5's checks that fails: an index into [`UNHEALTHY_REASONS`], and etcd's message.
async fn etcd3_failure(app: &AppState, is_local: bool, excluded: &[String]) -> Option<(usize, String)> {
    for (reason, alarm, is_raised) in [
        (6, "NOSPACE", is_store_full(app)),
        (2, "NOSPACE", !app.handle.has_disk_space()),
        (5, "CORRUPT", app.handle.check_serves_clients().is_err()),
    ] {
        if is_raised && !excluded.iter().any(|excluded| excluded == alarm) {
            return Some((reason, format!("ALARM {alarm}")));
        }
    }
    if !is_local && app.handle.latest_state().status.leader == 0 {
        return Some((0, "RAFT NO LEADER".to_owned()));
    }
    let read = if is_local {
        Check::SerializableRead
    } else {
        Check::LinearizableRead
    };
    Some((1, format!("RANGE ERROR:{}", read.error(app).await?)))
}

/// The first failing check, as an index into [`UNHEALTHY_REASONS`].
async fn unhealthy_reason(app: &AppState) -> Option<usize> {
    if app.handle.latest_state().status.leader == 0 {
        return Some(0);
    }
    if let Some(fault) = own_fault(app) {
        return Some(match fault {
            Fault::DiskFull => 2,
            Fault::DiskHangs => 3,
            Fault::SnapshotFails => 4,
            Fault::OtherCluster => 5,
            Fault::StoreFull => 6,
        });
    }
    let read = tokio::time::timeout(QUORUM_READ_TIMEOUT, app.handle.quorum_read()).await;
    (!matches!(read, Ok(Ok(Ok(()))))).then_some(1)
}

fn own_fault(app: &AppState) -> Option<Fault> {
    let metrics = &app.handle.shared.metrics;
    if !app.handle.has_disk_space() {
        return Some(Fault::DiskFull);
    }
    if metrics.current_wal_write_ms(app.handle.clock.now()) > MAX_WAL_WRITE_MS {
        return Some(Fault::DiskHangs);
    }
    if Metrics::get(&metrics.snapshot_failing) > 0 {
        return Some(Fault::SnapshotFails);
    }
    if app.handle.cluster.is_listed_by_foreign_cluster() {
        return Some(Fault::OtherCluster);
    }
    is_store_full(app).then_some(Fault::StoreFull)
}

/// The checks of `/health` that send nothing and count nothing, and the members that this one has not reached for
/// `min_silence`.
pub(crate) fn observe(app: &AppState, min_silence: Duration) -> member_health::Health {
    let cluster = &app.handle.cluster;
    let (links, membership) = (cluster.links(), cluster.membership());
    let mut unreachable = BTreeMap::new();
    for member in cluster.members() {
        let silence = links.get(&member.id).and_then(|link| link.down_for());
        if silence.is_some_and(|silence| silence >= min_silence) {
            // A member that has never started has no name yet.
            let name = Some(member.name).filter(|name| !name.is_empty());
            let name = name.unwrap_or_else(|| format!("{:x}", member.id));
            unreachable.insert(name, membership.is_voter(member.id));
        }
    }

    member_health::Health {
        name: app.name.clone(),
        data_dir: app.data_dir.clone(),
        has_leader: app.handle.latest_state().status.leader != 0,
        fault: own_fault(app),
        unreachable,
    }
}

/// Whether the store is so full that even small writes may be rejected.
fn is_store_full(app: &AppState) -> bool {
    let view = &app.handle.latest_state().view;
    app.handle.shared.v3.is_out_of_space(view.v3()) || !app.handle.has_memory_for_keys()
}
