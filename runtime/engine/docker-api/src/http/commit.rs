//! `POST /commit`: creates an image from a container.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::ContainerCommitOptions;
use berth_wire::docker::IdResponse;
use http::{Request, StatusCode};
use serde_json::Value;

use super::images::join_repo_and_tag;
use super::params::Params;
use super::{Api, ApiResult, body, json};

pub(crate) async fn commit(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let bytes = body::read_bytes(request).await?;
    let config = if bytes.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(&bytes)?
    };
    let commit = ContainerCommitOptions {
        name: join_repo_and_tag(params.get_or_empty("repo"), params.get_or_empty("tag")),
        config,
        changes: params
            .all("changes")
            .iter()
            .flat_map(|text| split_instructions(text))
            .collect(),
        comment: comment_param(params).to_owned(),
        author: params.get_or_empty("author").to_owned(),
        pauses: params.get("pause").is_none() || params.flag("pause"),
    };
    let container = params.get_or_empty("container");
    let id = api.engine.containers().commit(container, commit).await?;
    json(StatusCode::CREATED, &IdResponse { id })
}

/// Splits a parameter into Dockerfile instructions. Clients may send several in one parameter, one per line.
fn split_instructions(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.map(ToOwned::to_owned).collect()
}

/// Old clients send the comment as parameter `m`.
fn comment_param(params: &Params) -> &str {
    match params.get_or_empty("comment") {
        "" => params.get_or_empty("m"),
        comment => comment,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_instructions_in_one_parameter() {
        assert_eq!(split_instructions("CMD a\n\n ENV B=c"), ["CMD a", "ENV B=c"]);
    }
}
