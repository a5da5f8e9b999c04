//! `/version`.

use crate::v2::error::{Refused, allow};
use crate::version::document;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, header};

pub(crate) async fn version(method: Method) -> Result<Response, Refused> {
    allow(&method, "GET")?;
    let json = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, json)], document()).into_response())
}
