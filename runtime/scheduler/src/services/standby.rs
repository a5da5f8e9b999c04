//! Keeps each service's image on two hosts, since no registry may have it when one of them is lost.

use berth_wire::cluster::Availability;

use super::Service;
use super::constraints::meets_constraints;
use crate::model::{Image, State};

const COPIES: usize = 2;

/// The images that `host` should fetch although it may have no task that runs them.
pub fn missing_images<'a>(state: &'a State, host: &'a str) -> impl Iterator<Item = &'a Image> {
    state
        .services
        .live()
        .filter_map(move |service| missing_image(state, service, host))
}

fn missing_image<'a>(state: &'a State, service: &Service, host: &str) -> Option<&'a Image> {
    let revision = state.services.revision(&service.current.revision)?;
    let image_on = |id: &str| {
        let architecture = state.hosts.get(id)?.facts.get("architecture");
        Some(revision.image_for(architecture.map(String::as_str))?.0)
    };
    let image = image_on(host).filter(|image| !state.has_image(host, &image.id))?;
    let ready = || state.hosts.keys().filter(|id| state.is_host_ready(id));
    let has_failed = |id: &str| {
        state
            .faults
            .get(id)
            .is_some_and(|faults| faults.value.images.contains_key(&image.id))
    };
    let mut candidates: Vec<&String> = ready()
        .filter(|id| state.availability(id) == Availability::Active)
        .filter(|id| image_on(id) == Some(image) && !has_failed(id))
        .collect();
    // If only one host meets the constraints, another keeps the image for its replacement.
    candidates.sort_by_key(|id| (!meets_constraints(state, service, id), !state.has_image(id, &image.id)));
    let is_chosen = candidates.into_iter().take(COPIES).any(|id| id == host);
    (is_chosen && ready().any(|id| state.has_image(id, &image.id))).then_some(image)
}
