//! Image routing. Images are per host: a request goes to a host that has the image, and a removal to all of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_cluster_model::recovery::BUILTIN_IMAGE_NAME;
use berth_cluster_model::services::commands::images_of;
use berth_cluster_model::{ContainerState, Image, State};
use berth_wire::clock::Timestamp;
use berth_wire::docker::{ImageDeleteItem, ImageInspect, ImageSummary};
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::oci::Platform;
use http::Method;

use super::request_head::RequestHead;
use super::{HostResponses, KnownHost, RESPONSE_TIMEOUT, Route, Router, is_success};
use crate::agent::images::familiar_name;
use crate::error::ClusterError;
use crate::transport::engines::LOCAL_TIMEOUT;
use crate::transport::http::{BufferedResponse, image_path, url_encode};
use crate::transport::tls::CONNECT_TIMEOUT;

/// When the image was last tagged.
pub(super) fn last_tag_time(image: &ImageInspect) -> Option<Timestamp> {
    image.metadata.last_tag_time.parse().ok()
}

/// The image in a host's response to an inspect request; `None` if it lacks the image or has not responded.
pub(super) fn inspected_image(response: Result<BufferedResponse, ClusterError>) -> Option<ImageInspect> {
    response.ok()?.error_for_status().ok()?.json().ok()
}

/// The image that a name means on one host.
struct NamedImage {
    name: String,
    host: HostId,
    id: String,
}

/// On the image that an engine creates from its own program, and on those that are built from it.
const BUILTIN_LABEL: &str = "berth.origin";

/// Of the images that have `name`, the one with the highest rank counts. That is the one that got the name last.
///
/// No user has tagged a built-in image: a host creates its own when it is first asked. So those rank below all others,
/// and a new host's below the one that is already deployed.
fn rank(name: &str, image: &ImageInspect) -> Option<i128> {
    let tagged = last_tag_time(image)?.as_nanosecond();
    let is_builtin = familiar_name(name) == BUILTIN_IMAGE_NAME
        && image.config.labels.contains_key(BUILTIN_LABEL)
        && image.root_fs.layers.len() == 1;
    Some(if is_builtin { -tagged } else { tagged })
}

/// Of the hosts' images of one name, the one with the highest [`rank`].
fn tagged_last(name: &str, mut images: Vec<(HostId, ImageInspect)>) -> Option<(HostId, ImageInspect)> {
    // Hosts of different CPU architectures may have different images under one name. Keep those matching
    // the first result, which is this host's if it has the image.
    let architecture = images.first().map(|(_, image)| image.architecture.clone());
    images.retain(|(_, image)| Some(&image.architecture) == architecture.as_ref());
    let latest = images
        .iter()
        .max_by_key(|(_, image)| rank(name, image))
        .map(|(_, image)| image.id.clone());
    images.into_iter().find(|(_, image)| Some(&image.id) == latest.as_ref())
}

/// Whether `reference` is the image's ID or a prefix of it.
fn is_id_of(reference: &str, image: &ImageInspect) -> bool {
    let digits = image.id.trim_start_matches("sha256:");
    digits.starts_with(reference.trim_start_matches("sha256:"))
}

/// The image that a client means by `name`.
pub(super) fn resolved_image(name: &str, image: ImageInspect) -> Image {
    let is_id = is_id_of(name, &image);
    Image {
        tagged: last_tag_time(&image).and_then(|time| time.as_nanosecond().try_into().ok()),
        name: if is_id { image.id.clone() } else { name.to_owned() },
        id: image.id,
        digest: image.repo_digests.into_iter().next().unwrap_or_default(),
        architecture: image.architecture,
    }
}

