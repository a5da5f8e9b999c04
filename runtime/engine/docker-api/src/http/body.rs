//! Request bodies: JSON is buffered, and archives are streamed to a blocking reader.

use std::io;

use axum::body::{Body, HttpBody as _};
use berth_engine::{ChunkReader, StallPolicy};
use bytes::{Bytes, BytesMut};
use http::{Request, header};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::error::Failure;

/// Maximum JSON body size. A create request may contain a full seccomp profile or every port.
const MAX_JSON_BYTES: usize = 16 * 1024 * 1024;

/// How long a client may stall in the middle of a JSON body while holding its buffer.
const STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Upload chunks buffered for the extractor before backpressure reaches the client.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// Reads the whole body, up to the JSON size limit.
pub(crate) async fn read_bytes(request: Request<Body>) -> Result<Bytes, Failure> {
    read_up_to(request.into_body(), MAX_JSON_BYTES).await
}

/// Reads a whole body. Fails as soon as it is known to have more than `max_bytes`.
pub(super) async fn read_up_to(mut body: Body, max_bytes: usize) -> Result<Bytes, Failure> {
    if body.size_hint().lower() > max_bytes as u64 {
        return Err(Failure::BodyTooLong(max_bytes));
    }

    let mut bytes = BytesMut::new();
    let stalled = |_| Failure::Body("no data received for a minute".to_owned());
    while let Some(frame) = tokio::time::timeout(STALL_TIMEOUT, body.frame())
        .await
        .map_err(stalled)?
    {
        let frame = frame.map_err(|error| Failure::Body(error.to_string()))?;
        let Some(chunk) = frame.data_ref() else {
            continue;
        };
        if bytes.len() + chunk.len() > max_bytes {
            return Err(Failure::BodyTooLong(max_bytes));
        }
        bytes.extend_from_slice(chunk);
    }
    Ok(bytes.freeze())
}

/// The body as a JSON document.
pub(crate) async fn read_json<T: DeserializeOwned>(request: Request<Body>) -> Result<T, Failure> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let content_type = content_type.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let content_type = content_type.unwrap_or_default();
    if content_type.split(';').next().map(str::trim) != Some("application/json") {
        return Err(Failure::ContentType(content_type));
    }
    Ok(serde_json::from_slice(&read_bytes(request).await?)?)
}

/// Adapts the request body to a blocking reader.
pub(crate) fn blocking_reader(request: Request<Body>, idle_timeout: StallPolicy) -> ChunkReader {
    let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let mut body = request.into_body();
    berth_futures::spawn(async move {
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
            // Forward data chunks and ignore HTTP trailers. Stop if the `ChunkReader` was dropped.
            if let Ok(chunk) = chunk
                && sender.send(Ok(chunk)).await.is_err()
            {
                return;
            }
        }
    });
    ChunkReader::new(chunks)
}
