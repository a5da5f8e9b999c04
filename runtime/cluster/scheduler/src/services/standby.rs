//! Keeps the images of services and releases on two hosts, since no registry may have them when one host is lost.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;

use super::constraints::allows_host;
use super::{Deployment, Revision};
use crate::model::{Changes, Image, State};

const COPIES: usize = 2;

/// Keeps the [`missing_images`] of one host current, by the ID of a service or released service.
#[derive(Debug, Default)]
pub struct StandbyImages(BTreeMap<String, Vec<Image>>);

impl StandbyImages {
    /// Takes the changes since the last call, or first since an empty state. Returns whether other images are missing.
    pub fn update(&mut self, changes: Changes<'_>, host: &str) -> bool {
        let all = || all_ids(changes.old).chain(all_ids(changes.new)).collect();
        let mut has_changed = false;
        for id in affected_services(changes).unwrap_or_else(all) {
            let images: Vec<Image> = missing_for(changes.new, id, host).into_iter().cloned().collect();
            has_changed |= self.0.remove(id).unwrap_or_default() != images;
            if !images.is_empty() {
                self.0.insert(id.to_owned(), images);
            }
        }
        has_changed
    }

    /// The images to fetch.
    pub fn missing(&self) -> impl Iterator<Item = &Image> {
        self.0.values().flatten()
    }
}

/// The IDs of the services whose image may belong on other hosts now; `None` for all.
fn affected_services(changes: Changes<'_>) -> Option<BTreeSet<&str>> {
    if changes.touch_hosts() || changes.touch_faults() || changes.touch(|state| &state.settings) {
        return None;
    }
    let (services, mut ids) = (&changes.new.services, changes.specs());
    ids.extend(
        changes
            .keys(|state| &state.services.released)
            .into_iter()
            .map(String::as_str),
    );
    for (old, new) in changes.host_statuses()? {
        let (old, new) = (&old.inventory.images, &new.inventory.images);
        let images = old
            .keys()
            .chain(new.keys())
            .filter(|id| old.contains_key(*id) != new.contains_key(*id));
        ids.extend(
            images
                .clone()
                .flat_map(|image| services.index.released_by_image.get(image)),
        );
        let revisions = images.flat_map(|image| services.revisions_with_image(image));
        ids.extend(revisions.flat_map(|revision| services.index.services_by_revision.get(revision)));
    }
    Some(ids)
}

/// The images that `host` should fetch although it may have no task that runs them.
pub fn missing_images<'a>(state: &'a State, host: &'a str) -> impl Iterator<Item = &'a Image> {
    BTreeSet::from_iter(all_ids(state))
        .into_iter()
        .flat_map(move |id| missing_for(state, id, host))
}

fn all_ids(state: &State) -> impl Iterator<Item = &str> {
    state
        .services
        .all
        .keys()
        .chain(state.services.released.keys())
        .map(String::as_str)
}

fn find<'a>(state: &'a State, id: &str) -> Option<(&'a Deployment, &'a Revision)> {
    if let Some(kept) = state.services.released.get(id) {
        return Some((&kept.deployment, &kept.revision));
    }
    let service = state.services.all.get(id).filter(|service| !service.is_removed())?;
    Some((&service.current, state.services.revision(&service.current.revision)?))
}

/// The images that a revision's tasks would need on a host.
fn images_on<'a>(state: &State, revision: &'a Revision, host: &str) -> Vec<&'a Image> {
    let Some(host) = state.hosts.get(host) else {
        return Vec::new();
    };
    let images = revision.images_for(host.facts.get("architecture").map(String::as_str));
    images.into_iter().map(|(image, _)| image).collect()
}

fn missing_for<'a>(state: &'a State, id: &str, host: &str) -> Vec<&'a Image> {
    let Some((deployment, revision)) = find(state, id) else {
        return Vec::new();
    };
    let mut images = images_on(state, revision, host);
    images.retain(|image| !state.has_image(host, &image.id) && should_keep(state, deployment, revision, image, host));
    images
}

fn should_keep(state: &State, deployment: &Deployment, revision: &Revision, image: &Image, host: &str) -> bool {
    let ready = || state.hosts.keys().filter(|id| state.is_host_ready(id));
    let has_failed = |id: &str| {
        state
            .faults
            .get(id)
            .is_some_and(|faults| faults.value.images.contains_key(&image.id))
    };
    let mut candidates: Vec<&String> = ready()
        .filter(|id| state.availability(id) == Availability::Active)
        .filter(|id| images_on(state, revision, id).contains(&image) && !has_failed(id))
        .collect();
    // If only one host meets the constraints, another keeps the image for its replacement.
    candidates.sort_by_key(|id| (!allows_host(state, deployment, id), !state.has_image(id, &image.id)));
    let is_chosen = candidates.into_iter().take(COPIES).any(|id| id == host);
    is_chosen && ready().any(|id| state.has_image(id, &image.id))
}
