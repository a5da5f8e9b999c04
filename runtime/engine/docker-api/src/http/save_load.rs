//! `docker save` and `docker load`.

use std::sync::Arc;

use axum::body::Body;
use berth_engine::{LoadedImage, Reference};
use berth_wire::docker::{ProgressDetail, ProgressMessage};
use http::Request;
use tokio::sync::mpsc;

use super::archive::archive_response;
use super::params::Params;
use super::progress::{EVENT_QUEUE_CAPACITY, short_digest, status_message, stream_progress};
use super::transfer::{self, HangupHandle};
use super::{Api, ApiResult};
use crate::error::Failure;

/// Progress of an image load.
enum LoadEvent {
    Layer { diff_id: String, size: u64 },
    Loaded(Box<LoadedImage>),
}

pub(super) async fn save(api: &Arc<Api>, names: Vec<String>, hangup: HangupHandle) -> ApiResult {
    if names.is_empty() {
        return Err(Failure::BadParameter {
            name: "names",
            value: String::new(),
        });
    }
    let permit = api.transfers.acquire().await?;
    // Resolve the images before responding: errors cannot be reported once the response has started.
    let saving = api.engine.images().prepare_save(names).await?;
    let with = (permit, api.transfers.stall_policy());
    Ok(archive_response(with, hangup, move |writer| Ok(saving.write(writer)?)))
}

pub(super) async fn load(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    // Default to quiet: clients that do not request progress disconnect after the response headers, so the
    // image must be loaded by then.
    let is_quiet = params.get("quiet").is_none() || params.flag("quiet");
    let archive = transfer::begin_archive_upload(api, request).await?;
    let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let engine = api.engine.clone();
    let projects = params.projects();
    let work = async move {
        let layers = sender.clone();
        let on_layer = move |diff_id: &str, size: u64| {
            if !is_quiet {
                let diff_id = diff_id.to_owned();
                // Drop progress events rather than block the load on a slow client.
                drop(layers.try_send(LoadEvent::Layer { diff_id, size }));
            }
        };
        for loaded in engine.images().load_image(projects, archive, on_layer).await? {
            if sender.send(LoadEvent::Loaded(Box::new(loaded))).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    stream_progress(work, events, progress_messages).await
}

/// Renders a load event in Docker's exact wording, from which clients parse image names and IDs.
fn progress_messages(event: LoadEvent) -> Vec<ProgressMessage> {
    let stream = |text: String| ProgressMessage {
        stream: Some(text),
        ..ProgressMessage::default()
    };
    match event {
        LoadEvent::Layer { diff_id, size } => {
            vec![ProgressMessage {
                id: Some(short_digest(&diff_id)),
                progress_detail: Some(ProgressDetail {
                    current: Some(size),
                    total: Some(size),
                }),
                ..status_message("Loading layer")
            }]
        }
        LoadEvent::Loaded(loaded) => {
            let LoadedImage { image, names } = *loaded;
            if names.is_empty() {
                return vec![stream(format!("Loaded image ID: {}\n", image.id))];
            }
            let names = names.iter().map(Reference::familiar_string);
            names.map(|name| stream(format!("Loaded image: {name}\n"))).collect()
        }
    }
}
