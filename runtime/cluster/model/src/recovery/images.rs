//! The images that a cluster needs, and their names.

use std::collections::BTreeMap;

use berth_wire::maps::CollectMap as _;

use crate::causes::describe_image;
use crate::schema::{Image, State};
use crate::services::Revision;
use crate::services::ownership::needed_revisions;

/// Each use of an image by a service, a release or a placed container, with the user's name.
fn uses(state: &State) -> Vec<(&Image, &str)> {
    let services = &state.services;
    let released = services.released.values();
    let mut revisions: Vec<(&Revision, &str)> = released
        .map(|kept| (&kept.revision, kept.deployment.spec.name.as_str()))
        .collect();
    for (service, revision) in needed_revisions(services) {
        let service = services.all.get(service).filter(|service| !service.is_removed());
        revisions.extend(
            services
                .revision(revision)
                .zip(service.map(|service| service.name.as_str())),
        );
    }
    let mut uses = Vec::new();
    for (revision, user) in revisions {
        uses.extend(revision.all_images().map(|(image, _)| (image, user)));
    }
    for container in state.containers.values() {
        let images = container.request.iter().flat_map(|request| request.images());
        uses.extend(images.map(|image| (image, container.name())));
    }
    uses.retain(|(image, _)| !image.id.is_empty());
    uses
}

/// The IDs of the images and copied binds that the cluster runs or can return to, each with a description.
#[must_use]
pub fn needed_images(state: &State) -> BTreeMap<String, String> {
    let image_uses = uses(state).into_iter();
    image_uses
        .map(|(image, user)| (image.id.clone(), describe_image(&image.name, user)))
        .collect_map()
}

/// The names that hosts report, each with the ID of its image.
pub(super) fn reported_names(state: &State) -> impl Iterator<Item = (&String, &String)> {
    let images = state.status.values().flat_map(|status| &status.inventory.images);
    let names = images.flat_map(|(id, names)| names.iter().map(move |name| (name, id)));
    names.filter(|(name, _)| !name.starts_with("<none>"))
}

/// The IDs of the needed images, by name. Of several with one name, those for `architecture` come first, and then the
/// one that was tagged last.
#[must_use]
pub fn image_names(state: &State, architecture: &str) -> BTreeMap<String, String> {
    let mut uses = uses(state);
    uses.sort_by_key(|(image, _)| image.tagged);
    let rank = |image: &Image| (image.architecture == architecture, image.tagged);
    let ranks = BTreeMap::from_iter(uses.iter().map(|(image, _)| (&image.id, rank(image))));
    let mut names = Vec::from_iter(reported_names(state).filter(|(_, id)| ranks.contains_key(id)));
    names.sort_by_key(|(_, id)| ranks[id]);
    names
        .into_iter()
        .map(|(name, id)| (name.clone(), id.clone()))
        .collect_map()
}
