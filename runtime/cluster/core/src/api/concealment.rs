//! Takes the names of other projects out of what the cluster says to a grant for some.

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::response::Response;
use berth_cluster_model::State;
use berth_cluster_model::deployers::conceal;
use berth_wire::grants::Projects;
use serde_json::Value;

/// The routes whose responses have the scheduler's words. The others return only what the projects have said or
/// stored themselves, which must stay as it is.
const WORDED_ROUTES: [&str; 7] = [
    "/tasks",
    "/berth/deploys",
    "/berth/history",
    "/berth/https",
    "/berth/problems",
    "/berth/releases",
    "/berth/stacks",
];

/// A stream passes as it is. `None` if the body cannot be read.
pub(super) async fn conceal_response(
    state: &State,
    projects: &Projects,
    target: &str,
    response: Response,
) -> Option<Response> {
    let is_worded = !response.status().is_success() || WORDED_ROUTES.iter().any(|route| target.starts_with(route));
    if !is_worded || response.body().size_hint().exact().is_none() {
        return Some(response);
    }

    let (head, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.ok()?;
    Some(Response::from_parts(
        head,
        Body::from(concealed_json(state, projects, body.into())),
    ))
}

/// Anything but JSON stays as it is.
pub(super) fn concealed_json(state: &State, projects: &Projects, text: Vec<u8>) -> Vec<u8> {
    let Ok(mut document) = serde_json::from_slice::<Value>(&text) else {
        return text;
    };
    conceal(state, projects, &mut document);
    document.to_string().into_bytes()
}
