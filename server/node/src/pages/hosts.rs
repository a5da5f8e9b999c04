//! Host information for the web UI, supplied by the `HostInfoHandler` implementation.

use crate::api::AppState;
use crate::api::error::{RouteError, require_method};
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, Method, header};
use std::sync::Arc;

/// All hosts with their containers.
pub(crate) async fn serve_host_list(app: State<Arc<AppState>>, method: Method) -> Result<Response, RouteError> {
    serve_host_info(app, Path(String::new()), method).await
}

/// Serves a path under `/berth/hosts/`. Container logs may contain secrets, so they require auth to be
/// enabled and the store's root user.
pub(crate) async fn serve_host_info(
    State(app): State<Arc<AppState>>,
    Path(path): Path<String>,
    method: Method,
) -> Result<Response, RouteError> {
    require_method(&method, "GET,HEAD")?;
    let pages = app.host_pages.as_ref().ok_or(RouteError::NotFound)?;
    let auth_enabled = app.handle.latest_state().view.auth().is_enabled();
    let (content_type, body) = pages.respond(&path, auth_enabled).await.ok_or(RouteError::NotFound)?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body).into_response())
}
