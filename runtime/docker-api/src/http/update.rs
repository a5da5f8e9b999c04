//! `docker update`: changes resource limits and the restart policy.

use std::sync::Arc;

use axum::body::Body;
use berth_wire::docker::UpdateResponse;
use http::{Request, StatusCode};

use super::{Api, ApiResult, body, json};

pub(crate) async fn update(api: &Arc<Api>, id: &str, request: Request<Body>) -> ApiResult {
    let wanted = body::read_json(request).await?;
    let warnings = api.engine.containers().update(id, wanted).await?;
    let warnings: Vec<String> = warnings.into_iter().map(ToOwned::to_owned).collect();
    let warnings = Some(warnings).filter(|warnings| !warnings.is_empty());
    json(StatusCode::OK, &UpdateResponse { warnings })
}
