//! The `wait` endpoint: sends the headers immediately and the body when the container exits.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::ContainerWaitCondition;
use berth_wire::docker::{WaitError, WaitResponse};
use bytes::Bytes;
use futures_util::stream;
use http::StatusCode;

use super::params::Params;
use super::{Api, ApiResult, JSON_TYPE, typed_response};

pub(crate) async fn wait(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let condition = match params.get_or_empty("condition") {
        "next-exit" => ContainerWaitCondition::NextExit,
        "removed" => ContainerWaitCondition::Removed,
        _ => ContainerWaitCondition::NotRunning,
    };
    // Subscribe to the container's exit before sending the response headers. Clients call `start` once they
    // get the headers, so a quick exit could otherwise be missed.
    let waiting = api.engine.containers().wait(id, condition).await?;
    let body = stream::once(async move {
        let result = match waiting.wait_for_exit_code().await {
            Some(status_code) => WaitResponse {
                error: None,
                status_code,
            },
            None => WaitResponse {
                error: Some(WaitError {
                    message: "the engine is shutting down".to_owned(),
                }),
                status_code: -1,
            },
        };
        let mut line = serde_json::to_vec(&result).map_err(std::io::Error::other)?;
        line.push(b'\n');
        Ok::<_, std::io::Error>(Bytes::from(line))
    });
    Ok(typed_response(StatusCode::OK, JSON_TYPE, Body::from_stream(body)))
}
