//! Keeps the images of services and releases on two hosts, since no registry may have them when one host is lost.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;
use berth_wire::ids::{HostId, ServiceId};

use super::constraints::allows_host;
use super::{Deployment, Revision};
use crate::schema::{Changes, Image, State};

/// How many hosts keep each image.
const COPIES: usize = 2;

/// What keeps images on two hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ImageUser<'a> {
    Service(&'a ServiceId),
    /// The ID of a service in a release, which begins with `STACK/`.
    Released(&'a str),
}

impl<'a> ImageUser<'a> {
    /// The text of either ID, which orders the images to fetch.
    fn key(self) -> &'a str {
        match self {
            Self::Service(id) => id.as_str(),
            Self::Released(id) => id,
        }
    }
}

/// Keeps the [`missing_images`] of one host current, by the key of a service or released service.
#[derive(Debug, Default)]
pub struct StandbyImages(BTreeMap<String, Vec<Image>>);

impl StandbyImages {
    /// Takes the changes since the last call, or first since an empty state. Returns whether other images are missing.
    pub fn update(&mut self, changes: Changes<'_>, host: &HostId) -> bool {
        let affected = match affected_services(changes) {
            Some(affected) => affected,
            None => all_users(changes.old).chain(all_users(changes.new)).collect(),
        };

        let mut has_changed = false;
        for user in affected {
            let images: Vec<Image> = missing_for(changes.new, user, host).into_iter().cloned().collect();
            has_changed |= self.0.remove(user.key()).unwrap_or_default() != images;
            if !images.is_empty() {
                self.0.insert(user.key().to_owned(), images);
            }
        }
        has_changed
    }

    /// The images to fetch.
    pub fn missing(&self) -> impl Iterator<Item = &Image> {
        self.0.values().flatten()
    }
}

/// The services whose image may belong on other hosts now; `None` for all.
fn affected_services(changes: Changes<'_>) -> Option<BTreeSet<ImageUser<'_>>> {
    if changes.touch_hosts() || changes.touch_faults() || changes.touch(|state| &state.settings) {
        return None;
    }

    let services = &changes.new.services;
    let mut users = BTreeSet::from_iter(changes.specs().into_iter().map(ImageUser::Service));
    let released = changes.keys(|state| &state.services.released);
    users.extend(released.into_iter().map(|id| ImageUser::Released(id)));

    // An image that a host has fetched or lost concerns all who use it.
    for (old_status, new_status) in changes.host_statuses()? {
        let old = &old_status.inventory.images;
        let new = &new_status.inventory.images;
        let images = old
            .keys()
            .chain(new.keys())
            .filter(|id| old.contains_key(*id) != new.contains_key(*id));

        let released = images
            .clone()
            .flat_map(|image| services.index.released_by_image.get(image));
        users.extend(released.map(|id| ImageUser::Released(id)));
        let revisions = images.flat_map(|image| services.revisions_with_image(image));
        let keepers = revisions.flat_map(|revision| services.index.services_by_revision.get(revision));
        users.extend(keepers.map(ImageUser::Service));
    }
    Some(users)
}

/// The images that `host` should fetch although it may have no task that runs them.
pub fn missing_images<'a>(state: &'a State, host: &'a HostId) -> impl Iterator<Item = &'a Image> {
    let mut users = Vec::from_iter(all_users(state));
    users.sort_by_key(|user| user.key());
    users.into_iter().flat_map(move |user| missing_for(state, user, host))
}

fn all_users(state: &State) -> impl Iterator<Item = ImageUser<'_>> {
    let released = state.services.released.keys().map(|id| ImageUser::Released(id));
    state.services.all.keys().map(ImageUser::Service).chain(released)
}

fn find<'a>(state: &'a State, user: ImageUser<'_>) -> Option<(&'a Deployment, &'a Revision)> {
    match user {
        ImageUser::Released(id) => {
            let kept = state.services.released.get(id)?;
            Some((&kept.deployment, &kept.revision))
        }
        ImageUser::Service(id) => {
            let service = state.services.all.get(id).filter(|service| !service.is_removed())?;
            Some((&service.current, state.services.revision(&service.current.revision)?))
        }
    }
}

/// The images that a revision's tasks would need on a host.
fn images_on<'a>(state: &State, revision: &'a Revision, host: &HostId) -> Vec<&'a Image> {
    let Some(host) = state.hosts.get(host) else {
        return Vec::new();
    };
    let images = revision.images_for(host.facts.get("architecture").map(String::as_str));
    images.into_iter().map(|(image, _)| image).collect()
}

fn missing_for<'a>(state: &'a State, user: ImageUser<'_>, host: &HostId) -> Vec<&'a Image> {
    let Some((deployment, revision)) = find(state, user) else {
        return Vec::new();
    };
    let mut images = images_on(state, revision, host);
    images.retain(|image| !state.has_image(host, &image.id) && should_keep(state, deployment, revision, image, host));
    images
}

/// Whether `host` is among the [`COPIES`] hosts that suit the image best, and a ready host has the image to give.
fn should_keep(state: &State, deployment: &Deployment, revision: &Revision, image: &Image, host: &HostId) -> bool {
    let ready = || state.hosts.keys().filter(|id| state.is_host_ready(id));
    let has_failed_to_fetch = |id: &HostId| {
        let faults = state.faults.get(id);
        faults.is_some_and(|faults| faults.value.images.contains_key(&image.id))
    };
    let mut candidates: Vec<&HostId> = ready()
        .filter(|id| state.availability(id) == Availability::Active)
        .filter(|id| images_on(state, revision, id).contains(&image) && !has_failed_to_fetch(id))
        .collect();

    // If only one host meets the constraints, another keeps the image for its replacement.
    candidates.sort_by_key(|id| (!allows_host(state, deployment, id), !state.has_image(id, &image.id)));
    let is_chosen = candidates.into_iter().take(COPIES).any(|id| id == host);
    is_chosen && ready().any(|id| state.has_image(id, &image.id))
}
