//! API handlers for `berth cluster repair`. They reach no readable document, since those are the hosts' own.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Query;
use axum::routing::get;
use berth_cluster_model::UnreadableDocument;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ApiResult, InCluster, json_response, parse};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::state::commit::{CommitOutcome, unconfirmed_write_error};
use crate::state::{Consistency, change_rejected_error, get_key};

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/unreadable", get(list))
        .route("/berth/unreadable/document", get(inspect).post(replace).delete(remove))
}

#[derive(Deserialize)]
struct Selection {
    /// Below the cluster's directory.
    key: String,
}

#[derive(Deserialize)]
struct Replacement {
    text: String,
}

fn row(document: &UnreadableDocument) -> Value {
    json!({ "key": document.name, "error": document.error.to_string() })
}

async fn list(InCluster(joined): InCluster) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    json_response(&Vec::from_iter(view.unreadable.values().map(|document| row(document))))
}

async fn inspect(InCluster(joined): InCluster, Query(selection): Query<Selection>) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    let document = view.find_unreadable(&selection.key)?;

    let call = get_key(&document.store_key(), Consistency::Quorum);
    let stored = joined.store.client.send(&call).await;
    let stored = stored.map_err(|failures| ClusterError::unavailable(failures.into_error().chain()))?;

    let mut row = row(document);
    row["text"] = stored.event.node.value.into();
    json_response(&row)
}

async fn replace(InCluster(joined): InCluster, Query(selection): Query<Selection>, body: Bytes) -> ApiResult {
    let Replacement { text } = parse(&body)?;
    repair(&joined, &selection.key, Some(&text)).await
}

async fn remove(InCluster(joined): InCluster, Query(selection): Query<Selection>) -> ApiResult {
    repair(&joined, &selection.key, None).await
}

async fn repair(joined: &JoinedHost, key: &str, text: Option<&str>) -> ApiResult {
    let view = joined.store.confirmed_services_view().await?;
    let transaction = view.repair(key, text)?;

    match joined.store.write_ignoring_holds(&transaction).await? {
        CommitOutcome::Applied => {
            tracing::warn!(key, is_deleted = text.is_none(), "an unreadable document was repaired");
            json_response(&Value::Null)
        }
        CommitOutcome::Rejected => Err(change_rejected_error()),
        CommitOutcome::Unknown => Err(unconfirmed_write_error()),
    }
}
