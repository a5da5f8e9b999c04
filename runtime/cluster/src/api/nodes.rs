//! `docker node` and `berth hosts`.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use berth_wire::cluster::{Availability, HostRow, HostSettings, SettingsChange};
use serde_json::{Value, json};

use super::{ApiResult, ForceQuery, InCluster, parse, respond};
use crate::cluster::Cluster;
use crate::error::ClusterError;
use crate::state::view::host_port;

pub(super) async fn list_hosts(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    match cluster.joined() {
        Some(joined) => respond(&joined.rows_with_votes().await),
        None => respond(&json!([])),
    }
}

pub(super) async fn list(InCluster(joined): InCluster) -> ApiResult {
    respond(&Value::Array(
        joined.rows_with_votes().await.iter().map(node).collect(),
    ))
}

pub(super) async fn inspect(InCluster(joined): InCluster, Path(host): Path<String>) -> ApiResult {
    respond(&node(&joined.row(&host)?))
}

/// Removes a host that will not come back.
pub(super) async fn remove(
    State(cluster): State<Arc<Cluster>>,
    InCluster(joined): InCluster,
    Path(host): Path<String>,
    Query(query): Query<ForceQuery>,
) -> ApiResult {
    let row = joined.row(&host)?;
    if row.is_own {
        return Err(ClusterError::bad_request("this is the host itself: berth leave"));
    }
    respond(&cluster.forget(&row.host, query.force.0).await?)
}

pub(super) async fn change_host(
    InCluster(joined): InCluster,
    Path(host): Path<String>,
    body: Bytes,
) -> ApiResult {
    let (row, change): (HostRow, SettingsChange) = (joined.row(&host)?, parse(&body)?);
    let apply = |settings: &mut HostSettings| {
        settings.availability = change.availability.unwrap_or(settings.availability);
        for (name, value) in &change.labels {
            match value {
                Some(value) => settings.labels.insert(name.clone(), value.clone()),
                None => settings.labels.remove(name),
            };
        }
        change.availability.is_some()
    };
    respond(&joined.store.change_settings(&row.host.id, apply).await?)
}

/// `docker node update`, whose request has all labels.
pub(super) async fn update(InCluster(joined): InCluster, Path(host): Path<String>, body: Bytes) -> ApiResult {
    let (row, spec): (HostRow, Value) = (joined.row(&host)?, parse(&body)?);
    if spec["Role"].as_str().is_some_and(|role| role != "manager") {
        return Err(ClusterError::bad_request(
            "all hosts are managers: Berth chooses the members of the store by itself",
        ));
    }
    let availability: Availability = serde_json::from_value(spec["Availability"].clone())
        .map_err(|_| ClusterError::bad_request("the availability is active, pause or drain"))?;
    let labels = serde_json::from_value::<Option<_>>(spec["Labels"].clone())
        .map_err(|_| ClusterError::bad_request("labels have names and values that are strings"))?;
    let wanted = HostSettings {
        availability,
        labels: labels.unwrap_or_default(),
    };
    let apply = |settings: &mut HostSettings| {
        // Every request has both. One that changes nothing must not move containers, so only `berth drain` repeats a drain.
        std::mem::replace(settings, wanted.clone()).availability != wanted.availability
    };
    respond(&joined.store.change_settings(&row.host.id, apply).await?)
}

/// A host as `docker node` shows it.
fn node(row: &HostRow) -> Value {
    let host = &row.host;
    let state = if row.silent.is_none() { "ready" } else { "down" };
    json!({
        "ID": host.id, "Version": { "Index": 1 }, "CreatedAt": "0001-01-01T00:00:00Z", "UpdatedAt": "0001-01-01T00:00:00Z",
        "Spec": { "Labels": row.settings.labels, "Role": "manager", "Availability": row.settings.availability },
        "Description": {
            "Hostname": host.name, "Platform": { "Architecture": std::env::consts::ARCH, "OS": "linux" },
            "Resources": { "NanoCPUs": i64::from(host.cpus) * 1_000_000_000, "MemoryBytes": host.memory },
            "Engine": { "EngineVersion": host.version, "Labels": host.labels, "Plugins": [] }, "TLSInfo": {},
        },
        "Status": { "State": state, "Addr": host.address },
        "ManagerStatus": {
            "Reachability": if row.silent.is_none() { "reachable" } else { "unreachable" },
            "Addr": host_port(&host.address, host.port),
        },
    })
}
