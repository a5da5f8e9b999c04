//! The `/v2/stats` endpoints: `self`, `leader` and `store`.

use crate::api::error::{RouteError, require_method};
use crate::api::{AppState, role_name};
use crate::metrics::Metrics;
use crate::peers::PeerStats;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use berth_replica::Role;
use berth_wire::duration;
use berth_wire::maps::CollectMap as _;
use http::{HeaderValue, Method, header};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SelfStats {
    name: String,
    id: String,
    state: &'static str,
    start_time: String,
    leader_info: LeaderInfo,
    recv_append_request_cnt: u64,
    send_append_request_cnt: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LeaderInfo {
    leader: String,
    uptime: String,
    start_time: String,
}

/// `/v2/stats/self`: this member's state and its view of the leader's uptime.
pub(crate) async fn serve_self_stats(State(app): State<Arc<AppState>>, method: Method) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    let status = app.handle.latest_state().status;
    let cluster = &app.handle.cluster;
    let leader_changed_at = Duration::from_millis(cluster.leader_changed_at());
    let (sent, received) = cluster.append_message_counts();
    Ok(json_response(&SelfStats {
        name: app.name.clone(),
        id: app.member_id.clone(),
        state: role_name(status.role),
        start_time: app.started.to_string(),
        leader_info: LeaderInfo {
            leader: format!("{:x}", status.leader),
            uptime: duration::like_go(app.handle.clock.uptime().saturating_sub(leader_changed_at)),
            start_time: (app.started + leader_changed_at).to_string(),
        },
        recv_append_request_cnt: received,
        send_append_request_cnt: sent,
    }))
}

#[derive(Serialize)]
struct LeaderStats {
    leader: String,
    followers: BTreeMap<String, FollowerStats>,
}

#[derive(Serialize)]
struct FollowerStats {
    latency: Latency,
    counts: AppendRequestCounts,
}

/// Round-trip latency in milliseconds.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Latency {
    current: f64,
    average: f64,
    standard_deviation: f64,
    minimum: f64,
    maximum: f64,
}

#[derive(Serialize)]
struct AppendRequestCounts {
    fail: u64,
    success: u64,
}

/// The minimum latency that etcd reports before the first sample.
const UNMEASURED_MIN_LATENCY: f64 = 9_223_372_036_854_775_807.0;

impl From<PeerStats> for FollowerStats {
    fn from(stats: PeerStats) -> FollowerStats {
        FollowerStats {
            latency: Latency {
                current: stats.current,
                average: stats.average,
                standard_deviation: stats.round_trip_std_dev(),
                minimum: if stats.samples == 0 {
                    UNMEASURED_MIN_LATENCY
                } else {
                    stats.minimum
                },
                maximum: stats.maximum,
            },
            counts: AppendRequestCounts {
                fail: stats.failed,
                success: stats.sent,
            },
        }
    }
}

/// `/v2/stats/leader`: round-trip latency and append counts per follower.
pub(crate) async fn serve_leader_stats(
    State(app): State<Arc<AppState>>,
    method: Method,
) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    if app.handle.latest_state().status.role != Role::Leader {
        return Err(RouteError::NotLeader);
    }
    let links = app.handle.cluster.links();
    let followers = links.iter();
    Ok(json_response(&LeaderStats {
        leader: app.member_id.clone(),
        followers: followers
            .map(|(id, link)| (format!("{id:x}"), link.stats().into()))
            .collect_map(),
    }))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StoreStats {
    gets_success: u64,
    gets_fail: u64,
    sets_success: u64,
    sets_fail: u64,
    delete_success: u64,
    delete_fail: u64,
    update_success: u64,
    update_fail: u64,
    create_success: u64,
    create_fail: u64,
    compare_and_swap_success: u64,
    compare_and_swap_fail: u64,
    compare_and_delete_success: u64,
    compare_and_delete_fail: u64,
    expire_count: u64,
    watchers: u64,
}

/// `/v2/stats/store`: the store's write counters, plus this member's read and watch counters.
pub(crate) async fn serve_store_stats(
    State(app): State<Arc<AppState>>,
    method: Method,
) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    let stats = app.handle.latest_state().view.stats();
    let metrics = &app.handle.shared.metrics;
    Ok(json_response(&StoreStats {
        gets_success: Metrics::get(&metrics.gets),
        gets_fail: Metrics::get(&metrics.failed_gets),
        sets_success: stats.sets.success,
        sets_fail: stats.sets.fail,
        delete_success: stats.deletes.success,
        delete_fail: stats.deletes.fail,
        update_success: stats.updates.success,
        update_fail: stats.updates.fail,
        create_success: stats.creates.success,
        create_fail: stats.creates.fail,
        compare_and_swap_success: stats.swaps.success,
        compare_and_swap_fail: stats.swaps.fail,
        compare_and_delete_success: stats.compare_deletes.success,
        compare_and_delete_fail: stats.compare_deletes.fail,
        expire_count: stats.expired,
        watchers: Metrics::get(&metrics.watchers),
    }))
}

fn json_response(document: &impl Serialize) -> Response {
    let json = HeaderValue::from_static("application/json");
    let body = serde_json::to_string(document).unwrap_or_default();
    ([(header::CONTENT_TYPE, json)], body).into_response()
}