/// Fails if a host that has reported the image is silent, since the image would return with that host.
fn require_holders_respond(state: &State, image: &str, responses: &HostResponses) -> Result<(), ClusterError> {
    let name = familiar_name(image);
    let is_same_id = |id: &str| id.trim_start_matches("sha256:") == image.trim_start_matches("sha256:");

    let mut silent = Vec::new();
    for host in state.hosts.values() {
        let has_responded = responses
            .iter()
            .any(|(asked, response)| asked.id == host.id && response.is_ok());
        if !has_responded
            && let Some(status) = state.status.get(host.id.as_str())
            && status
                .inventory
                .images
                .iter()
                .any(|(id, names)| is_same_id(id) || names.contains(&name))
        {
            silent.push(host.name.as_str());
        }
    }

    if silent.is_empty() {
        return Ok(());
    }
    Err(ClusterError::unavailable(format!(
        "image {image:?} is on hosts that do not respond ({}): rmi --force removes it from the others",
        silent.join(", ")
    )))
}

/// The normalized repository name, without the tag.
fn repository_name(name: &str) -> String {
    familiar_name(name).rsplit_once(':').unwrap_or_default().0.to_owned()
}

/// Whether `origin` has left or is unknown, or was lost while the image still had its name there. A lost host may
/// return with a later build, which a restored tag would hide.
fn is_tag_lost(state: &State, image: &Image, origin: Option<&HostId>) -> bool {
    let Some(origin) = origin else { return true };
    let status = state.status.get(origin).filter(|_| state.is_host_lost(origin));
    let names = status.and_then(|status| status.inventory.images.get(&image.id));
    !state.hosts.contains_key(origin) || names.is_some_and(|names| names.contains(&familiar_name(&image.name)))
}

/// Finds a deployed image that got `name` later than `tagged` did, on a host that is now gone. The other hosts' copies
/// of it have no tag, so the name would mean an earlier build.
///
/// `tagged` is the image that has the name on the reachable hosts, if any. Returns a ready host with a copy of the
/// later image, and that image's ID.
fn find_lost_tag<'a>(state: &'a State, name: &str, tagged: Option<&ImageInspect>) -> Option<(&'a HostId, &'a str)> {
    // A digest is not a tag, and means the same everywhere.
    if name.contains('@') {
        return None;
    }

    let is_later = |image: &Image| {
        let Some(tagged) = tagged else { return true };
        let tag_time = last_tag_time(tagged).map(Timestamp::as_nanosecond);
        image.architecture == tagged.architecture && image.tagged.map(i128::from) > tag_time
    };
    let services = state.services.live();
    let revisions = services.filter_map(|service| state.services.revision(&service.current.revision));
    let later = revisions
        .flat_map(images_of)
        .filter(|(image, _)| familiar_name(&image.name) == familiar_name(name) && is_later(image));
    let (image, origin) = later.max_by_key(|(image, _)| image.tagged)?;

    let still_has_name = tagged.is_some_and(|tagged| tagged.id == image.id);
    if still_has_name || !is_tag_lost(state, image, origin) {
        return None;
    }
    let mut hosts = state.hosts.keys();
    let host = hosts.find(|host| state.is_host_ready(host) && state.has_image(host, &image.id))?;
    Some((host, &image.id))
}

impl Router {
    /// Expands a short image ID; returns the exact reference and the rewritten request target.
    pub(super) async fn expand_image_reference(
        self: &Arc<Self>,
        head: &RequestHead,
        image: &str,
    ) -> Result<(String, String), ClusterError> {
        let exact = self.disambiguate_image(image).await?;
        if exact == image {
            return Ok((exact, head.target.clone()));
        }
        let target = head.with_segment(1, &exact);
        Ok((exact, target))
    }

