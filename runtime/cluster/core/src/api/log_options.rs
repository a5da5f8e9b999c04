//! API handler for `berth cluster set --log-opt`.

use axum::body::Bytes;
use berth_cluster_model::{check_log_config, keys};
use berth_wire::docker::LogConfig;
use berth_wire::transaction::{Transaction, Write};

use super::{ApiResult, InCluster, json_response, parse};
use crate::error::ClusterError;
use crate::state::commit::{CommitOutcome, unconfirmed_write_error};

/// Every new container's record repeats the options. Larger ones are refused.
const MAX_OPTIONS_BYTES: usize = 4 << 10;

/// Replaces the options. This host's next container has them.
pub(super) async fn set(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let log = LogConfig {
        driver: String::new(),
        config: parse(&body)?,
    };
    let value = json_response(&log.config)?;
    if value.len() > MAX_OPTIONS_BYTES {
        let message = format!("the log options exceed the limit of {MAX_OPTIONS_BYTES} bytes");
        return Err(ClusterError::bad_request(message));
    }
    check_log_config(&log).map_err(|error| ClusterError::bad_request(error.to_string()))?;
    let transaction = Transaction {
        conditions: Vec::new(),
        writes: vec![Write::set(keys::log_options(), value)],
    };
    match joined.store.write_for_client(&transaction).await? {
        CommitOutcome::Applied => json_response(&()),
        CommitOutcome::Rejected | CommitOutcome::Unknown => Err(unconfirmed_write_error()),
    }
}
