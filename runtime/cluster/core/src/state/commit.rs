//! Commits writes to the cluster state.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_cluster_model::CommandError;
use berth_cluster_model::keys::document_key as key;
use berth_sdk::{EtcdClient, SdkError, SetOptions};
use berth_wire::cluster::HostDocument;
use berth_wire::message;
use berth_wire::transaction::{Transaction, TransactionAnswer, Write};
use tokio::task::JoinSet;

use super::ClusterStore;
pub(crate) use super::write_errors::is_conflict;
use super::write_errors::rejection_reason;
use crate::error::ClusterError;
use crate::remedies;

/// A write of this size gets time for its upload. A smaller one keeps its client's timeout.
const LARGE_WRITE_BYTES: usize = 32 << 10;
/// Below this rate in bytes per second, a large write times out.
const MIN_UPLOAD_RATE: usize = 32 << 10;
/// How long the store may take to respond to a large write, after its upload.
const LARGE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum transactions in flight. Concurrent writes share fsyncs.
const MAX_CONCURRENT_WRITES: usize = 64;
/// After a rejected write, how long to wait for the watch to deliver the conflicting change.
pub(crate) const CONFLICT_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends a transaction. With a fixed timeout, a slow link would repeat a large one for ever.
pub(crate) async fn send_transaction(
    store: &EtcdClient,
    transaction: &Transaction,
) -> Result<TransactionAnswer, SdkError> {
    let sizes = transaction.writes.iter().map(|write| match write {
        Write::Set(write) => write.value.len(),
        Write::Delete(_) => 0,
    });
    let bytes: usize = sizes.sum();
    let upload = Duration::from_secs((bytes / MIN_UPLOAD_RATE) as u64);
    let extended = (bytes >= LARGE_WRITE_BYTES).then(|| store.clone().with_limit(LARGE_WRITE_TIMEOUT + upload));
    extended.as_ref().unwrap_or(store).transaction(transaction).await
}

/// A command's result, and the write that it depends on.
pub(crate) type Decision<T> = Result<(T, Option<Transaction>), CommandError>;

/// The outcome of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitOutcome {
    /// The transaction was committed and is visible in the cached cluster state.
    Applied,
    /// The transaction will never be applied, usually because one of its conditions failed.
    Rejected,
    /// The transaction may or may not have been committed.
    Unknown,
}

/// The error for a write with an unknown outcome: a Raft leader without a quorum keeps the write in its log
/// and may commit it later.
pub(crate) fn unconfirmed_write_error() -> ClusterError {
    ClusterError::unavailable(message!(
        "the cluster's store has not confirmed the change, which may still take effect when a majority is back. See \
         which hosts are silent: {}",
        remedies::list_hosts()
    ))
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
        ClusterError::unavailable(message!(
            "the cluster's store has not made the change ({cause}). It needs a majority of members that can write: {}",
            remedies::list_hosts()
        ))
    } else if error.is_store_refusal() {
        let reason = rejection_reason(error).unwrap_or_else(|| error.chain());
        ClusterError::unavailable(format!("the cluster's store: {reason}"))
    } else {
        ClusterError::unavailable(message!("{} ({})", unconfirmed_write_error(), error.chain()))
    }
}

impl ClusterStore {
    /// Commits a transaction and waits until it appears in the cached cluster state. If the store refuses it for
    /// another reason than a conflict, that reason goes to `write_errors`. A transaction that would change what an
    /// unreadable document holds is rejected without being sent.
    pub(crate) async fn write(&self, transaction: &Transaction) -> CommitOutcome {
        if self.snapshot().check_holds(transaction).is_err() {
            return CommitOutcome::Rejected;
        }

        self.write_with(&self.writer, transaction)
            .await
            .unwrap_or_else(|error| {
                let key = transaction.writes.first().map_or("", |write| match write {
                    Write::Set(write) => write.key.as_str(),
                    Write::Delete(write) => write.key.as_str(),
                });
                self.write_errors.record(key, &error);
                // One invalid write must not hold back the others, as an unavailable store does.
                if error.is_store_refusal() {
                    CommitOutcome::Rejected
                } else {
                    CommitOutcome::Unknown
                }
            })
    }

