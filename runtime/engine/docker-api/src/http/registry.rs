//! Registry routes: pull, push and login.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::{Credentials, LayerStage, PullEvent, PullRequest, PushEvent, PushRequest, UploadOutcome};
use berth_wire::docker::{LoginResponse, ProgressDetail, ProgressMessage};
use http::{HeaderMap, Request, StatusCode};
use serde_json::json;
use tokio::sync::mpsc;

use super::images::join_repo_and_tag;
use super::params::Params;
use super::progress::{EVENT_QUEUE_CAPACITY, short_digest, status_message, stream_progress};
use super::{Api, ApiResult, body, json as document};

/// Header with the client's registry credentials.
pub(crate) const REGISTRY_AUTH_HEADER: &str = "x-registry-auth";

/// Parses a request's registry credentials, if any.
pub(super) fn credentials(headers: &HeaderMap) -> Option<Credentials> {
    Credentials::from_header(headers.get(REGISTRY_AUTH_HEADER)?.to_str().ok()?)
}

pub(super) async fn pull(api: &Arc<Api>, params: &Params, headers: &HeaderMap) -> ApiResult {
    let (name, tag) = (params.get_or_empty("fromImage"), params.get_or_empty("tag"));
    let last = name.rsplit('/').next().unwrap_or(name);
    let request = PullRequest {
        reference: match tag {
            tag if tag.starts_with("sha256:") => format!("{name}@{tag}"),
            tag => join_repo_and_tag(name, tag).unwrap_or_default(),
        },
        // Without a tag, pull all tags.
        all_tags: tag.is_empty() && !last.contains([':', '@']),
        platform: params.get_or_empty("platform").to_owned(),
        credentials: credentials(headers),
    };
    let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let engine = api.engine.clone();
    stream_progress(
        async move { engine.images().pull(request, sender).await },
        events,
        pull_progress_messages,
    )
    .await
}

/// A progress message for one layer.
fn layer_message(digest: &str, text: &str, progress: ProgressDetail) -> ProgressMessage {
    ProgressMessage {
        id: Some(short_digest(digest)),
        progress_detail: Some(progress),
        ..status_message(text)
    }
}

fn progress_detail(current: u64, total: u64) -> ProgressDetail {
    ProgressDetail {
        current: Some(current),
        total: Some(total),
    }
}

pub(super) fn pull_progress_messages(event: PullEvent) -> Vec<ProgressMessage> {
    let plain = ProgressDetail::default;
    vec![match event {
        PullEvent::Started { repository, version } => ProgressMessage {
            id: Some(version),
            ..status_message(format!("Pulling from {repository}"))
        },
        PullEvent::LayerExists(layer) => layer_message(&layer, "Already exists", plain()),
        PullEvent::Layer(layer, stage) => match stage {
            LayerStage::Waiting => layer_message(&layer, "Pulling fs layer", plain()),
            LayerStage::Downloading(current, total) => {
                layer_message(&layer, "Downloading", progress_detail(current, total))
            }
            LayerStage::Extracting(size) => layer_message(&layer, "Extracting", progress_detail(size, size)),
            LayerStage::Done => layer_message(&layer, "Pull complete", plain()),
            LayerStage::Failed(message) => layer_message(&layer, message.text(), plain()),
        },
        PullEvent::Digest(digest) => status_message(format!("Digest: {digest}")),
        PullEvent::Done { name, is_new: true } => status_message(format!("Status: Downloaded newer image for {name}")),
        PullEvent::Done { name, is_new: false } => status_message(format!("Status: Image is up to date for {name}")),
    }]
}

pub(super) async fn push(api: &Arc<Api>, name: &str, params: &Params, request: Request<Body>) -> ApiResult {
    let tag = params.get_or_empty("tag");
    let credentials = if request.headers().contains_key(REGISTRY_AUTH_HEADER) {
        credentials(request.headers())
    } else {
        // Old clients send credentials in the body.
        Credentials::from_json(&body::read_bytes(request).await?)
    };
    let request = PushRequest {
        reference: join_repo_and_tag(name, tag).unwrap_or_default(),
        all_tags: tag.is_empty(),
        credentials,
    };
    let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let engine = api.engine.clone();
    stream_progress(
        async move { engine.images().push(request, sender).await },
        events,
        push_progress_messages,
    )
    .await
}

fn push_progress_messages(event: PushEvent) -> Vec<ProgressMessage> {
    let plain = ProgressDetail::default;
    match event {
        PushEvent::Started(name) => vec![status_message(format!("The push refers to repository [{name}]"))],
        PushEvent::Preparing(layer) => vec![layer_message(&layer, "Preparing", plain())],
        PushEvent::Pushing(layer, current, total) => {
            vec![layer_message(&layer, "Pushing", progress_detail(current, total))]
        }
        PushEvent::Pushed(layer, how) => {
            let text = match how {
                UploadOutcome::AlreadyExists => "Layer already exists",
                UploadOutcome::Mounted => "Mounted from another repository",
                UploadOutcome::Sent => "Pushed",
            };
            vec![layer_message(&layer, text, plain())]
        }
        PushEvent::Done { tag, manifest } => vec![
            status_message(format!("{tag}: digest: {} size: {}", manifest.digest, manifest.size)),
            ProgressMessage {
                progress_detail: Some(plain()),
                aux: Some(json!({ "Tag": tag, "Digest": manifest.digest, "Size": manifest.size })),
                ..ProgressMessage::default()
            },
        ],
    }
}

pub(super) async fn login(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let credentials: Credentials = body::read_json(request).await?;
    let is_deployer = params.projects().is_some();
    let token = api
        .engine
        .images()
        .login(credentials.normalized()?, is_deployer)
        .await?;
    document(
        StatusCode::OK,
        &LoginResponse {
            identity_token: token.unwrap_or_default(),
            status: "Login Succeeded".to_owned(),
        },
    )
}
