//! `GET /distribution/NAME/json`: an image's descriptor from its registry. Clients request it after a push.

use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use serde_json::json;

use super::registry::credentials;
use super::{Api, ApiResult, json as document};

pub(super) async fn inspect(api: &Arc<Api>, name: &[&str], headers: &HeaderMap) -> ApiResult {
    let name = name.join("/");
    let described = api.engine.images().inspect_in_registry(&name, credentials(headers));
    let (descriptor, platforms) = described.await?;
    document(
        StatusCode::OK,
        &json!({ "Descriptor": descriptor, "Platforms": platforms }),
    )
}