    /// Handles `docker rmi`. Removes an image from all hosts that are not lost, since the scheduler copies images
    /// without the client's knowledge. The response lists what was untagged or deleted, as one engine would.
    pub(super) async fn remove_image(self: &Arc<Self>, head: &RequestHead, image: &str) -> Result<Route, ClusterError> {
        let (image, target) = self.expand_image_reference(head, image).await?;
        let is_forced = head.flag("force");

        let view = self.store.snapshot();
        let is_live = |host: &HostId| *host == self.identity.id || !view.is_host_lost(host);
        let responses = self
            .query_hosts(&image_path(&image, "json"), is_live, RESPONSE_TIMEOUT)
            .await;
        if !is_forced {
            require_holders_respond(&view, &image, &responses)?;
        }
        let mut holders: Vec<(KnownHost, ImageInspect)> = responses
            .into_iter()
            .filter_map(|(host, response)| Some((host, inspected_image(response)?)))
            .collect();
        if holders.is_empty() {
            // Let the local engine produce the not-found error.
            return Ok(Route::Forward(self.identity.id.clone(), target));
        }

        // The tag may refer to different images on different hosts. Remove the newest last, so that a partial
        // failure cannot leave the tag pointing to an older image.
        let newest = holders.iter().max_by_key(|(_, image)| last_tag_time(image));
        let newest_id = newest.map(|(_, image)| image.id.clone());
        holders.sort_by_key(|(_, image)| Some(&image.id) == newest_id.as_ref());
        let mut removed = self.delete_on_each_host(&holders, &target).await?;

        for id in removed.iter().filter_map(|item| item.deleted.as_ref()) {
            self.remove_untagged_copies(id).await;
        }

        // Do not report an image as deleted while a host has it under another name.
        let ids: BTreeSet<&String> = holders.iter().map(|(_, image)| &image.id).collect();
        for id in ids {
            let is_its_deletion = |item: &ImageDeleteItem| item.deleted.as_ref() == Some(id);
            if removed.iter().any(is_its_deletion) && self.exists_on_any_host(id, is_live).await {
                removed.retain(|item| !is_its_deletion(item));
            }
        }
        Route::json(&removed)
    }

    /// Sends a DELETE for `target` to one host after the other, and merges their responses. Stops at the first error,
    /// which then names the hosts that are done.
    async fn delete_on_each_host(
        &self,
        holders: &[(KnownHost, ImageInspect)],
        target: &str,
    ) -> Result<Vec<ImageDeleteItem>, ClusterError> {
        let mut removed = Vec::new();
        let mut finished_hosts = Vec::new();
        for (host, _) in holders {
            let response = self
                .engines
                .send(&host.id, Method::DELETE, target, None, LOCAL_TIMEOUT)
                .await;
            let response = response.and_then(BufferedResponse::error_for_status).map_err(|error| {
                let mut message = message!("{} (on {})", error, host.name);
                if !finished_hosts.is_empty() {
                    message.push(&format!("; it was removed on {}", finished_hosts.join(", ")));
                }
                ClusterError::Upstream(error.status(), message)
            })?;

            let mut items: Vec<ImageDeleteItem> = response.json().unwrap_or_default();
            items.retain(|item| !removed.contains(item));
            removed.extend(items);
            finished_hosts.push(host.name.clone());
        }
        Ok(removed)
    }

    /// Whether a host still has an image, under another name.
    async fn exists_on_any_host(self: &Arc<Self>, id: &str, is_selected: impl Fn(&HostId) -> bool) -> bool {
        let responses = self
            .query_hosts(&image_path(id, "json"), is_selected, RESPONSE_TIMEOUT)
            .await;
        responses.iter().any(|(_, response)| is_success(response))
    }

    /// Whether a service or placed container needs the image with this ID. In doubt, it counts as needed.
    async fn is_image_in_use(&self, image_id: &str) -> bool {
        let view = self.store.snapshot();
        let mut revisions = view.services.revisions.values();
        revisions.any(|revision| revision.all_images().any(|(image, _)| image.id == image_id))
            || self.is_for_placed_container(image_id).await
    }

