//! `/berth/access/containers`: whether containers may use the keys API. It also works outside a cluster.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::get;
use berth_access::audit;
use berth_sdk::{EtcdClient, GetOptions};
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_services::key_count::KeyCount;
use berth_wire::access::CONTAINER_ACCESS_KEY;
use berth_wire::operations::{ContainerAccess, ContainerAccessChange};
use berth_wire::transaction::{Transaction, Write};
use http::HeaderMap;

use super::access_change::{MAX_ATTEMPTS, commit, read_error};
use super::{ApiResult, json_response, parse};
use crate::caller::client_of;
use crate::cluster::Cluster;
use crate::error::ClusterError;
use crate::membership::protection::DEFAULT_DIRECTORIES;
use crate::state::change_rejected_error;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/access/containers", get(show).post(change))
}

async fn show(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    let enabled = is_enabled(&cluster.current_store()).await?;
    json_response(&ContainerAccess {
        enabled,
        warnings: Vec::new(),
    })
}

/// Switches on or off whether containers may use keys in the store. Without `force`, refuses to switch it on if that
/// would expose keys that exist already.
async fn change(State(cluster): State<Arc<Cluster>>, headers: HeaderMap, body: Bytes) -> ApiResult {
    let ContainerAccessChange { enabled, force } = parse(&body)?;
    let store = cluster.current_store();
    if let Some(joined) = cluster.joined() {
        joined.identity.require_not_cloned()?;
    }
    let client = client_of(&headers);
    let audited = audit::Request::new(&client, "access.containers", if enabled { "on" } else { "off" });

    // After a conflict with another writer, decide again.
    for _ in 0..MAX_ATTEMPTS {
        let was_enabled = is_enabled(&store).await?;
        let mut transaction = Transaction::default();

        if enabled {
            transaction.writes.push(Write::set(CONTAINER_ACCESS_KEY, "on"));
            if !was_enabled && !force {
                require_no_keys(&store).await?;
            }
        } else if was_enabled {
            // Delete the key rather than write `off`, because a full store still takes deletions.
            transaction.writes.push(Write::delete(CONTAINER_ACCESS_KEY));
        }

        let is_already_off = transaction.writes.is_empty();
        if is_already_off || commit(&store, &transaction, audited).await? {
            return json_response(&ContainerAccess {
                enabled,
                warnings: Vec::new(),
            });
        }
    }
    Err(change_rejected_error())
}

async fn is_enabled(store: &EtcdClient) -> Result<bool, ClusterError> {
    let options = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    match store.get(CONTAINER_ACCESS_KEY, options).await {
        Ok(response) => Ok(response.event.node.value.as_deref() == Some("on")),
        Err(error) if error.store_code() == Some(KEY_NOT_FOUND) => Ok(false),
        Err(error) => Err(read_error(&error)),
    }
}

/// Fails if the directories that containers would get to read may have keys already.
async fn require_no_keys(store: &EtcdClient) -> Result<(), ClusterError> {
    let mut exposed = Vec::new();
    for directory in DEFAULT_DIRECTORIES {
        let count = KeyCount::read(store, directory)
            .await
            .map_err(ClusterError::unavailable)?;
        match count.v2 + count.v3 {
            0 if count.directories == 0 => {}
            0 => exposed.push(format!(
                "any hidden keys (_NAME) in the existing directory {directory}/"
            )),
            1 => exposed.push(format!("1 existing key under {directory}/")),
            count => exposed.push(format!("{count} existing keys under {directory}/")),
        }
    }
    if exposed.is_empty() {
        return Ok(());
    }
    Err(ClusterError::conflict(format!(
        "containers could read {}: move them, or pass --force",
        exposed.join(" and ")
    )))
}
