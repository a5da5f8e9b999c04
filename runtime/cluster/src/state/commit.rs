//! Commits writes to the cluster state.

use std::sync::atomic::Ordering;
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

/// Why the store cannot take a write now, such as a full disk. It never applies that write.
fn unavailability_cause(error: &SdkError) -> Option<&str> {
    if let SdkError::Store { status: 503, cause, .. } = error {
        Some(cause)
    } else {
        None
    }
}

/// The error for a client whose write has failed.
pub(crate) fn write_error(error: &SdkError) -> ClusterError {
    if let Some(cause) = unavailability_cause(error) {
        ClusterError::unavailable(format!(
            "the cluster's store has not made the change ({cause}). It needs a majority of members that can write: see \
             berth hosts"
        ))
    } else if error.is_store_refusal() {
        ClusterError::unavailable(format!("the cluster's store: {}", error.chain()))
    } else {
        ClusterError::unavailable(format!("{} ({})", unconfirmed_write_error(), error.chain()))
    }
}

impl ClusterStore {
    /// Commits a transaction and waits until it appears in the cached cluster state.
    pub(crate) async fn write(&self, transaction: &Transaction) -> CommitOutcome {
        self.try_write(transaction).await.unwrap_or(CommitOutcome::Unknown)
    }

    /// Like `write`, but fails with the cause if the store cannot take the write now.
    pub(crate) async fn try_write(&self, transaction: &Transaction) -> Result<CommitOutcome, ClusterError> {
        self.write_with(&self.writer, transaction).await
    }

    /// Like `try_write`, with a longer timeout: an API client would rather wait than retry.
    pub(crate) async fn write_for_client(&self, transaction: &Transaction) -> Result<CommitOutcome, ClusterError> {
        self.write_with(&self.client, transaction).await
    }

    /// Whether the store could not take this host's last transaction. With full disks it still has quorum.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.refuses_writes.load(Ordering::Relaxed)
    }

    /// Whether the store has quorum and takes writes.
    pub(crate) async fn is_writable_now(&self) -> bool {
        !self.refuses_writes() && self.has_majority_now().await
    }

    async fn write_with(&self, store: &EtcdClient, transaction: &Transaction) -> Result<CommitOutcome, ClusterError> {
        let result = store.transaction(transaction).await;
        let is_refused = result.as_ref().err().and_then(unavailability_cause).is_some();
        self.refuses_writes.store(is_refused, Ordering::Relaxed);
        match result {
            Ok(response) => {
                let visible = self
                    .wait_for_cached_state(CACHE_SYNC_TIMEOUT, |view| (view.index >= response.index).then_some(()))
                    .await;
                Ok(visible.map_or(CommitOutcome::Unknown, |()| CommitOutcome::Applied))
            }
            Err(error) => {
                tracing::debug!(error = error.chain(), "cannot write container state");
                if is_refused {
                    Err(write_error(&error))
                } else if error.is_store_refusal() {
                    Ok(CommitOutcome::Rejected)
                } else {
                    Ok(CommitOutcome::Unknown)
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