    /// Like `write`, but fails with that reason.
    pub(crate) async fn try_write(&self, transaction: &Transaction) -> Result<CommitOutcome, ClusterError> {
        self.snapshot().check_holds(transaction)?;
        self.write_with(&self.writer, transaction)
            .await
            .inspect_err(|error| self.write_errors.record("", error))
            .map_err(|error| write_error(&error))
    }

    /// Like `try_write`, with a longer timeout: an API client would rather wait than retry.
    pub(crate) async fn write_for_client(&self, transaction: &Transaction) -> Result<CommitOutcome, ClusterError> {
        self.snapshot().check_holds(transaction)?;
        self.write_ignoring_holds(transaction).await
    }

    /// Like `write_for_client`, for the repair of an unreadable document.
    pub(crate) async fn write_ignoring_holds(&self, transaction: &Transaction) -> Result<CommitOutcome, ClusterError> {
        self.write_with(&self.client, transaction)
            .await
            .map_err(|error| write_error(&error))
    }

    /// Whether the store could not take this host's last transaction. With full disks it still has quorum.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.refuses_writes.load(Ordering::Relaxed)
    }

    /// Whether the store has quorum and takes writes.
    pub(crate) async fn is_writable_now(&self) -> bool {
        !self.refuses_writes() && self.has_majority_now().await
    }

    /// Sends a transaction with this client. Fails if the store will never apply it, for a reason other than a
    /// conflict.
    async fn write_with(&self, store: &EtcdClient, transaction: &Transaction) -> Result<CommitOutcome, SdkError> {
        let result = send_transaction(store, transaction).await;
        let is_refused = result.as_ref().err().and_then(unavailability_cause).is_some();
        self.refuses_writes.store(is_refused, Ordering::Relaxed);
        match result {
            Ok(TransactionAnswer { index, .. }) => {
                self.write_errors.record_success();
                let visible = self.wait_for_own_write(index).await;
                Ok(visible.map_or(CommitOutcome::Unknown, |()| CommitOutcome::Applied))
            }
            Err(error) => {
                tracing::debug!(error = error.chain(), "cannot write container state");
                if rejection_reason(&error).is_some() {
                    Err(error)
                } else if error.is_store_refusal() {
                    Ok(CommitOutcome::Rejected)
                } else {
                    Ok(CommitOutcome::Unknown)
                }
            }
        }
    }
}

/// Commits independent transactions side by side. The outcomes have no particular order.
pub(crate) async fn commit_transactions(
    store: &Arc<ClusterStore>,
    transactions: Vec<Transaction>,
) -> Vec<CommitOutcome> {
    let (mut sending, mut outcomes) = (JoinSet::new(), Vec::new());
    for transaction in transactions {
        if sending.len() >= MAX_CONCURRENT_WRITES {
            outcomes.extend(
                sending
                    .join_next()
                    .await
                    .map(|outcome| outcome.unwrap_or(CommitOutcome::Unknown)),
            );
        }
        if outcomes.last() == Some(&CommitOutcome::Unknown) {
            // The store is unavailable, so drop the remaining writes. They are recomputed when a scheduler
            // next becomes leader.
            break;
        }
        let store = Arc::clone(store);
        sending.spawn(async move { store.write(&transaction).await });
    }
    outcomes.extend(sending.join_all().await);
    outcomes
}

/// Whether [`write_host`] may create the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostWrite {
    Create,
    /// The key must exist, so that a removed host is not recreated.
    Update,
}

/// Writes a host record.
pub(crate) async fn write_host(store: &EtcdClient, host: &HostDocument, mode: HostWrite) -> Result<(), SdkError> {
    let text = serde_json::to_string(host).unwrap_or_default();
    let options = SetOptions {
        prev_exist: (mode == HostWrite::Update).then_some(true),
        ..SetOptions::default()
    };
    store.set(&key("hosts", &host.id), &text, &options).await.map(drop)
}
