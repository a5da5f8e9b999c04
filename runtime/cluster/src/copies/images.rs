//! Images travel from host to host by their digests. No login is stored: the host that a client asked has pulled with the client's.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use berth_scheduler::{Container, Image};
use berth_wire::docker::ImageInspect;
use http::Method;
use serde_json::Value;

use crate::cluster::Active;
use crate::exchange::{Answer, encode, hand_over, image_path};
use crate::refusal::Refusal;

/// Longest pull from a registry.
const LONGEST_PULL: Duration = Duration::from_secs(3_600);

/// Whether the engine of this host has an image of this id or name.
pub(super) async fn is_here(host: &Active, image: &str) -> Result<bool, Refusal> {
    Ok(host.look_up::<Value>(&image_path(image, "json")).await?.is_some())
}

/// Gets an image that this host lacks: from a host that has it, or else from its registry if that asks for no login.
pub(super) async fn fetch(host: &Active, image: &Image, container: &Container) -> Result<(), Refusal> {
    let _alone = host.fetching.lock(&image.id).await;
    let mut last = "no host that answers has it".to_owned();
    let mut sources = sources(host, image, container).into_iter();
    let mut may_pull = !image.digest.is_empty();
    while !is_here(host, &image.id).await? {
        let fetched = match sources.next() {
            Some(source) => copy(host, &source, &image.id).await,
            None if std::mem::take(&mut may_pull) => {
                let target = format!("/images/create?fromImage={}", encode(&image.digest));
                host.call(&host.id, (Method::POST, &target), &Value::Null, LONGEST_PULL)
                    .await
            }
            None => {
                return Err(Refusal::unavailable(format!(
                    "{} lacks the image {}: {last}",
                    host.name(),
                    image.name
                )));
            }
        };
        if let Err(refusal) = fetched.and_then(Answer::finished) {
            last = refusal.message;
        }
    }
    host.news.note(|changed| changed.images = true);
    Ok(())
}

/// Hosts that should have it. Those that have told so come last: their word may be old, and that of the others is not in yet.
fn sources(host: &Active, image: &Image, container: &Container) -> Vec<String> {
    let view = host.view.borrow();
    let asked = container.request.as_ref().map(|request| &request.asked);
    let holder = container.report.as_ref().map(|report| &report.place.host);
    let told = view.hosts.keys().filter(|id| view.has_image(id, &image.id));
    let pinned = container
        .request
        .iter()
        .flat_map(|request| request.create["Berth"]["ImageHost"].as_str());
    let mut sources: Vec<String> = Vec::new();
    for source in pinned.chain(holder.into_iter().chain(told).chain(asked).map(String::as_str)) {
        if source != host.id && view.is_ready(source) && !sources.iter().any(|known| known == source) {
            sources.push(source.to_owned());
        }
    }
    sources
}

async fn copy(host: &Active, from: &str, id: &str) -> Result<Answer, Refusal> {
    let (source, target) = (host.connect(from).await?, host.connect(&host.id).await?);
    let copied = hand_over(source, &image_path(id, "get"), target, "/images/load?quiet=1").await;
    copied.map_err(|error| Refusal::failed("copying it from another host", &error))
}

/// Gives an image the name that the client called it by. The image that was tagged last is what a name means in the cluster, so
/// this is left out wherever it would change the meaning of a name.
pub(super) async fn name(host: &Active, image: &Image) -> Result<(), Refusal> {
    if image.name.contains('@') || is_here(host, &image.name).await? {
        return Ok(());
    }
    let here: Option<ImageInspect> = host.look_up(&image_path(&image.id, "json")).await?;
    let mut names = here.map(|here| here.repo_tags).unwrap_or_default();
    names.push(familiar(&image.name));
    let is_contested = host.view.borrow().status.values().any(|status| {
        let mut others = status.inventory.images.iter().filter(|(id, _)| **id != image.id);
        others.any(|(_, known)| known.iter().any(|name| names.contains(name)))
    });
    if is_contested {
        return Ok(());
    }
    let target = format!("{}?repo={}", image_path(&image.id, "tag"), encode(&image.name));
    // The container is made from the id all the same.
    drop(
        host.call(
            &host.id,
            (Method::POST, &target),
            &Value::Null,
            crate::engines::OWN_ANSWER,
        )
        .await,
    );
    Ok(())
}

/// A name as engines list it: with a tag, and without Docker Hub's prefixes.
fn familiar(name: &str) -> String {
    let name = name
        .trim_start_matches("docker.io/")
        .trim_start_matches("library/");
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    format!("{name}{}", if has_tag { "" } else { ":latest" })
}

/// Lets one task fetch an image at a time: the others find it there afterwards.
#[derive(Debug, Default)]
pub(crate) struct Fetching(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Fetching {
    async fn lock(&self, image: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let turn = {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, turn| turn.strong_count() > 0);
            let turn = all.get(image).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(image.to_owned(), Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}
