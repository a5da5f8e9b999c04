//! Request bodies: small JSON documents as a whole, archives as a stream for a blocking reader.

use std::io;

use axum::body::Body;
use berth_engine::{ChunkReader, StallPolicy};
use bytes::{Bytes, BytesMut};
use http::{Request, header};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::error::Failure;

/// The largest JSON document: a create request may carry a whole seccomp profile, or all ports there are. Longer ones are refused.
const MAX_JSON_BYTES: usize = 16 * 1024 * 1024;

/// A client that stops in the middle of one holds its memory for this long.
const STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Pieces of an upload between the socket and the extractor; then the client waits.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// The whole body, up to the limit of a JSON document.
pub(crate) async fn bytes(request: Request<Body>) -> Result<Bytes, Failure> {
    let mut body = request.into_body();
    let mut bytes = BytesMut::new();
    let stalled = |_| Failure::Body("nothing came for a minute".to_owned());
    while let Some(frame) = tokio::time::timeout(STALL_TIMEOUT, body.frame())
        .await
        .map_err(stalled)?
    {
        let frame = frame.map_err(|error| Failure::Body(error.to_string()))?;
        let Some(chunk) = frame.data_ref() else {
            continue;
        };
        if bytes.len() + chunk.len() > MAX_JSON_BYTES {
            return Err(Failure::BodyTooLong(MAX_JSON_BYTES));
        }
        bytes.extend_from_slice(chunk);
    }
    Ok(bytes.freeze())
}

/// The body as a JSON document.
pub(crate) async fn json<T: DeserializeOwned>(request: Request<Body>) -> Result<T, Failure> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let content_type = content_type.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let content_type = content_type.unwrap_or_default();
    if content_type.split(';').next().map(str::trim) != Some("application/json") {
        return Err(Failure::ContentType(content_type));
    }
    Ok(serde_json::from_slice(&bytes(request).await?)?)
}

/// The body for a blocking reader, which waits for its client.
pub(crate) fn reader(request: Request<Body>, idle_timeout: StallPolicy) -> ChunkReader {
    let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let mut body = request.into_body();
    tokio::spawn(async move {
        loop {
            let frame = tokio::select! {
                frame = idle_timeout.wait(body.frame()) => frame,
                () = sender.closed() => return,
            };
            let gone = |error| io::Error::new(io::ErrorKind::UnexpectedEof, error);
            let chunk = match frame.and_then(|frame| frame.transpose().map_err(gone)) {
                Ok(Some(frame)) => frame.into_data(),
                Ok(None) => return,
                Err(error) => return drop(sender.send(Err(error)).await),
            };
            // Trailers say nothing here; a reader that stopped early wants no more.
            if let Ok(chunk) = chunk
                && sender.send(Ok(chunk)).await.is_err()
            {
                return;
            }
        }
    });
    ChunkReader::new(chunks)
}