    /// Whether a placed container needs the image with this ID. In doubt, it counts as needed.
    pub(super) async fn is_for_placed_container(&self, image_id: &str) -> bool {
        let view = self.store.snapshot();
        for (id, entry) in view.containers.iter() {
            let Some(request) = &entry.request else { continue };
            if request.images().all(|image| image.id != image_id) {
                continue;
            }

            // Confirm with the container's host, because `docker run --rm` returns before the store has recorded the
            // removal.
            let is_settled = entry.state() == ContainerState::Settled;
            let Some(host) = entry.host().filter(|host| is_settled && view.is_host_ready(host)) else {
                return true;
            };
            let is_removed = matches!(self.engines.for_host(host).container(id.as_str()).await, Ok(None));
            if !is_removed {
                return true;
            }
        }
        false
    }

    /// Removes an image's unused, untagged copies from all hosts. The scheduler copies an image without its
    /// tag when that tag names a different image on the target host.
    async fn remove_untagged_copies(self: &Arc<Self>, id: &str) {
        if self.is_image_in_use(id).await {
            return;
        }

        // Ask every host, because a status report lacks a copy that has only just arrived.
        let view = self.store.snapshot();
        let is_ready = |host: &HostId| view.is_host_ready(host);
        for (host, response) in self
            .query_hosts(&image_path(id, "json"), is_ready, RESPONSE_TIMEOUT)
            .await
        {
            let Some(copy) = inspected_image(response) else {
                continue;
            };
            if copy.repo_tags.is_empty() && copy.repo_digests.is_empty() {
                // The client's own request has succeeded, so a copy that stays is no error.
                let target = format!("/images/{id}");
                drop(
                    self.engines
                        .send(&host.id, Method::DELETE, &target, None, LOCAL_TIMEOUT)
                        .await,
                );
            }
        }
    }

    /// Handles `docker push`. The tag is a query parameter; without it, all tags of the repository are pushed.
    pub(super) async fn push_image(self: &Arc<Self>, head: &RequestHead, name: &str) -> Result<Route, ClusterError> {
        let mut names = BTreeSet::new();
        if let Some(tag) = head.parameter("tag").filter(|tag| !tag.is_empty()) {
            names.insert(format!("{}:{tag}", repository_name(name)));
        } else if name.rsplit('/').next().is_some_and(|last| last.contains(':')) {
            names.insert(name.to_owned());
        } else {
            let lists = self.query_all_hosts("/images/json").await.into_iter();
            let images = lists.filter_map(|(_, list)| list.ok()?.json::<Vec<ImageSummary>>().ok());
            let all = images.flatten().flat_map(|image| image.repo_tags);
            names.extend(all.filter(|other| repository_name(other) == repository_name(name)));
        }

        let mut images = Vec::new();
        for name in names {
            if let Some((host, image)) = self.find_latest_image(&name).await? {
                images.push(NamedImage {
                    name,
                    host,
                    id: image.id,
                });
            }
        }
        self.route_to_host_with_all(head, &images, "push").await
    }

    /// Handles `docker save` by routing it to a host that has all the requested images.
    pub(super) async fn save_images(self: &Arc<Self>, head: &RequestHead) -> Result<Route, ClusterError> {
        let mut images = Vec::new();
        for name in head.parameters("names").collect::<Vec<_>>() {
            let Some((host, image)) = self.find_latest_image(&name).await? else {
                // Let the local engine produce the not-found error.
                let target = format!(
                    "/images/get?names={}",
                    url_encode(&self.disambiguate_image(&name).await?)
                );
                return Ok(Route::Forward(self.identity.id.clone(), target));
            };
            images.push(NamedImage {
                name,
                host,
                id: image.id,
            });
        }
        self.route_to_host_with_all(head, &images, "save").await
    }

    /// Routes a request for several images to a host on which each name means the given image. `verb` is the command,
    /// for the error if there is no such host.
    async fn route_to_host_with_all(
        &self,
        head: &RequestHead,
        images: &[NamedImage],
        verb: &str,
    ) -> Result<Route, ClusterError> {
        // Let the local engine produce the not-found error.
        if images.is_empty() {
            return Ok(self.forward_locally(head));
        }

        let candidates: BTreeSet<&HostId> = images.iter().map(|image| &image.host).collect();
        for host in candidates {
            if self.has_all_images(host, images).await? {
                return Ok(Route::Forward(host.clone(), head.target.clone()));
            }
        }

        let view = self.store.snapshot();
        let locations: Vec<String> = images
            .iter()
            .map(|image| format!("{} is on {}", image.name, view.host_name(&image.host)))
            .collect();
        Err(ClusterError::conflict(format!(
            "no host has all these images ({}): {verb} them one by one",
            locations.join(", ")
        )))
    }

