//! Removes the images that Berth has copied or built for a service, once later ones have superseded them.
//!
//! Each such image has a record on its host's disk. An image without one is never removed, so a lost record is safe.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use berth_cluster_model::services::Revision;
use berth_cluster_model::services::ownership::{Owned, image_owner};
use berth_cluster_model::{Image, State};
use berth_wire::clock::parse_rfc3339;
use berth_wire::docker::ImageSummary;
use berth_wire::ids::{HostId, empty_as_none};
use berth_wire::labels::{COMPOSE_BUILD_LABEL, COMPOSE_COPY_LABEL};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::AgentState;
use super::ownership::complete_view;
use super::retained::Retained;
use crate::error::ClusterError;
use crate::state::view::View;

/// What a listing shows for an image without a tag.
const NO_TAG: &str = "<none>:<none>";
const RECORDS_DIR: &str = "images";
/// The deploys within this time share one pass.
const MIN_PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Without a deploy, a pass runs this often, since tasks end and tags move at any time.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(30);

/// The file that is named after an image's ID.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ImageRecord {
    /// The name of the service for which the image came here.
    service: String,
    /// The host on which the deploy found the image, if that is another one.
    #[serde(with = "empty_as_none")]
    origin: Option<HostId>,
    /// When this host gave its copy its only tag, in Unix nanoseconds.
    tagged: Option<u64>,
}

impl ImageRecord {
    fn read(agent: &AgentState, id: &str) -> Option<Self> {
        berth_wire::json::from_str(&agent.identity.dir.subdir(RECORDS_DIR).read(id).ok()?).ok()
    }

    async fn write(self, agent: &AgentState, id: &str) {
        let (dir, file) = (agent.identity.dir.subdir(RECORDS_DIR), id.to_owned());
        let write = move || dir.write(&file, &serde_json::to_string(&self).unwrap_or_default());
        if let Ok(Err(error)) = berth_futures::spawn_blocking(write).await {
            tracing::debug!(image = id, reason = %error, "cannot save the image record");
        }
    }
}

/// Records an image that this host is about to fetch, if a service owns it.
pub(super) async fn record_copy(agent: &AgentState, id: &str) {
    let (view, own) = (agent.store.snapshot(), &agent.identity.id);
    if ImageRecord::read(agent, id).is_none()
        && let Some(service) = image_owner(&view, id)
    {
        let origin = deployed_image(&view, id).and_then(|(_, host)| host);
        let record = ImageRecord {
            service: service.to_owned(),
            origin: origin.filter(|host| *host != own).cloned(),
            tagged: None,
        };
        record.write(agent, id).await;
    }
}

/// The image as a revision or a release has it, with the host on which the deploy found it.
fn deployed_image<'a>(state: &'a State, id: &'a str) -> Option<(&'a Image, Option<&'a HostId>)> {
    let revisions = state.services.revisions_with_image(id);
    revisions
        .filter_map(|revision| state.services.revision(revision))
        .chain(state.services.released_with_image(id).map(|kept| &kept.revision))
        .flat_map(Revision::all_images)
        .find(|(image, _)| image.id == id)
}

/// Records that the tag which an image has just got is not a user's.
pub(super) async fn record_tag(agent: &AgentState, id: &str) {
    if let Some(record) = ImageRecord::read(agent, id)
        && let Ok(Some(image)) = agent.engines.local().image(id).await
        && image.repo_tags.len() == 1
    {
        let tagged = tag_time(&image.metadata.last_tag_time);
        ImageRecord { tagged, ..record }.write(agent, id).await;
    }
}

fn tag_time(text: &str) -> Option<u64> {
    parse_rfc3339(text)?.try_into().ok()
}

/// Runs until the host leaves or the daemon exits.
pub(crate) async fn run(agent: Arc<AgentState>) {
    let last_deploy = |state: &State| state.services.lock.as_ref().map(|lock| lock.index);
    let mut seen = None;
    loop {
        let has_changed = |view: &View| (last_deploy(&view.state) != seen).then_some(());
        agent.store.wait_for_cached_state(MAX_PASS_INTERVAL, has_changed).await;
        seen = last_deploy(&agent.store.snapshot().state);
        if seen.is_some()
            && let Err(error) = make_pass(&agent).await
        {
            tracing::debug!(reason = %error, "cannot remove the old images of services");
        }
        sleep(MIN_PASS_INTERVAL).await;
    }
}

