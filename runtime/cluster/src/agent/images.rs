//! Images travel from host to host by their digests. No login is stored: the host that a client asked has pulled with the client's.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use berth_scheduler::{Container, Image};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::AgentState;
use crate::error::ClusterError;

/// Pause after an image could not be fetched in advance.
const PREFETCH_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// After this time the scheduler may ask for an image again.
const FAILURE_TTL: Duration = Duration::from_secs(20);
/// A slow failure counts longer, so that all hosts of a cluster have tried before the first one is asked again.
const FAILURE_TTL_FACTOR: u32 = 100;
const MAX_FAILURE_TTL: Duration = Duration::from_secs(600);

/// Whether the engine of this host has an image of this id or name.
async fn exists_locally(agent: &AgentState, image: &str) -> Result<bool, ClusterError> {
    Ok(agent.engines.local().image(image).await?.is_some())
}

/// Gets an image that this host lacks: from a host that has it, or else from its registry if that asks for no login.
pub(super) async fn fetch(
    agent: &AgentState,
    image: &Image,
    container: &Container,
) -> Result<(), ClusterError> {
    let _guard = agent.fetching.lock(&image.id).await;
    let mut last_error = "no host that answers has it".to_owned();
    let mut sources = sources(agent, image, container).into_iter();
    let mut may_pull = !image.digest.is_empty();
    while !exists_locally(agent, &image.id).await? {
        let fetched = match sources.next() {
            Some(source) => agent.engines.local().copy_image(&source, &image.id).await,
            None if std::mem::take(&mut may_pull) => agent.engines.local().pull(&image.digest).await,
            None => {
                return Err(ClusterError::unavailable(format!(
                    "{} lacks the image {}: {last_error}",
                    agent.identity.name(),
                    image.name
                )));
            }
        };
        if let Err(error) = fetched {
            last_error = error.to_string();
        }
    }
    agent
        .fetching
        .failures
        .send_if_modified(|failures| failures.remove(&image.id).is_some());
    agent.events.record_change(|changed| changed.images = true);
    Ok(())
}

/// Fetches the image of a container that may move here. A failure is reported to the scheduler, which then chooses another host.
pub(super) async fn prefetch(agent: &AgentState, image: &Image, container: &Container) {
    let started = Instant::now();
    let Err(error) = fetch(agent, image, container).await else {
        return;
    };
    tracing::debug!(image = image.name, reason = %error, "cannot fetch the image in advance");
    let expires = Instant::now() + MAX_FAILURE_TTL.min(FAILURE_TTL + started.elapsed() * FAILURE_TTL_FACTOR);
    agent
        .fetching
        .failures
        .send_modify(|failures| drop(failures.insert(image.id.clone(), (expires, error.to_string()))));
    sleep(PREFETCH_RETRY_INTERVAL).await;
}

/// Hosts that should have the image, in the order in which they are tried. Their reports may be stale or missing.
fn sources(agent: &AgentState, image: &Image, container: &Container) -> Vec<String> {
    let view = agent.store.view.borrow();
    let origin_host = container.request.as_ref().map(|request| &request.asked);
    let holder = container.report.as_ref().map(|report| &report.placement.host);
    let reported = view.hosts.keys().filter(|id| view.has_image(id, &image.id));
    let pinned = container
        .request
        .iter()
        .flat_map(|request| request.create["Berth"]["ImageHost"].as_str());
    let mut sources: Vec<String> = Vec::new();
    for source in pinned.chain(
        holder
            .into_iter()
            .chain(reported)
            .chain(origin_host)
            .map(String::as_str),
    ) {
        if source != agent.identity.id
            && view.is_ready(source)
            && !sources.iter().any(|known| known == source)
        {
            sources.push(source.to_owned());
        }
    }
    sources
}

/// Gives an image the name that the client called it by. The image that was tagged last is what a name means in the cluster, so
/// this is left out wherever it would change the meaning of a name, or bring back one that was removed before a move.
pub(super) async fn tag(
    agent: &AgentState,
    image: &Image,
    container: &Container,
) -> Result<(), ClusterError> {
    let name = familiar_name(&image.name);
    let is_in_use = agent.store.view.borrow().status.values().any(|status| {
        status
            .inventory
            .images
            .get(&image.id)
            .is_some_and(|names| names.contains(&name))
    });
    // The status of a removed host is gone, and tells nothing about its names.
    let from = container.plan.as_ref().filter(|_| container.observed().is_some());
    let has_moved = from.is_some_and(|plan| agent.store.snapshot().status.contains_key(&plan.from));
    if name.contains('@') || has_moved && !is_in_use || exists_locally(agent, &name).await? {
        return Ok(());
    }
    let here = agent.engines.local().image(&image.id).await?;
    let mut names = here.map(|here| here.repo_tags).unwrap_or_default();
    names.push(name);
    let is_contested = agent.store.view.borrow().status.values().any(|status| {
        let mut others = status.inventory.images.iter().filter(|(id, _)| **id != image.id);
        others.any(|(_, known)| known.iter().any(|name| names.contains(name)))
    });
    if is_contested {
        return Ok(());
    }
    // The container is created from the id all the same.
    drop(agent.engines.local().tag(&image.id, &image.name).await);
    Ok(())
}

/// A name as engines list it: with a tag, and without Docker Hub's prefixes.
pub(crate) fn familiar_name(name: &str) -> String {
    let name = name
        .trim_start_matches("docker.io/")
        .trim_start_matches("library/");
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    format!("{name}{}", if has_tag { "" } else { ":latest" })
}

/// The images that this host is fetching, or has failed to.
#[derive(Debug, Default)]
pub(crate) struct ImageFetches {
    /// One task fetches an image at a time; the others find it there afterwards.
    locks: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// Until when it counts, and the error, by the image's id.
    pub(crate) failures: watch::Sender<BTreeMap<String, (Instant, String)>>,
}

impl ImageFetches {
    async fn lock(&self, image: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let mutex = {
            let mut all = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, mutex| mutex.strong_count() > 0);
            let mutex = all.get(image).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(image.to_owned(), Arc::downgrade(&mutex));
            mutex
        };
        mutex.lock_owned().await
    }
}
