//! BuildKit endpoints. buildx and Compose open a control connection (`/grpc`) and a session connection
//! (`/session`). The Docker CLI without buildx, up to 20.10, uses the classic `/build` route instead.

use std::sync::Arc;

use axum::body::Body;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use berth_buildkit::BuildUpdate;
pub(crate) use berth_buildkit::SESSION_ID_HEADER;
use berth_engine::BuildRequest;
use berth_wire::docker::ProgressMessage;
use http::{Request, header};
use serde_json::json;
use tokio::sync::mpsc;

use super::attach::{acquire_attach_permit, upgrade_response};
use super::params::Params;
use super::progress::{EVENT_QUEUE_CAPACITY, error_message, stream_message, stream_progress};
use super::upgrade::{Duplex, Upgrade};
use super::{Api, ApiResult};
use crate::error::Failure;

/// Value of the `version` parameter of `/build` that selects BuildKit.
pub(super) const BUILDKIT_BUILDER_VERSION: &str = "2";

/// Value of the `remote` parameter when the context comes from the client's session.
pub(super) const CLIENT_SESSION_REMOTE: &str = "client-session";

/// Runs a BuildKit build for a Docker CLI that has no buildx and therefore uses `POST /build`.
pub(super) async fn build(api: &Arc<Api>, params: &Params, request: BuildRequest) -> ApiResult {
    if params.get_or_empty("remote") != CLIENT_SESSION_REMOTE {
        return Err(Failure::Unsupported(
            "an archive for BuildKit without buildx (DOCKER_BUILDKIT=0 sends it)",
        ));
    }
    if !["", "null", "[]"].contains(&params.get_or_empty("outputs")) {
        return Err(Failure::Unsupported("--output without buildx"));
    }
    let is_quiet = params.flag("q");
    let (sender, updates) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let (buildkit, session) = (api.buildkit.clone(), params.get_or_empty("session").to_owned());
    let work = async move {
        buildkit.build(&session, request, sender).await;
        Ok(())
    };
    stream_progress(work, updates, move |updates| vec![progress_message(updates, is_quiet)]).await
}

/// Renders a build update as the progress message that dockerd sends for BuildKit.
fn progress_message(update: BuildUpdate, is_quiet: bool) -> ProgressMessage {
    let aux_message = |id: &str, aux| ProgressMessage {
        id: Some(id.to_owned()),
        aux: Some(aux),
        ..ProgressMessage::default()
    };
    match update {
        BuildUpdate::Progress(status) => aux_message("moby.buildkit.trace", json!(BASE64_STANDARD.encode(status))),
        BuildUpdate::Built(id) if is_quiet => stream_message(id),
        BuildUpdate::Built(id) => aux_message("moby.image.id", json!({ "ID": id })),
        BuildUpdate::Failed(message) => error_message(message, None),
    }
}

/// Handles BuildKit's `/grpc`: upgrades the connection to gRPC, with the daemon as the gRPC server.
pub(super) fn grpc(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let image_source = super::hosts::image_source(api, params);
    let buildkit = api.buildkit.clone();
    spawn_upgraded(api, request, async move |connection| {
        buildkit.serve(connection, image_source).await
    })
}

/// Handles BuildKit's `/session`: upgrades the connection to gRPC with roles reversed, so that the daemon can
/// call the client.
pub(super) fn session(api: &Arc<Api>, request: Request<Body>) -> ApiResult {
    let id = request.headers().get(SESSION_ID_HEADER);
    let id = id.and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
    let buildkit = api.buildkit.clone();
    spawn_upgraded(api, request, async move |connection| {
        buildkit.run_session(id, connection).await
    })
}

/// Upgrades the connection and runs `work` on it. It counts towards the limit on attached clients until it closes.
fn spawn_upgraded<W>(
    api: &Arc<Api>,
    mut request: Request<Body>,
    work: impl FnOnce(Box<dyn Duplex>) -> W + Send + 'static,
) -> ApiResult
where
    W: Future<Output = ()> + Send,
{
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(Failure::Unsupported("a BuildKit request without a connection upgrade"));
    }
    let permit = acquire_attach_permit(api)?;
    let upgrade = Upgrade::from_request(&mut request);
    let mut stop = api.stop.subscribe();
    berth_futures::spawn(async move {
        match upgrade.connection().await {
            Ok(connection) => tokio::select! {
                () = work(connection) => {}
                _ = stop.wait_for(|stop| *stop) => {}
            },
            Err(error) => tracing::debug!(%error, "a client left before its build began"),
        }
        drop(permit);
    });
    Ok(upgrade_response())
}
