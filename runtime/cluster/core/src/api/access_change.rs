//! The steps that all changes by `berth access` share: reading the cluster's state, and the audited write.

use berth_access::audit;
use berth_sdk::{EtcdClient, SdkError};
use berth_wire::message;
use berth_wire::transaction::Transaction;

use crate::error::ClusterError;
use crate::remedies;
use crate::state::ClusterStore;
use crate::state::commit::{is_conflict, write_error};
use crate::state::view::QuorumView;

/// After this many conflicts with other writers, the command fails.
pub(super) const MAX_ATTEMPTS: usize = 5;

pub(super) fn read_error(error: &SdkError) -> ClusterError {
    ClusterError::unavailable(message!(
        "cannot read from a majority of the store ({}). See which hosts are silent: {}",
        error.chain(),
        remedies::list_hosts()
    ))
}

pub(super) async fn read(store: &ClusterStore) -> Result<QuorumView, ClusterError> {
    store.quorum_view().await.map_err(|error| read_error(&error))
}

/// Writes a change, and logs it if it may have taken effect. Returns false after a conflict.
pub(super) async fn commit(
    store: &EtcdClient,
    transaction: &Transaction,
    audited: audit::Request<'_>,
) -> Result<bool, ClusterError> {
    match store.transaction(transaction).await {
        Ok(response) => {
            audited.log_change("ok", Some(response.index));
            Ok(true)
        }
        Err(error) if is_conflict(&error) => Ok(false),
        Err(error) => {
            if !error.is_store_refusal() {
                audited.log_change("unknown", None);
            }
            Err(write_error(&error))
        }
    }
}
