//! Container filesystem routes: stat, archive download and upload, changes and export.

use std::io::{self, Write};
use std::sync::Arc;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_engine::{DiffKind, Files, StallPolicy};
use berth_wire::docker::FileChange;
use futures_util::stream;
use http::{HeaderValue, Request, Response, StatusCode, header};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::params::Params;
use super::transfer::{ChunkWriter, HangupHandle};
use super::{Api, ApiResult, body, empty_response, json, typed_response};
use crate::error::Failure;

/// Archive chunks buffered before the writer blocks on the client.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// Write buffer size for an archive.
const CHUNK_BYTES: usize = 64 * 1024;

/// Go's `os.ModeDir` bit.
const GO_MODE_DIR: u32 = 1 << 31;

/// Response header with the stat information of a path.
const PATH_STAT_HEADER: &str = "X-Docker-Container-Path-Stat";

pub(crate) async fn stat(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let (files, path) = open_files_and_parse_path(api, id, params).await?;
    let mut response = empty_response(StatusCode::OK);
    response
        .headers_mut()
        .insert(PATH_STAT_HEADER, stat_header(&files, path).await?);
    Ok(response)
}

pub(crate) async fn get(api: &Arc<Api>, id: &str, params: &Params, hangup: HangupHandle) -> ApiResult {
    let permit = api.transfers.acquire().await?;
    let (files, path) = open_files_and_parse_path(api, id, params).await?;
    let header = stat_header(&files, path).await?;
    let path = path.to_owned();
    let idle_timeout = files.stall_policy(&api.transfers);
    let mut response = archive_response((permit, idle_timeout), hangup, move |writer| {
        files.write_tar(&path, writer)
    });
    response.headers_mut().insert(PATH_STAT_HEADER, header);
    Ok(response)
}

pub(crate) async fn put(api: &Arc<Api>, id: &str, params: &Params, request: Request<Body>) -> ApiResult {
    let permit = api.transfers.acquire().await?;
    let (files, path) = open_files_and_parse_path(api, id, params).await?;
    files.check_writable(path)?;
    let keep_files = params.flag("noOverwriteDirNonDir");
    let copy_uid_gid = params.flag("copyUIDGID");
    let path = path.to_owned();
    let reader = body::blocking_reader(request, files.stall_policy(&api.transfers));
    let done = berth_futures::spawn_blocking(move || {
        let done = files.extract(&path, reader, keep_files, copy_uid_gid);
        drop(permit);
        done
    });
    done.await.map_err(|_| Failure::Stopping)??;
    Ok(empty_response(StatusCode::OK))
}

pub(crate) async fn export(api: &Arc<Api>, id: &str, hangup: HangupHandle) -> ApiResult {
    let permit = api.transfers.acquire().await?;
    // Open the container's files before responding: errors cannot be reported once the response has started.
    let files = api.engine.containers().files(id).await?;
    let idle_timeout = files.stall_policy(&api.transfers);
    let export = files.export().await?;
    let mut response = archive_response((permit, idle_timeout), hangup, move |writer| export.write(writer));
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
                DiffKind::Changed => 0,
                DiffKind::Added => 1,
                DiffKind::Deleted => 2,
            },
        })
        .collect();
    json(StatusCode::OK, &Some(changes).filter(|changes| !changes.is_empty()))
}

async fn open_files_and_parse_path<'a>(api: &Api, id: &str, params: &'a Params) -> Result<(Files, &'a str), Failure> {
    let path = params.get_or_empty("path");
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
    if path.ends_with('/') && stat.mode & GO_MODE_DIR == 0 && stat.link_target.is_empty() {
        let id = &files.container().id;
        return Err(Failure::NoSuchObject(format!(
            "Could not find the file {path} in container {id}"
        )));
    }
    let text = STANDARD.encode(serde_json::to_vec(&stat)?);
    HeaderValue::from_str(&text).map_err(|_| Failure::BadParameter {
        name: "path",
        value: String::new(),
    })
}

/// Streams an archive written by a blocking thread. On failure the body is aborted, so that the client notices.
pub(super) fn archive_response(
    (permit, idle_timeout): (OwnedSemaphorePermit, StallPolicy),
    hangup: HangupHandle,
    work: impl FnOnce(&mut dyn Write) -> Result<(), berth_engine::Failure> + Send + 'static,
) -> Response<Body> {
    let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    berth_futures::spawn_blocking(move || {
        let failed = sender.clone();
        let sender = ChunkWriter::new(sender, idle_timeout);
        let mut writer = io::BufWriter::with_capacity(CHUNK_BYTES, sender);
        let written = work(&mut writer).and_then(|()| Ok(writer.flush()?));
        if let Err(error) = written {
            tracing::debug!(%error, "an archive was not finished");
            let reason = Err(io::Error::other(error.to_string()));
            // If the client is not reading, the error cannot be queued, so close the connection.
            if let Err(TrySendError::Full(_)) = failed.try_send(reason) {
                hangup.hang_up();
            }
        }
        drop(permit);
    });
    let body = stream::unfold(chunks, |mut chunks| async move {
        let chunk = chunks.recv().await?;
        Some((chunk, chunks))
    });
    typed_response(StatusCode::OK, "application/x-tar", Body::from_stream(body))
}
