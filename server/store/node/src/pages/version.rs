//! The `/version` endpoint.

use crate::api::error::{RouteError, require_method};
use crate::version::version_json;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, header};

pub(crate) async fn serve_version(method: Method) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    let json = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, json)], version_json()).into_response())
}
