//! Files of a container: stat, archives out of it and into it, its changes, and all of it.

use std::io::{self, Write};
use std::sync::Arc;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_engine::{DifferenceKind, Files, Patience};
use berth_wire::docker::FileChange;
use futures_util::stream;
use http::{HeaderValue, Request, Response, StatusCode, header};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::params::Params;
use super::transfer::{Hangup, PieceSender};
use super::{Api, ApiResult, body, empty, json};
use crate::error::Failure;

/// Pieces of an archive between the packer and the socket; then the packer waits for the client.
const PIECES: usize = 16;

/// Gathered before it is handed on.
const PIECE: usize = 64 * 1024;

/// The bit of Go's file modes that means a directory.
const DIRECTORY: u32 = 1 << 31;

/// What clients look for to know what is at a path.
const STAT: &str = "X-Docker-Container-Path-Stat";

pub(crate) async fn stat(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let (files, path) = named(api, id, params).await?;
    let mut response = empty(StatusCode::OK);
    response
        .headers_mut()
        .insert(STAT, stat_header(&files, path).await?);
    Ok(response)
}

pub(crate) async fn get(api: &Arc<Api>, id: &str, params: &Params, hangup: Hangup) -> ApiResult {
    let place = api.transfers.take().await?;
    let (files, path) = named(api, id, params).await?;
    let header = stat_header(&files, path).await?;
    let path = path.to_owned();
    let patience = files.patience(&api.transfers);
    let mut response = archive((place, patience), hangup, move |writer| files.pack(&path, writer));
    response.headers_mut().insert(STAT, header);
    Ok(response)
}

pub(crate) async fn put(api: &Arc<Api>, id: &str, params: &Params, request: Request<Body>) -> ApiResult {
    let place = api.transfers.take().await?;
    let (files, path) = named(api, id, params).await?;
    files.check_writable(path)?;
    let keep_files = params.flag("noOverwriteDirNonDir");
    let own = params.flag("copyUIDGID");
    let path = path.to_owned();
    let reader = body::reader(request, files.patience(&api.transfers));
    let done = tokio::task::spawn_blocking(move || {
        let done = files.extract(&path, reader, keep_files, own);
        drop(place);
        done
    });
    done.await.map_err(|_| Failure::Stopping)??;
    Ok(empty(StatusCode::OK))
}

pub(crate) async fn export(api: &Arc<Api>, id: &str, hangup: Hangup) -> ApiResult {
    let place = api.transfers.take().await?;
    // Once the answer has begun no failure can be told.
    let files = api.engine.containers().files(id).await?;
    let patience = files.patience(&api.transfers);
    let export = files.export().await?;
    let mut response = archive((place, patience), hangup, move |writer| export.write(writer));
    let kind = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

pub(crate) async fn changes(api: &Arc<Api>, id: &str) -> ApiResult {
    let changes = api.engine.containers().files(id).await?.changes().await?;
    let changes: Vec<FileChange> = changes
        .into_iter()
        .map(|change| FileChange {
            path: change.path,
            kind: match change.kind {
                DifferenceKind::Changed => 0,
                DifferenceKind::Added => 1,
                DifferenceKind::Deleted => 2,
            },
        })
        .collect();
    json(
        StatusCode::OK,
        &Some(changes).filter(|changes| !changes.is_empty()),
    )
}

async fn named<'a>(api: &Api, id: &str, params: &'a Params) -> Result<(Files, &'a str), Failure> {
    let path = params.text("path");
    if path.is_empty() || path.contains('\0') {
        return Err(Failure::BadParameter {
            name: "path",
            value: path.to_owned(),
        });
    }
    Ok((api.engine.containers().files(id).await?, path))
}

async fn stat_header(files: &Files, path: &str) -> Result<HeaderValue, Failure> {
    let stat = files.stat(path).await?;
    if path.ends_with('/') && stat.mode & DIRECTORY == 0 && stat.link_target.is_empty() {
        let id = &files.container().id;
        return Err(Failure::NoSuchThing(format!(
            "Could not find the file {path} in container {id}"
        )));
    }
    let text = STANDARD.encode(serde_json::to_vec(&stat)?);
    HeaderValue::from_str(&text).map_err(|_| Failure::BadParameter {
        name: "path",
        value: String::new(),
    })
}

/// A body that is written by a thread which may block. An archive that cannot be finished ends without its end, so that
/// the client notices.
pub(super) fn archive(
    (place, patience): (OwnedSemaphorePermit, Patience),
    hangup: Hangup,
    work: impl FnOnce(&mut dyn Write) -> Result<(), berth_engine::Failure> + Send + 'static,
) -> Response<Body> {
    let (sender, pieces) = mpsc::channel(PIECES);
    tokio::task::spawn_blocking(move || {
        let failed = sender.clone();
        let sender = PieceSender::new(sender, patience);
        let mut writer = io::BufWriter::with_capacity(PIECE, sender);
        let written = work(&mut writer).and_then(|()| Ok(writer.flush()?));
        if let Err(error) = written {
            tracing::debug!(%error, "an archive was not finished");
            let reason = Err(io::Error::other(error.to_string()));
            // A client that has gone needs no reason, and one that takes nothing gets none.
            if let Err(TrySendError::Full(_)) = failed.try_send(reason) {
                hangup.hang_up();
            }
        }
        drop(place);
    });
    let body = stream::unfold(pieces, |mut pieces| async move {
        let piece = pieces.recv().await?;
        Some((piece, pieces))
    });
    let mut response = Response::new(Body::from_stream(body));
    let kind = HeaderValue::from_static("application/x-tar");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
