//! Which request about images goes where; names have slashes.

use std::sync::Arc;

use axum::body::Body;
use http::Request;

use super::params::Params;
use super::{Api, ApiResult, exchange, hangup, images, prune, registry, search, unsupported};

pub(super) async fn answer(
    api: &Arc<Api>,
    method: &str,
    rest: &[&str],
    params: &Params,
    request: Request<Body>,
) -> ApiResult {
    match (method, rest) {
        ("GET", ["json"]) => images::list(api, params).await,
        ("GET", ["search"]) => search::answer(api, params, request.headers()).await,
        ("POST", ["prune"]) => prune::images(api, params).await,
        ("POST", ["create"]) => images::create(api, params, request).await,
        ("POST", ["load"]) => exchange::load(api, params, request).await,
        ("GET", ["get"]) => exchange::save(api, params.all("names"), hangup(&request)).await,
        ("GET", [name @ .., "get"]) => exchange::save(api, vec![name.join("/")], hangup(&request)).await,
        ("GET", [name @ .., "json"]) => images::inspect(api, &name.join("/")).await,
        ("GET", [name @ .., "history"]) if !name.is_empty() => images::history(api, &name.join("/")).await,
        ("POST", [name @ .., "tag"]) if !name.is_empty() => images::tag(api, &name.join("/"), params).await,
        ("POST", [name @ .., "push"]) if !name.is_empty() => {
            registry::push(api, &name.join("/"), params, request).await
        }
        ("DELETE", name) if !name.is_empty() => images::remove(api, &name.join("/"), params).await,
        (method, rest) => Err(unsupported(method, &[&["images"], rest].concat())),
    }
}
