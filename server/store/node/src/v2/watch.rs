//! v2 watches: the response headers are sent immediately, then each event as one line in its own HTTP chunk.

use crate::api::AppState;
use crate::api::auth::WatchPermissionCheck;
use crate::api::body::Body;
use crate::api::error::KeysError;
use crate::api::feed_body::FeedBody;
use crate::api::watch_body::{WatchBody, WatchFormat};
use crate::budget::ConnectionClass;
use crate::http::timeouts::ConnectionState;
use crate::metrics::Metrics;
use crate::requests::{WatchRequest, WatchResponse};
use crate::v2::keys::KeysResponse;
use berth_store::StoreError;
use http::StatusCode;
use std::sync::Arc;

/// A stream that may replay more events than this waits for a slot of [`AppState::replays`].
const MAX_CHEAP_REPLAY_EVENTS: u64 = 16;

/// What the response to a watch has.
pub(crate) enum Content {
    Events,
    /// The events of all but the private keys.
    PublicEvents,
    /// A host's feed, with its response body.
    Feed(Box<FeedBody>),
}

/// Opens a watch. Errors are only possible before the 200 response starts. `guard` rechecks the client's read
/// permission before each event.
pub(crate) async fn open(
    app: &AppState,
    state: &Arc<ConnectionState>,
    mut request: WatchRequest,
    guard: Option<Box<WatchPermissionCheck>>,
    content: Content,
) -> Result<KeysResponse, KeysError> {
    Metrics::add(&app.handle.shared.metrics.watch_requests, 1);
    // Count the key twice towards the connection's memory: the replica and the watch's permission check each
    // hold a copy.
    let key_memory = state.account.track_memory(2 * request.key.as_bytes().len());

    let format = WatchFormat {
        kind: request.kind,
        reports_progress: request.progress.is_some(),
        is_long_poll: !request.stream,
        omits_private_keys: matches!(content, Content::PublicEvents),
        feed: if let Content::Feed(feed) = content {
            Some(feed)
        } else {
            None
        },
    };
    // The store would end a long poll at its first event, even if the client does not get that one.
    request.stream |= format.omits_private_keys;

    let is_old = |since: u64| {
        since > 0 && app.handle.latest_state().view.index().saturating_sub(since) > MAX_CHEAP_REPLAY_EVENTS
    };
    let needs_replay_slot = request.stream
        && request.since.is_some_and(is_old)
        && state.account.connection_class() != ConnectionClass::Host;
    let _replay_slot = if needs_replay_slot {
        Some(Box::pin(app.replays.take(1)).await)
    } else {
        None
    };

    match app.handle.watch(request).await? {
        WatchResponse::Open {
            index,
            applied,
            term,
            receiver,
        } => {
            let shared = Arc::clone(&app.handle.shared);
            let body = WatchBody::new(receiver, Arc::clone(state), shared, guard, key_memory, format);
            Ok(KeysResponse {
                status: StatusCode::OK,
                index,
                raft_index: applied,
                raft_term: term,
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
