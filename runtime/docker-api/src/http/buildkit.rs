//! Connections of clients that build with BuildKit: buildx and Compose. On one they ask, on the other they are asked. Docker's
//! own client without buildx, up to 20.10, asks in the words of the first builder instead.

use std::sync::Arc;

use axum::body::Body;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use berth_buildkit::News;
pub(crate) use berth_buildkit::SESSION;
use berth_engine::BuildRequest;
use berth_wire::docker::ProgressMessage;
use http::{Request, header};
use serde_json::json;
use tokio::sync::mpsc;

use super::attach::{switching, take_place};
use super::params::Params;
use super::progress::{EVENTS, failed, said, told};
use super::upgrade::{Duplex, Upgrade};
use super::{Api, ApiResult};
use crate::error::Failure;

/// What a request of the first builder's says when BuildKit is meant.
pub(super) const VERSION: &str = "2";

/// Where such a build has its files from: the client's session.
pub(super) const REMOTE: &str = "client-session";

/// Builds for a client without buildx.
pub(super) async fn build(api: &Arc<Api>, params: &Params, request: BuildRequest) -> ApiResult {
    if params.text("remote") != REMOTE {
        return Err(Failure::Unsupported(
            "an archive for BuildKit without buildx (DOCKER_BUILDKIT=0 sends it)",
        ));
    }
    if !["", "null", "[]"].contains(&params.text("outputs")) {
        return Err(Failure::Unsupported("--output without buildx"));
    }
    let is_quiet = params.flag("q");
    let (sender, news) = mpsc::channel(EVENTS);
    let (buildkit, session) = (api.buildkit.clone(), params.text("session").to_owned());
    let work = async move {
        buildkit.build(&session, request, sender).await;
        Ok(())
    };
    told(work, news, move |news| vec![line(news, is_quiet)]).await
}

/// What the client draws comes as it would from BuildKit.
fn line(news: News, is_quiet: bool) -> ProgressMessage {
    let about = |id: &str, aux| ProgressMessage {
        id: Some(id.to_owned()),
        aux: Some(aux),
        ..ProgressMessage::default()
    };
    match news {
        News::Progress(status) => about("moby.buildkit.trace", json!(BASE64_STANDARD.encode(status))),
        News::Built(id) if is_quiet => said(id),
        News::Built(id) => about("moby.image.id", json!({ "ID": id })),
        News::Failed(message) => failed(message, None),
    }
}

/// Turns the connection into one for gRPC, on which the client asks.
pub(super) fn grpc(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let image_source = super::hosts::image_source(api, params);
    let buildkit = api.buildkit.clone();
    turned(api, request, async move |connection| {
        buildkit.serve(connection, image_source).await
    })
}

/// Turns the connection into one for gRPC, on which the client answers.
pub(super) fn session(api: &Arc<Api>, request: Request<Body>) -> ApiResult {
    let id = request.headers().get(SESSION);
    let id = id.and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
    let buildkit = api.buildkit.clone();
    turned(api, request, async move |connection| {
        buildkit.keep_session(id, connection).await
    })
}

/// Such a connection takes a place as long as it lasts.
fn turned<W>(
    api: &Arc<Api>,
    mut request: Request<Body>,
    work: impl FnOnce(Box<dyn Duplex>) -> W + Send + 'static,
) -> ApiResult
where
    W: Future<Output = ()> + Send,
{
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(Failure::Unsupported("a call of BuildKit without an upgrade"));
    }
    let place = take_place(api)?;
    let upgrade = Upgrade::of(&mut request);
    let mut stop = api.stop.subscribe();
    tokio::spawn(async move {
        match upgrade.connection().await {
            Ok(connection) => tokio::select! {
                () = work(connection) => {}
                _ = stop.wait_for(|stop| *stop) => {}
            },
            Err(error) => tracing::debug!(%error, "a client left before its build began"),
        }
        drop(place);
    });
    Ok(switching())
}
