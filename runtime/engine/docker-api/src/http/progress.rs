//! Streaming JSON progress responses. An error before the first message becomes a normal HTTP error.

use std::future::Future;

use axum::body::Body;
use berth_wire::docker::{ProgressError, ProgressMessage};
use berth_wire::failure::{explained, with_full_host};
use berth_wire::message::Fragment;
use bytes::Bytes;
use futures_util::stream;
use http::StatusCode;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{ApiResult, JSON_TYPE, typed_response};
use crate::error::Failure;

/// Progress events buffered for a slow client.
pub(super) const EVENT_QUEUE_CAPACITY: usize = 64;

/// Number of digest digits to display.
const SHORT_DIGEST_LEN: usize = 12;

type OperationTask = JoinHandle<Result<(), berth_engine::Failure>>;

/// Aborts the operation whose progress is being streamed when the client disconnects.
struct AbortOnDrop(OperationTask);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Abbreviates a digest for display.
pub(super) fn short_digest(digest: &str) -> String {
    let digits = digest.strip_prefix("sha256:").unwrap_or(digest);
    digits.chars().take(SHORT_DIGEST_LEN).collect()
}

/// Runs `work` and streams its events as progress messages.
pub(super) async fn stream_progress<E: Send + 'static>(
    work: impl Future<Output = Result<(), berth_engine::Failure>> + Send + 'static,
    mut events: mpsc::Receiver<E>,
    lines: impl Fn(E) -> Vec<ProgressMessage> + Send + 'static,
) -> ApiResult {
    let mut running = AbortOnDrop(berth_futures::spawn(work));

    // The status is sent only with the first event, so that an earlier failure can still be an HTTP error.
    let Some(first) = events.recv().await else {
        let done = (&mut running.0).await.map_err(|_| Failure::Stopping)?;
        done?;
        return Ok(typed_response(StatusCode::OK, JSON_TYPE, Body::empty()));
    };

    let first = encode_json_lines(&lines(first));
    // After the last event, the stream reports a failure of the work. A state of `None` then ends it.
    let rest = stream::unfold(Some((running, events, lines)), |state| async move {
        let (mut running, mut events, lines) = state?;
        if let Some(event) = events.recv().await {
            return Some((encode_json_lines(&lines(event)), Some((running, events, lines))));
        }
        let (failure, code) = match (&mut running.0).await {
            Ok(Ok(())) => return None,
            Ok(Err(failure)) => (failure.to_message(), exit_code(&failure)),
            Err(_) => (Failure::Stopping.to_message(), None),
        };
        tracing::info!(failure = failure.text(), "image operation failed");

        let last = ProgressMessage {
            remedies: failure.remedies().into(),
            ..error_message(failure.into_text(), code)
        };
        Some((encode_json_lines(&[last]), None))
    });

    let body = stream::StreamExt::chain(stream::iter([first]), rest);
    Ok(typed_response(
        StatusCode::OK,
        JSON_TYPE,
        Body::from_stream(stream::StreamExt::map(body, Ok::<_, std::io::Error>)),
    ))
}

/// The exit code for the client after a failed build command.
fn exit_code(failure: &berth_engine::Failure) -> Option<i64> {
    if let berth_engine::Failure::Build(failure) = failure {
        failure.exit_code()
    } else {
        None
    }
}

pub(super) fn error_message(message: String, code: Option<i64>) -> ProgressMessage {
    let message = with_full_host(explained(message));
    ProgressMessage {
        error: Some(message.clone()),
        error_detail: Some(ProgressError { code, message }),
        ..ProgressMessage::default()
    }
}

/// Encodes one JSON message per line. Old clients require CRLF.
fn encode_json_lines(messages: &[impl Serialize]) -> Bytes {
    let mut bytes = Vec::new();
    for message in messages {
        // Serializing strings and numbers cannot fail.
        bytes.extend(serde_json::to_vec(message).unwrap_or_default());
        bytes.extend_from_slice(b"\r\n");
    }
    bytes.into()
}

/// A `stream` message, which clients print verbatim.
pub(super) fn stream_message(text: impl Into<String>) -> ProgressMessage {
    ProgressMessage {
        stream: Some(text.into()),
        ..ProgressMessage::default()
    }
}

/// A message with only a `status` text.
pub(super) fn status_message(text: impl Into<String>) -> ProgressMessage {
    ProgressMessage {
        status: Some(text.into()),
        ..ProgressMessage::default()
    }
}
