//! Decides whether an edit of a stored spec also deploys the image that its tag now means. Docker's client sends the
//! same request with and without `--image` for an unchanged name, so only an update without other changes clearly asks.

use berth_wire::labels::COMPOSE_PROJECT_LABEL;

use super::{image_ids, is_same_but_for_replicas};
use crate::schema::{Image, State};
use crate::services::Service;
use crate::services::names::alias_pattern;
use crate::services::parse::ParsedSpec;

/// What an update does with a new image that it may not have asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rebuild {
    /// The service keeps its image.
    Skipped,
    /// The service gets the new one.
    Deployed,
}

/// `None` if the service already runs the images that were `found` for the edited spec, or the update asks for them.
#[must_use]
pub fn unrequested_rebuild(state: &State, service: &Service, parsed: &ParsedSpec, found: &[&Image]) -> Option<Rebuild> {
    if parsed.image != service.container().image || is_same_but_for_replicas(state, service, parsed) {
        return None;
    }

    let current_ids = image_ids(state.services.revision(&service.current.revision)?);
    let new_images = found.iter().filter(|image| !current_ids.contains(image.id.as_str()));
    let last_tagged = new_images.map(|image| image.tagged).max()?;

    // The last change has left or passed over an image that is older than it.
    let is_passed_over = last_tagged.is_some_and(|tagged| tagged < service.updated);
    // Only `compose up` runs a project's migrations first.
    let is_from_compose = alias_pattern(service).is_some();
    Some(if is_passed_over || is_from_compose {
        Rebuild::Skipped
    } else {
        Rebuild::Deployed
    })
}

/// Gives an edit of a stack's stored spec the data that the service has of its project's secrets and configs.
/// Newer data is from a `compose up` that has not deployed it.
pub fn keep_project_data(state: &State, parsed: &mut ParsedSpec) {
    let services = &state.services;
    let Some(service) = services.live().find(|service| service.name == parsed.name) else {
        return;
    };
    let (Some(project), Some(revision)) = (service.compose_project(), services.revision(&service.current.revision))
    else {
        return;
    };

    for file in &mut parsed.task.files {
        if let Some(secret) = services.secrets.get(&file.secret)
            && secret
                .labels
                .get(COMPOSE_PROJECT_LABEL)
                .is_some_and(|owner| owner == project)
            && let Some(deployed) = revision
                .spec
                .files
                .iter()
                .find(|deployed| deployed.secret == file.secret)
            && services.secret_data.contains_key(&deployed.version)
        {
            file.version.clone_from(&deployed.version);
        }
    }
}
