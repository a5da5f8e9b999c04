//! `/version`.

use crate::api::error::{RouteError, allow};
use crate::version::document;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, header};

pub(crate) async fn version(method: Method) -> Result<Response, RouteError> {
    allow(&method, "GET")?;
    let json = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, json)], document()).into_response())
}
