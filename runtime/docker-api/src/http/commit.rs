//! `POST /commit`: creates an image from a container.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::Commit;
use berth_wire::docker::IdResponse;
use http::{Request, StatusCode};
use serde_json::Value;

use super::images::reference;
use super::params::Params;
use super::{Api, ApiResult, body, json};

pub(crate) async fn commit(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let bytes = body::bytes(request).await?;
    let config = if bytes.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(&bytes)?
    };
    let commit = Commit {
        name: reference(params.text("repo"), params.text("tag")),
        config,
        changes: params.all("changes").iter().flat_map(|text| lines(text)).collect(),
        comment: comment(params).to_owned(),
        author: params.text("author").to_owned(),
        pauses: params.get("pause").is_none() || params.flag("pause"),
    };
    let container = params.text("container");
    let id = api.engine.containers().commit(container, commit).await?;
    json(StatusCode::CREATED, &IdResponse { id })
}

/// Clients may put several Dockerfile instructions in one parameter, one per line.
fn lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.map(ToOwned::to_owned).collect()
}

/// Old clients send the comment as parameter `m`.
fn comment(params: &Params) -> &str {
    match params.text("comment") {
        "" => params.text("m"),
        comment => comment,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_instructions_in_one_parameter() {
        assert_eq!(lines("CMD a\n\n ENV B=c"), ["CMD a", "ENV B=c"]);
    }
}
