//! Feeds, by which a host keeps a copy of a directory. Only Berth itself can use these routes.
//!
//! `GET /berth/feed?key=&progress=[&index=[&hash=]][&quorum=true]` streams the events after the host's position. If
//! the history does not have that position, a snapshot comes first. Events are queued while it is sent, so a slow link
//! does not outlast the history.
//!
//! `GET /berth/feed/end?key=[&index=&hash=]` is a quorum read of the index at which that copy is current.

use crate::api::body::Body;
use crate::api::error::{KeysError, request_error};
use crate::api::feed_body::{FeedBody, SNAPSHOT_LINE};
use crate::api::{ApiResponse, AppState};
use crate::http::timeouts::ConnectionState;
use crate::keys_render::render_watch_progress;
use crate::requests::{StateSnapshot, WatchKind, WatchRequest};
use crate::v2::keys::KeysResponse;
use crate::v2::watch;
use axum::extract::Query;
use berth_store::{Key, Store, code};
use berth_wire::access::Identity;
use bytes::Bytes;
use http::{StatusCode, Uri};
use serde::Deserialize;
use std::num::NonZeroU64;
use std::sync::Arc;

const FEED_PATH: &str = "/berth/feed";
const END_PATH: &str = "/berth/feed/end";

#[derive(Deserialize)]
struct Parameters {
    key: String,
    index: Option<u64>,
    /// Absent if the index is that of a listing which the host has just read.
    hash: Option<u64>,
    progress: Option<NonZeroU64>,
    #[serde(default)]
    quorum: bool,
}

impl Parameters {
    /// The host's index, if the store's history continues from its position.
    fn continued_index(&self, store: &Store) -> Option<u64> {
        let known = store.hash_at(self.index?)?;
        self.index.filter(|_| self.hash.is_none_or(|hash| hash == known))
    }
}

pub(crate) fn serves(state: &ConnectionState, uri: &Uri) -> bool {
    state.client.info.identity == Identity::Host && matches!(uri.path(), FEED_PATH | END_PATH)
}

pub(crate) async fn respond(app: &AppState, state: &Arc<ConnectionState>, uri: &Uri) -> ApiResponse {
    match try_respond(app, state, uri).await {
        Ok(success) => success.into_api_response(app),
        Err(failure) => failure.into_api_response(&app.cluster_id),
    }
}

async fn try_respond(app: &AppState, state: &Arc<ConnectionState>, uri: &Uri) -> Result<KeysResponse, KeysError> {
    let Query(given) =
        Query::<Parameters>::try_from_uri(uri).map_err(|error| request_error(code::INVALID_FORM, error))?;
    let key = Key::parse(&given.key).map_err(|error| request_error(code::INVALID_FIELD, error))?;
    if uri.path() == END_PATH {
        read_end(app, &key, &given).await
    } else {
        open(app, state, key, &given).await
    }
}

async fn quorum_snapshot(app: &AppState) -> Result<StateSnapshot, KeysError> {
    app.handle.quorum_read().await??;
    Ok(app.handle.snapshot().await?)
}

/// Opens a feed after the host's position, or with a snapshot if the history does not have that position.
async fn open(
    app: &AppState,
    state: &Arc<ConnectionState>,
    key: Key,
    given: &Parameters,
) -> Result<KeysResponse, KeysError> {
    let is_relayed = state.client.info.address.is_some();
    let mut body = Box::new(FeedBody::new(is_relayed));

    let mut index = None;
    if !given.quorum {
        index = given.continued_index(&app.handle.snapshot().await?.store);
    }
    if index.is_none() {
        // A member that is behind must not take the host's copy back.
        let store = quorum_snapshot(app).await?.store;
        index = given.continued_index(&store);
        if index.is_none() {
            let pin = state.account.pin_store_version(store.view().memory_bytes());
            body.start_with_snapshot(&store, key.clone(), pin);
            index = Some(store.index());
        }
    }

    let request = WatchRequest {
        kind: WatchKind::Feed,
        key,
        recursive: true,
        stream: true,
        since: index.map(|index| index + 1),
        progress: given.progress,
    };
    watch::open(app, state, request, None, watch::Content::Feed(body)).await
}

async fn read_end(app: &AppState, key: &Key, given: &Parameters) -> Result<KeysResponse, KeysError> {
    let StateSnapshot { store, applied, term } = quorum_snapshot(app).await?;
    let is_older_than_history = |index| index < store.index() && store.hash_at(index).is_none();
    let line = if let Some(index) = given.continued_index(&store) {
        render_watch_progress(store.last_change_after(key, index).unwrap_or(index)).into()
    } else if given.index.is_none_or(is_older_than_history) {
        render_watch_progress(store.index()).into()
    } else {
        // The copy is of another store, and no event makes it current.
        Bytes::from_static(SNAPSHOT_LINE)
    };
    Ok(KeysResponse {
        status: StatusCode::OK,
        index: store.index(),
        raft_index: applied,
        raft_term: term,
        body: Body::Full(line),
    })
}
