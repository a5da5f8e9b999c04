//! Host information for the web UI, supplied by the `HostPages` implementation.

use crate::api::App;
use crate::api::error::{RouteError, require_method};
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, Method, header};
use std::sync::Arc;

/// All hosts with their containers.
pub(crate) async fn hosts(app: State<Arc<App>>, method: Method) -> Result<Response, RouteError> {
    page(app, Path(String::new()), method).await
}

/// Serves a path under `/berth/hosts/`. Container logs may contain secrets, so they require auth to be
/// enabled and the store's root user.
pub(crate) async fn page(
    State(app): State<Arc<App>>,
    Path(path): Path<String>,
    method: Method,
) -> Result<Response, RouteError> {
    require_method(&method, "GET,HEAD")?;
    let pages = app.host_pages.as_ref().ok_or(RouteError::NotFound)?;
    let auth_enabled = app.handle.published().view.auth().is_enabled();
    let (content_type, body) = pages.respond(&path, auth_enabled).await.ok_or(RouteError::NotFound)?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body).into_response())
}
