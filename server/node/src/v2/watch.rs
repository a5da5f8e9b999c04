//! v2 watches: the response headers are sent immediately, then each event as one line in its own HTTP chunk.

use crate::api::AppState;
use crate::api::auth::WatchPermissionCheck;
use crate::api::body::Body;
use crate::api::error::KeysError;
use crate::api::watch_body::WatchBody;
use crate::http::timeouts::ConnectionState;
use crate::metrics::Metrics;
use crate::requests::{WatchRequest, WatchResponse};
use crate::v2::keys::KeysResponse;
use berth_store::StoreError;
use http::StatusCode;
use std::sync::Arc;

/// Opens a watch. Errors are only possible before the 200 response starts.
pub(crate) async fn open(
    app: &AppState,
    state: &Arc<ConnectionState>,
    request: WatchRequest,
    guard: Option<Box<WatchPermissionCheck>>,
) -> Result<KeysResponse, KeysError> {
    Metrics::add(&app.handle.shared.metrics.watch_requests, 1);
    // Count the key twice towards the connection's memory: the replica and the watch's permission check each
    // hold a copy.
    let key = state.account.track_memory(2 * request.key.as_bytes().len());
    match app.handle.watch(request).await? {
        WatchResponse::Open {
            index,
            applied,
            term,
            receiver,
        } => {
            let shared = Arc::clone(&app.handle.shared);
            let body = WatchBody::new(receiver, Arc::clone(state), shared, guard, key);
            Ok(KeysResponse {
                status: StatusCode::OK,
                index,
                raft: (applied, term),
                body: Body::Watch(body),
            })
        }
        WatchResponse::Cleared {
            oldest,
            requested,
            index,
        } => Err(KeysError::Store(StoreError::history_cleared(oldest, requested, index))),
        WatchResponse::TooMany => Err(KeysError::TooManyWatches),
        WatchResponse::ShuttingDown => Err(KeysError::Rejected(crate::handle::AdmissionError::Stopped)),
    }
}
