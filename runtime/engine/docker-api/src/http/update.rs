//! `docker update`: changes resource limits and the restart policy.

use std::sync::Arc;

use axum::body::Body;
use berth_wire::docker::{HostConfig, UpdateResponse};
use berth_wire::task_commands::ContainerCommand;
use http::{Request, StatusCode};

use super::hosts::admit;
use super::{Api, ApiResult, body, json};

pub(crate) async fn update(api: &Arc<Api>, id: &str, request: Request<Body>) -> ApiResult {
    let wanted: HostConfig = body::read_json(request).await?;
    if !wanted.restart_policy.name.is_empty() {
        admit(api, id, ContainerCommand::SetRestartPolicy).await?;
    }
    let warnings = api.engine.containers().update(id, wanted).await?;
    let warnings: Vec<String> = warnings.into_iter().map(ToOwned::to_owned).collect();
    let warnings = Some(warnings).filter(|warnings| !warnings.is_empty());
    json(StatusCode::OK, &UpdateResponse { warnings })
}
