//! `/berth/access/containers`: whether containers may use the keys API. It also works outside a cluster.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::get;
use berth_discovery::error_codes::KEY_NOT_FOUND;
use berth_discovery::follow::{KeyValueMap, collect_values};
use berth_etcd3::kv::{RangeRequest, RangeResponse};
use berth_scheduler::Feature;
use berth_sdk::{EtcdClient, GetOptions};
use berth_wire::access::CONTAINER_ACCESS_KEY;
use berth_wire::transaction::{Transaction, Write};
use serde::Deserialize;
use serde_json::json;

use super::{ApiResult, json_response, parse};
use crate::cluster::Cluster;
use crate::error::ClusterError;
use crate::membership::protection::DEFAULT_DIRECTORIES;
use crate::state::commit::{is_conflict, write_error};
use crate::state::view::QuorumView;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    enabled: bool,
    #[serde(default)]
    force: bool,
}

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/access/containers", get(show).post(change))
}

async fn show(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    json_response(&json!({ "enabled": is_enabled(&store_of(&cluster)).await? }))
}

async fn change(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    let Change { enabled, force } = parse(&body)?;
    let store = store_of(&cluster);
    let mut transaction = Transaction {
        conditions: Vec::new(),
        writes: vec![Write::set(CONTAINER_ACCESS_KEY, if enabled { "on" } else { "off" })],
    };
    if let Some(joined) = cluster.joined() {
        joined.identity.require_not_cloned()?;
        if enabled {
            let view = QuorumView::read(&store)
                .await
                .map_err(|error| read_error(&error.chain()))?;
            Feature::Access.require(&view, "container access", &mut transaction)?;
        }
    }
    if enabled && !force && !is_enabled(&store).await? {
        require_no_keys(&store).await?;
    }
    match store.transaction(&transaction).await {
        Ok(_) => json_response(&json!({ "enabled": enabled })),
        Err(error) if is_conflict(&error) => Err(ClusterError::Conflict(
            "a host has joined meanwhile: try again".to_owned(),
        )),
        Err(error) => Err(write_error(&error)),
    }
}

fn store_of(cluster: &Cluster) -> EtcdClient {
    cluster
        .joined()
        .map_or_else(|| cluster.store.clone(), |joined| joined.store.client.clone())
}

async fn is_enabled(store: &EtcdClient) -> Result<bool, ClusterError> {
    let found = read_keys(store, CONTAINER_ACCESS_KEY).await?;
    Ok(found.get(CONTAINER_ACCESS_KEY).is_some_and(|value| value == "on"))
}

async fn require_no_keys(store: &EtcdClient) -> Result<(), ClusterError> {
    let mut exposed = Vec::new();
    for directory in DEFAULT_DIRECTORIES {
        let range = RangeRequest {
            key: format!("{directory}/").into(),
            // `0` is the byte after `/`.
            range_end: format!("{directory}0").into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let v3: RangeResponse = store
            .v3("kv/range", &range)
            .await
            .map_err(|error| read_error(&error.chain()))?;
        match v3.count.unsigned_abs() + read_keys(store, directory).await?.len() as u64 {
            0 => {}
            1 => exposed.push(format!("1 existing key under {directory}/")),
            count => exposed.push(format!("{count} existing keys under {directory}/")),
        }
    }
    if exposed.is_empty() {
        return Ok(());
    }
    Err(ClusterError::Conflict(format!(
        "containers could read {}: move them, or pass --force",
        exposed.join(" and ")
    )))
}

async fn read_keys(store: &EtcdClient, key: &str) -> Result<KeyValueMap, ClusterError> {
    let mut keys = KeyValueMap::new();
    match store
        .get(
            key,
            GetOptions {
                recursive: true,
                quorum: true,
            },
        )
        .await
    {
        Ok(response) => collect_values(response.event.node, &mut keys),
        Err(error) if error.store_code() == Some(KEY_NOT_FOUND) => {}
        Err(error) => return Err(read_error(&error.chain())),
    }
    Ok(keys)
}

fn read_error(reason: &str) -> ClusterError {
    ClusterError::unavailable(format!("cannot read the store: {reason}"))
}
