//! `GET /berth/backup`: streams a consistent snapshot in the framed backup format (`backup.rs`), encoded on the fly.
//!
//! The backup contains every write acknowledged before the request. With `?stale=true` it needs no quorum but
//! may miss recent writes.

use crate::api::error::{RouteError, require_method};
use crate::api::{AppState, X_ETCD_CLUSTER_ID};
use crate::backup::{BackupBody, BackupHeader, secrets};
use crate::budget::{ConnectionMemory, StoreVersionPin};
use crate::metrics::Metrics;
use axum::body::Body;
use axum::extract::{Extension, RawQuery, State};
use axum::response::{IntoResponse as _, Response};
use berth_futures::spawn_blocking;
use berth_store::Store;
use berth_wire::message;
use berth_wire::message::Remedy;
use bytes::Bytes;
use http::{HeaderValue, Method, header};
use http_body::Frame;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinError, JoinHandle};

/// A backup response body that holds a concurrency permit. Chunks are encoded on the blocking pool, one ahead
/// of the reader; otherwise a fast reader would monopolize the thread that serves all clients.
struct BackupStream {
    /// The source of the backup's next chunk; `None` after the last chunk.
    next: Option<NextChunk>,
    _permit: OwnedSemaphorePermit,
    _version_pin: StoreVersionPin,
}

type NextChunk = JoinHandle<Option<(Vec<u8>, BackupBody)>>;

fn spawn_next_chunk(mut body: BackupBody) -> NextChunk {
    spawn_blocking(move || Some((body.next_block()?, body)))
}

impl http_body::Body for BackupStream {
    type Data = Bytes;
    /// The encoding task is cancelled only on runtime shutdown; the client then sees a truncated backup.
    type Error = JoinError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, JoinError>>> {
        let Some(next) = &mut self.next else {
            return Poll::Ready(None);
        };
        let result = ready!(Pin::new(next).poll(context));
        self.next = None;
        Poll::Ready(result?.map(|(chunk, body)| {
            self.next = Some(spawn_next_chunk(body));
            Ok(Frame::data(chunk.into()))
        }))
    }
}

/// Starts a backup download. Without `stale=true`, it first confirms with a quorum that this member is current.
pub(crate) async fn serve_backup(
    State(app): State<Arc<AppState>>,
    Extension(account): Extension<Arc<ConnectionMemory>>,
    method: Method,
    RawQuery(query): RawQuery,
) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    let stale = match query.as_deref() {
        None | Some("" | "stale=false") => false,
        Some("stale=true") => true,
        Some(_) => {
            return Err(RouteError::InvalidParameters(
                "the only supported parameter is stale=true",
            ));
        }
    };

    let permit = Arc::clone(&app.backups).try_acquire_owned();
    let permit = permit.map_err(|_| RouteError::Unavailable("two other backups are being taken"))?;

    let take_stale = || Remedy::new("berth backup --stale FILE");
    if !stale && app.handle.check_serves_clients().is_err() {
        return Err(RouteError::NoCurrentData(message!(
            "this member has old data, as after a restore of a backup. Ask another one, or take what it has with \
             stale=true: {}",
            take_stale()
        )));
    }
    if !stale && !matches!(app.handle.quorum_read().await, Ok(Ok(()))) {
        return Err(RouteError::NoCurrentData(message!(
            "there is no quorum. To take what this member has, use stale=true: {}",
            take_stale()
        )));
    }

    let unavailable = |_| RouteError::Unavailable("the member is busy or shutting down");
    let mut snapshot = app.handle.snapshot().await.map_err(unavailable)?;
    let pin = account.pin_store_version(snapshot.store.view().memory_bytes());
    let id = format!("{:016x}", crate::random::random().unwrap_or_default());
    let encrypted = protect_secrets(&app, &mut snapshot.store, &id)
        .await
        .ok_or(RouteError::Unavailable(
            "this member cannot read cluster/ca-key.pem, which encrypts backups: ask another one",
        ))?;

    let backup_header = BackupHeader {
        id,
        encrypted,
        cluster: format!("{:x}", app.handle.identity.cluster),
        member: app.member_id.clone(),
        name: app.name.clone(),
        index: snapshot.store.index(),
        raft_index: snapshot.applied,
        term: snapshot.term,
        nodes: snapshot.store.view().len() as u64,
        v3_keys: snapshot.store.v3().key_count() as u64,
        revision: snapshot.store.v3().revision(),
        taken: u64::try_from(crate::clock::unix_time_ms() / 1_000).unwrap_or(0),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };

    Metrics::add(&app.handle.shared.metrics.backups, 1);
    tracing::info!(
        index = backup_header.index,
        raft_index = backup_header.raft_index,
        "taking a backup"
    );
    let body = Body::new(BackupStream {
        next: Some(spawn_next_chunk(BackupBody::new(backup_header, &snapshot.store))),
        _permit: permit,
        _version_pin: pin,
    });
    let content_type = HeaderValue::from_static("application/octet-stream");
    let cluster_id = (X_ETCD_CLUSTER_ID, app.cluster_id.clone());
    Ok(([(header::CONTENT_TYPE, content_type), cluster_id], body).into_response())
}

/// Removes or encrypts the secrets in the backup's copy of the store, by running [`secrets::protect_secrets`]
/// on the blocking pool.
async fn protect_secrets(app: &AppState, store: &mut Store, id: &str) -> Option<bool> {
    let (mut copy, keys, id) = (store.clone(), app.ca_keys.clone(), id.to_owned());
    let protecting = spawn_blocking(move || (secrets::protect_secrets(&mut copy, keys.as_deref(), &id), copy));
    let (encrypted, copy) = protecting.await.ok()?;
    *store = copy;
    encrypted
}
