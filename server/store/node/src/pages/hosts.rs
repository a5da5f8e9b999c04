//! Host information for the web UI, supplied by the `HostInfoHandler` implementation.

use super::health;
use super::probes::query_values;
use crate::api::AppState;
use crate::api::auth::RequestCredentials;
use crate::api::error::{RouteError, require_method};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, header};
use std::sync::Arc;
use std::time::Duration;

/// The path of the list of problems under `/berth/hosts/`.
const PROBLEMS_PAGE: &str = "problems";

/// What needs a person.
pub(crate) async fn serve_problems(app: State<Arc<AppState>>, request: Request) -> Result<Response, RouteError> {
    serve_host_info(app, Path(PROBLEMS_PAGE.to_owned()), request).await
}

/// What has happened since the time in the parameter `since`, or else all that the hosts remember.
pub(crate) async fn serve_history(app: State<Arc<AppState>>, request: Request) -> Result<Response, RouteError> {
    let since = match query_values(request.uri(), "since").first() {
        Some(text) => text.parse::<i64>().ok(),
        None => Some(0),
    };
    let since = since.ok_or(RouteError::InvalidParameters("since must be a time in Unix seconds"))?;
    serve_host_info(app, Path(format!("history/{since}")), request).await
}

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
    let client = RequestCredentials::new(request.headers(), request.extensions()).client;
    let may_see_logs = client.is_person() || app.handle.latest_state().view.auth().is_enabled();
    let projects = client.info.identity.projects().cloned();
    let page = match &app.host_pages {
        Some(pages) => pages.respond(&path, may_see_logs, projects.as_ref()).await,
        None if path == PROBLEMS_PAGE => own_problems(&app, may_see_logs),
        None => None,
    };
    let (content_type, body) = page.ok_or(RouteError::NotFound)?;
    Ok(([(header::CONTENT_TYPE, HeaderValue::from_static(content_type))], body).into_response())
}

/// The list of a member that has no host to speak for.
fn own_problems(app: &AppState, may_see_secrets: bool) -> Option<(&'static str, Vec<u8>)> {
    let list = (app.own_problems?)(health::observe(app, Duration::ZERO), may_see_secrets);
    Some(("application/json", serde_json::to_vec(&list).ok()?))
}
