//! `berth machine` records, kept in the store so that every host knows how each machine was provisioned.

use axum::body::Bytes;
use axum::extract::Path;
use berth_cluster_model::keys;
use berth_sdk::{DeleteOptions, GetOptions, SdkError, SetOptions};
use berth_services::error_codes::KEY_EXISTS;
use berth_wire::cluster::{DIRECTORY, Machine};

use super::{ApiResult, InCluster, json_response, parse};
use crate::error::ClusterError;
use crate::state::ClusterStore;
use crate::state::commit::{is_conflict, write_error};

fn store_unavailable(error: &SdkError) -> ClusterError {
    ClusterError::unavailable(format!("the cluster's store: {}", error.chain()))
}

fn machine_key(name: &str) -> Result<String, ClusterError> {
    let is_name = name.starts_with(|ch: char| ch.is_ascii_alphanumeric())
        && name.chars().all(|ch| ch.is_ascii_alphanumeric() || "-.".contains(ch));
    is_name
        .then(|| keys::document_key("machines", name))
        .ok_or_else(|| ClusterError::bad_request(format!("{name:?} is not a valid machine name")))
}

pub(super) async fn list(InCluster(joined): InCluster) -> ApiResult {
    json_response(&joined.store.machines().await?)
}

pub(super) async fn add(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    json_response(&joined.store.add_machine(&parse(&body)?).await?)
}

pub(super) async fn remove(InCluster(joined): InCluster, Path(name): Path<String>) -> ApiResult {
    json_response(&joined.store.remove_machine(&name).await?)
}

impl ClusterStore {
    /// Lists all machines. Without a quorum it falls back to a local read, because operators need these
    /// records to log in to the machines during an outage.
    async fn machines(&self) -> Result<Vec<Machine>, ClusterError> {
        let directory = format!("{DIRECTORY}/machines");
        let options = |quorum| GetOptions {
            quorum,
            ..GetOptions::default()
        };
        let mut listed = self.writer.get(&directory, options(true)).await;
        if listed.as_ref().is_err_and(|error| !error.is_store_refusal()) {
            listed = self.client.get(&directory, options(false)).await;
        }
        match listed {
            Ok(response) => {
                let nodes = response.event.node.nodes.into_iter();
                Ok(nodes
                    .filter_map(|node| berth_wire::json::from_str(&node.value?).ok())
                    .collect())
            }
            Err(error) if error.is_store_refusal() => Ok(Vec::new()),
            Err(error) => Err(store_unavailable(&error)),
        }
    }

    async fn add_machine(&self, machine: &Machine) -> Result<(), ClusterError> {
        let options = SetOptions {
            prev_exist: Some(false),
            ..SetOptions::default()
        };
        let text = serde_json::to_string(machine).unwrap_or_default();
        match self.client.set(&machine_key(&machine.name)?, &text, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.store_code() == Some(KEY_EXISTS) => Err(ClusterError::conflict(format!(
                "machine {:?} already exists",
                machine.name
            ))),
            Err(error) => Err(write_error(&error)),
        }
    }

    async fn remove_machine(&self, name: &str) -> Result<(), ClusterError> {
        match self.client.delete(&machine_key(name)?, &DeleteOptions::default()).await {
            Err(error) if !is_conflict(&error) => Err(write_error(&error)),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
