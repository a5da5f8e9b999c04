//! Commits writes to the cluster state.

use std::time::Duration;

use berth_discovery::error_codes::{COMPARE_FAILED, KEY_EXISTS, KEY_NOT_FOUND};
use berth_scheduler::keys::document_key as key;
use berth_sdk::{EtcdClient, SdkError, SetOptions};
use berth_wire::cluster::HostDocument;
use berth_wire::transaction::Transaction;

use super::ClusterStore;
use crate::error::ClusterError;

/// How long to wait for this host's own write to appear in its cached cluster state.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitOutcome {
    /// The transaction was committed and is visible in the cached cluster state.
    Applied,
    /// One of the transaction's conditions failed, so it will never be applied.
    Rejected,
    /// The transaction may or may not have been committed.
    Unknown,
}

/// Whether a transaction was rejected because its keys changed after they were read.
pub(crate) fn is_conflict(error: &SdkError) -> bool {
    matches!(error.store_code(), Some(COMPARE_FAILED | KEY_NOT_FOUND | KEY_EXISTS))
}

/// The error for a write with an unknown outcome: a Raft leader without a quorum keeps the write in its log
/// and may commit it later.
pub(crate) fn unconfirmed_write_error() -> ClusterError {
    ClusterError::unavailable(
        "the cluster's store has not confirmed the change, which may still take effect when a majority is back: berth hosts \
         shows which hosts are silent",
    )
}

/// The error for a client whose write has failed.
pub(crate) fn write_error(error: &SdkError) -> ClusterError {
    if error.is_store_refusal() {
        ClusterError::unavailable(format!("the cluster's store: {}", error.chain()))
    } else {
        ClusterError::unavailable(format!("{} ({})", unconfirmed_write_error(), error.chain()))
    }
}

impl ClusterStore {
    /// Commits a transaction and waits until it appears in the cached cluster state.
    pub(crate) async fn write(&self, transaction: &Transaction) -> CommitOutcome {
        self.write_with(&self.writer, transaction).await
    }

    /// Like `write`, with a longer timeout: an API client would rather wait than retry.
    pub(crate) async fn write_for_client(&self, transaction: &Transaction) -> CommitOutcome {
        self.write_with(&self.client, transaction).await
    }

    async fn write_with(&self, store: &EtcdClient, transaction: &Transaction) -> CommitOutcome {
        match store.transaction(transaction).await {
            Ok(response) => {
                let visible = self
                    .wait_for_cached_state(CACHE_SYNC_TIMEOUT, |view| (view.index >= response.index).then_some(()))
                    .await;
                visible.map_or(CommitOutcome::Unknown, |()| CommitOutcome::Applied)
            }
            Err(error) => {
                tracing::debug!(error = error.chain(), "cannot write container state");
                if error.is_store_refusal() {
                    CommitOutcome::Rejected
                } else {
                    CommitOutcome::Unknown
                }
            }
        }
    }
}

/// Writes a host record. Unless `is_new`, the key must exist, so that a removed host is not recreated.
pub(crate) async fn write_host(store: &EtcdClient, host: &HostDocument, is_new: bool) -> Result<(), SdkError> {
    let text = serde_json::to_string(host).unwrap_or_default();
    let options = SetOptions {
        prev_exist: (!is_new).then_some(true),
        ..SetOptions::default()
    };
    store.set(&key("hosts", &host.id), &text, &options).await.map(drop)
}