/// Whether the view suggests any work for a pass, which takes a quorum read and visits all services.
async fn needs_pass(agent: &AgentState) -> Result<bool, ClusterError> {
    let (dir, view) = (&agent.identity.dir, agent.store.snapshot());
    let mut recorded = BTreeSet::from_iter(dir.subdir(RECORDS_DIR).files()?);
    let images = agent.engines.local().images(true).await?;
    let is_image_due = images.iter().any(|image| {
        if recorded.remove(&image.id) {
            image_owner(&view, &image.id).is_none() && superseded_record(agent, &view, image).is_some()
        } else {
            image.labels.contains_key(COMPOSE_BUILD_LABEL) && image_owner(&view, &image.id).is_some()
        }
    });
    Ok(is_image_due
        || recorded.iter().any(|id| deployed_image(&view, id).is_none())
        || Retained::read(dir)? != Retained::default())
}

/// Records the images that were built here for a service, removes those that later deploys have superseded, and forgets
/// the records of images that are gone. Does nothing without a complete view of the cluster, since an image could then
/// wrongly seem to belong to no service.
async fn make_pass(agent: &AgentState) -> Result<(), ClusterError> {
    if !needs_pass(agent).await? {
        return Ok(());
    }
    let Some(view) = complete_view(&agent.store, &agent.identity.id).await else {
        return Ok(());
    };

    let owned = Owned::on_host(&view, &agent.identity.id);
    let dir = agent.identity.dir.subdir(RECORDS_DIR);
    let mut unmatched_records = BTreeSet::from_iter(dir.files()?);
    let with_intermediate = true;
    for image in agent.engines.local().images(with_intermediate).await? {
        let has_record = unmatched_records.remove(&image.id);
        match owned.owner(&image.id) {
            // A copied image got its record when it was fetched, but a built one has none yet.
            Some(service) if !has_record && image.labels.contains_key(COMPOSE_BUILD_LABEL) => {
                let record = ImageRecord {
                    service: service.to_owned(),
                    ..ImageRecord::default()
                };
                record.write(agent, &image.id).await;
            }
            // The image came here for a service, and no service owns it any more.
            None if has_record => remove_if_superseded(agent, &view, &image).await,
            Some(_) | None => {}
        }
    }

    // The remaining records have no image. Keep those that the host may be fetching for a deploy newer than `view`.
    let latest = agent.store.snapshot();
    for id in unmatched_records
        .iter()
        .filter(|id| deployed_image(&latest, id).is_none())
    {
        dir.remove_file(id)?;
    }

    Retained::release(agent, &owned).await
}

/// The record of an image that no service owns, if the image can go, with the tag that goes with it. That of a removed
/// service stays, since nothing has superseded it.
fn superseded_record(agent: &AgentState, state: &State, image: &ImageSummary) -> Option<ImageRecord> {
    // The engine removes a copied bind, since it knows whether a client is about to deploy it again.
    if image.labels.contains_key(COMPOSE_COPY_LABEL) {
        return None;
    }
    let record = ImageRecord::read(agent, &image.id)?;

    // Without its origin, the copy may be all that is left of what a user has tagged there.
    let is_origin_ready = record.origin.as_ref().is_some_and(|host| state.is_host_ready(host));
    let tagged = record.tagged.filter(|_| is_origin_ready);
    let has_users_tag = tagged.is_none() && image.repo_tags.iter().any(|tag| tag != NO_TAG);
    let stays = has_users_tag || !has_service(state, &record.service) || is_for_container(state, &image.id);
    (!stays).then_some(ImageRecord { tagged, ..record })
}

async fn remove_if_superseded(agent: &AgentState, state: &State, image: &ImageSummary) {
    let id = &image.id;
    let Some(ImageRecord { tagged, .. }) = superseded_record(agent, state, image) else {
        return;
    };
    let tagged = tagged.map(|nanos| UNIX_EPOCH + Duration::from_nanos(nanos));
    if let Err(error) = agent.local_engine().await.remove_superseded_image(id, tagged).await {
        tracing::warn!(image = id, reason = %error, "cannot remove an old image of a service");
    }
}

fn has_service(state: &State, name: &str) -> bool {
    state.services.live().any(|service| service.name == name)
}

/// Whether a placed container has the image, and so may need it here after a failover.
pub(crate) fn is_for_container(state: &State, id: &str) -> bool {
    let mut requests = state
        .containers
        .values()
        .filter_map(|container| container.request.as_ref());
    requests.any(|request| request.images().any(|image| image.id == id))
}
