//! Routing under `/images`, where names may contain slashes.

use std::sync::Arc;

use axum::body::Body;
use http::Request;

use super::params::Params;
use super::{Api, ApiResult, hangup_handle, images, prune, registry, save_load, search, unhandled_route_error};

pub(super) async fn route(
    api: &Arc<Api>,
    method: &str,
    rest: &[&str],
    params: &Params,
    request: Request<Body>,
) -> ApiResult {
    match (method, rest) {
        ("GET", ["json"]) => images::list(api, params).await,
        ("GET", ["search"]) => search::search(api, params, request.headers()).await,
        ("POST", ["prune"]) => prune::prune_images(api, params).await,
        ("POST", ["create"]) => images::create(api, params, request).await,
        ("POST", ["load"]) => save_load::load(api, params, request).await,
        ("GET", ["get"]) => save_load::save(api, params.all("names"), hangup_handle(&request)).await,
        ("GET", [name @ .., "get"]) => save_load::save(api, vec![name.join("/")], hangup_handle(&request)).await,
        ("GET", [name @ .., "json"]) => images::inspect(api, &name.join("/")).await,
        ("GET", [name @ .., "history"]) if !name.is_empty() => images::history(api, &name.join("/")).await,
        ("POST", [name @ .., "tag"]) if !name.is_empty() => images::tag(api, &name.join("/"), params).await,
        ("POST", [name @ .., "push"]) if !name.is_empty() => {
            registry::push(api, &name.join("/"), params, request).await
        }
        ("DELETE", name) if !name.is_empty() => images::remove(api, &name.join("/"), params).await,
        (method, rest) => Err(unhandled_route_error(method, &[&["images"], rest].concat())),
    }
}