    /// Whether `host` also has those of the images that were found on other hosts, under the same names.
    async fn has_all_images(&self, host: &HostId, images: &[NamedImage]) -> Result<bool, ClusterError> {
        for wanted in images.iter().filter(|image| image.host != *host) {
            let image = self.engines.for_host(host).image(&wanted.name).await?;
            if image.is_none_or(|image| image.id != wanted.id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Resolves an image name to the most recently tagged match among reachable hosts, and a host that has it. Restores
    /// the tag of a deployed image if it is gone with its host.
    pub(super) async fn find_latest_image(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<Option<(HostId, ImageInspect)>, ClusterError> {
        self.restore_lost_tag(name, self.find_latest_tag(name).await?).await
    }

    /// Resolves an image name by asking every ready host, since their status reports lag behind a build. If they have
    /// different images under the name, the one that was tagged last wins.
    ///
    /// Returns the image with a host that has it, if any does, and the names of the ready hosts that have not
    /// responded.
    pub(crate) async fn resolve_on_all_hosts(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<(Option<(Image, HostId)>, Vec<String>), ClusterError> {
        let target = image_path(&self.disambiguate_image(name).await?, "json");
        let view = self.store.snapshot();
        let is_selected = |host: &HostId| *host == self.identity.id || view.is_host_ready(host);

        let mut images = Vec::new();
        let mut unresponsive_hosts = Vec::new();
        for (host, response) in self.query_hosts(&target, is_selected, RESPONSE_TIMEOUT).await {
            match response {
                Ok(response) if response.status.is_success() => {
                    if let Ok(image) = response.json::<ImageInspect>() {
                        images.push((host.id, image));
                    }
                }
                // The host does not have the image.
                Ok(response) if response.status.is_client_error() => {}
                Err(error) if host.id == self.identity.id => return Err(error),
                Ok(_) | Err(_) => unresponsive_hosts.push(host.name.clone()),
            }
        }

        let latest = self.restore_lost_tag(name, tagged_last(name, images)).await?;
        Ok((
            latest.map(|(host, image)| (resolved_image(name, image), host)),
            unresponsive_hosts,
        ))
    }

    /// Resolves the source of an image mount, with a host that has the image. As in Docker, nothing is pulled.
    pub(crate) async fn resolve_mounted_image(self: &Arc<Self>, source: &str) -> Result<(Image, HostId), ClusterError> {
        let (found, _) = self.resolve_on_all_hosts(source).await?;
        let (found, host) = found.ok_or_else(|| ClusterError::not_found(format!("No such image: {source}")))?;
        let is_id = found.name == found.id;
        let image = Image {
            id: found.id,
            name: source.to_owned(),
            // An ID names no registry.
            digest: if is_id { String::new() } else { found.digest },
            ..Image::default()
        };
        Ok((image, host))
    }

    /// Returns `found`, unless [`find_lost_tag`] knows a later image of that name. That one then gets its tag back, and
    /// is returned instead.
    async fn restore_lost_tag(
        &self,
        name: &str,
        found: Option<(HostId, ImageInspect)>,
    ) -> Result<Option<(HostId, ImageInspect)>, ClusterError> {
        let view = self.store.snapshot();
        let Some((host, id)) = find_lost_tag(&view, name, found.as_ref().map(|(_, image)| image)) else {
            return Ok(found);
        };
        let engine = self.engines.for_host(host);
        engine.tag(id, name).await?;
        Ok(engine.image(name).await?.map(|image| (host.clone(), image)))
    }

    /// The image that got the tag `name` last, among the hosts that respond, and a host that has it.
    async fn find_latest_tag(self: &Arc<Self>, name: &str) -> Result<Option<(HostId, ImageInspect)>, ClusterError> {
        let target = image_path(&self.disambiguate_image(name).await?, "json");
        // The image of a host that does not respond is of no use, so its report is not searched.
        let holders = self.locate_object::<ImageInspect>(&target, |_| false).await?;
        let mut images = Vec::new();
        for holder in holders {
            if let Some(image) = holder.object {
                images.push((holder.host, ImageInspect::clone(&image)));
            }
        }

        // If this host has the image, no other has been asked yet, but one may have a later build. An ID means the same
        // everywhere.
        if let Some((host, local_image)) = images.first()
            && *host == self.identity.id
            && !is_id_of(name, local_image)
        {
            let rivals = self.query_rival_hosts(&target, local_image).await.into_iter();
            images.extend(rivals.filter_map(|(host, response)| Some((host.id, inspected_image(response)?))));
        }
        Ok(tagged_last(name, images))
    }

    /// Sends a GET for `target` to the other hosts on which a tag of this host's image may mean a later build. Those
    /// are all ready ones, since their reports lag behind a build. As in a listing, a silent one costs about a second,
    /// unless its report gives a reason to wait.
    async fn query_rival_hosts(self: &Arc<Self>, target: &str, local_image: &ImageInspect) -> HostResponses {
        let view = self.store.snapshot();
        let is_other = |host: &HostId| *host != self.identity.id && !view.is_host_lost(host);
        let reports_rival = |host: &HostId| {
            // A host that has not reported yet may have any image.
            let Some(status) = view.status.get(host) else {
                return view.is_host_ready(host);
            };
            let mut others = status.inventory.images.iter().filter(|(id, _)| **id != local_image.id);
            others.any(|(_, names)| names.iter().any(|name| local_image.repo_tags.contains(name)))
        };

        let is_likely = |host: &HostId| is_other(host) && reports_rival(host);
        let is_possible = |host: &HostId| is_other(host) && !is_likely(host) && view.is_host_ready(host);
        let (mut responses, further) = tokio::join!(
            self.query_hosts(target, is_likely, RESPONSE_TIMEOUT),
            self.query_hosts(target, is_possible, CONNECT_TIMEOUT)
        );
        responses.extend(further);
        responses
    }

    /// The host that has an image, if possible for the request's `platform`; this one if none has it.
    pub(super) async fn find_image(self: &Arc<Self>, head: &RequestHead, image: &str) -> HostId {
        let platform = head.parameter("platform");
        let platform = platform.and_then(|text| berth_wire::json::from_str::<Platform>(&text).ok());
        if let Some(platform) = platform
            && let Some((_, host)) = self.find_image_for(image, &platform.architecture).await
        {
            return host;
        }

        match self.find_latest_image(image).await {
            Ok(Some((host, _))) => host,
            Ok(None) | Err(_) => self.identity.id.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_image_that_is_created_later_takes_no_name() {
        let image = |id: &str, day: u8, is_builtin: bool| {
            let mut image = ImageInspect::default();
            id.clone_into(&mut image.id);
            image.metadata.last_tag_time = format!("2027-01-{day:02}T00:00:00Z");
            image.root_fs.layers = vec!["sha256:1".to_owned()];
            if is_builtin {
                image.config.labels.insert(BUILTIN_LABEL.to_owned(), String::new());
            }
            (HostId::new(id), image)
        };

        for (name, is_first_builtin, expected) in [
            ("berth/hello", false, "first"),
            ("berth/hello", true, "first"),
            ("tagged-by-a-user", true, "second"),
        ] {
            let images = vec![image("first", 1, is_first_builtin), image("second", 2, true)];
            assert_eq!(tagged_last(name, images).unwrap().1.id, expected, "{name}");
        }
    }
}
