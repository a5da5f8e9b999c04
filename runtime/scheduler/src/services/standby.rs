//! Keeps each service's images on two hosts, since no registry may have them when one host is lost.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;

use super::Service;
use super::constraints::meets_constraints;
use crate::model::{Changes, Image, State};

const COPIES: usize = 2;

/// Keeps the [`missing_images`] of one host current, by service.
#[derive(Debug, Default)]
pub struct StandbyImages(BTreeMap<String, Vec<Image>>);

impl StandbyImages {
    /// Takes the changes since the last call, or first since an empty state. Returns whether other images are missing.
    pub fn update(&mut self, changes: Changes<'_>, host: &str) -> bool {
        let (old, new) = (&changes.old.services.all, &changes.new.services.all);
        let all = || old.keys().chain(new.keys()).map(String::as_str).collect();
        let mut has_changed = false;
        for id in affected_services(changes).unwrap_or_else(all) {
            let service = new.get(id).filter(|service| !service.is_removed());
            let images = service
                .into_iter()
                .flat_map(|service| missing_for(changes.new, service, host));
            let images: Vec<Image> = images.cloned().collect();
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
    for (old, new) in changes.host_statuses()? {
        let (old, new) = (&old.inventory.images, &new.inventory.images);
        let images = old
            .keys()
            .chain(new.keys())
            .filter(|id| old.contains_key(*id) != new.contains_key(*id));
        let revisions = images.flat_map(|image| services.revisions_with_image(image));
        ids.extend(revisions.flat_map(|revision| services.index.services_by_revision.get(revision)));
    }
    Some(ids)
}

/// The images that `host` should fetch although it may have no task that runs them.
pub fn missing_images<'a>(state: &'a State, host: &'a str) -> impl Iterator<Item = &'a Image> {
    state
        .services
        .live()
        .flat_map(move |service| missing_for(state, service, host))
}

/// The images that the service's tasks would need on a host.
fn images_on<'a>(state: &'a State, service: &Service, host: &str) -> Vec<&'a Image> {
    let revision = state.services.revision(&service.current.revision);
    let Some((revision, host)) = revision.zip(state.hosts.get(host)) else {
        return Vec::new();
    };
    let images = revision.images_for(host.facts.get("architecture").map(String::as_str));
    images.into_iter().map(|(image, _)| image).collect()
}

fn missing_for<'a>(state: &'a State, service: &Service, host: &str) -> Vec<&'a Image> {
    let mut images = images_on(state, service, host);
    images.retain(|image| !state.has_image(host, &image.id) && should_keep(state, service, image, host));
    images
}

fn should_keep(state: &State, service: &Service, image: &Image, host: &str) -> bool {
    let ready = || state.hosts.keys().filter(|id| state.is_host_ready(id));
    let has_failed = |id: &str| {
        state
            .faults
            .get(id)
            .is_some_and(|faults| faults.value.images.contains_key(&image.id))
    };
    let mut candidates: Vec<&String> = ready()
        .filter(|id| state.availability(id) == Availability::Active)
        .filter(|id| images_on(state, service, id).contains(&image) && !has_failed(id))
        .collect();
    // If only one host meets the constraints, another keeps the image for its replacement.
    candidates.sort_by_key(|id| (!meets_constraints(state, service, id), !state.has_image(id, &image.id)));
    let is_chosen = candidates.into_iter().take(COPIES).any(|id| id == host);
    is_chosen && ready().any(|id| state.has_image(id, &image.id))
}
