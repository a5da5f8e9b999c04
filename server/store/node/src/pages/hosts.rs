//! Host information for the web UI, supplied by the `HostInfoHandler` implementation.

use crate::api::AppState;
use crate::api::auth::RequestCredentials;
use crate::api::error::{RouteError, require_method};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, header};
use std::sync::Arc;

/// All hosts with their containers.
pub(crate) async fn serve_host_list(app: State<Arc<AppState>>, request: Request) -> Result<Response, RouteError> {
    serve_host_info(app, Path(String::new()), request).await
}

/// Serves a path under `/berth/hosts/`. Container logs may contain secrets, so they require a grant, or
/// authentication and the store's root user.
pub(crate) async fn serve_host_info(
    State(app): State<Arc<AppState>>,
    Path(path): Path<String>,
    request: Request,
) -> Result<Response, RouteError> {
    require_method(request.method(), "GET,HEAD")?;
    let pages = app.host_pages.as_ref().ok_or(RouteError::NotFound)?;
    let is_person = RequestCredentials::new(request.headers(), request.extensions())
        .client
        .is_person();
    let may_see_logs = is_person || app.handle.latest_state().view.auth().is_enabled();
    let (content_type, body) = pages.respond(&path, may_see_logs).await.ok_or(RouteError::NotFound)?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body).into_response())
}
