//! Keeps a route's password until a label says `none`.
//!
//! A spec that would lose the password gets the service label back. So `inspect` shows it, and it outlasts a time
//! without routes.

use berth_wire::docker::service::ServiceSpec;
use berth_wire::https::USERS_LABEL;
use berth_wire::ids::ServiceId;
use berth_wire::labels::COMPOSE_PROJECT_LABEL;
use berth_wire::message::Message;
use berth_wire::verbatim::Verbatim;

use crate::CommandError;
use crate::causes::HttpsCause;
use crate::model::State;
use crate::services::parse::{ParsedSpec, Users, read};
use crate::services::{Deployment, Service, Settings};

/// Returns the spec of a deploy, with the password that it inherits if it says nothing about one. `service` is the one
/// that it updates, or else the new one.
pub(crate) fn keep_in_deploy(
    state: &State,
    service: &Service,
    parsed: &ParsedSpec,
) -> Result<ParsedSpec, CommandError> {
    let mut parsed = parsed.clone();
    if Users::of(&parsed.spec) == Users::Unset {
        keep(state, service, &mut parsed.spec, &mut parsed.settings)?;
    }
    Ok(parsed)
}

/// Gives an earlier spec of `service` the present password, unless it has its own. A rollback does not name the
/// password, so not even a `none` in that spec ends it.
pub(crate) fn keep_in_rollback(
    state: &State,
    service: &Service,
    spec: &mut Verbatim<ServiceSpec>,
    settings: &mut Settings,
) -> Result<(), CommandError> {
    if Users::of(spec).secret().is_some() {
        return Ok(());
    }
    keep(state, service, spec, settings)
}

fn keep(
    state: &State,
    service: &Service,
    spec: &mut Verbatim<ServiceSpec>,
    settings: &mut Settings,
) -> Result<(), CommandError> {
    let own = Users::of(&service.current.spec).secret();
    let Some(secret) = own.or_else(|| of_predecessor(state, service, spec, settings)) else {
        return Ok(());
    };

    let mut json = spec.json();
    json["Labels"][USERS_LABEL] = secret.into();
    *spec = read(json)?;
    if let Some(https) = &mut settings.https {
        https.users = Some(secret.to_owned());
    }
    Ok(())
}

/// The secret that protects a route which `service` takes over with this spec.
fn of_predecessor<'a>(state: &'a State, service: &Service, spec: &ServiceSpec, settings: &Settings) -> Option<&'a str> {
    let held = service
        .current
        .settings
        .https
        .as_ref()
        .map_or(&[][..], |https| &https.routes);
    let wanted = &settings.https.as_ref()?.routes;
    let taken_over = Vec::from_iter(wanted.iter().filter(|route| !held.contains(route)));
    let has_route = |other: &&Deployment| {
        let mut routes = other.settings.https.iter().flat_map(|https| &https.routes);
        routes.any(|route| taken_over.contains(&route))
    };

    let mut holders = Vec::from_iter(
        state
            .services
            .live()
            .map(|other| &other.value.current)
            .filter(has_route),
    );
    // A deploy or rollback may have had to remove the holder first.
    if holders.is_empty() && !state.services.all.contains_key(&service.id) {
        holders.extend(last_released(state, spec).filter(has_route));
    }
    holders.into_iter().find_map(|holder| Users::of(&holder.spec).secret())
}

/// The deployments in the newest recorded release of the spec's project.
fn last_released<'a>(state: &'a State, spec: &ServiceSpec) -> impl Iterator<Item = &'a Deployment> + use<'a> {
    let project = spec.labels.get(COMPOSE_PROJECT_LABEL);
    let history = project.and_then(|project| state.services.histories.get(project));
    let release = history.and_then(|history| history.releases.iter().rfind(|release| !release.services.is_empty()));

    let ids = release.into_iter().flat_map(|release| release.services.values());
    ids.filter_map(|id| Some(&state.services.released.get(id)?.value.deployment))
}

/// The warning for a deploy of the `requested` spec that leaves the service's routes their password.
#[must_use]
pub fn deploy_warning(state: &State, id: &ServiceId, requested: &ServiceSpec) -> Option<Message> {
    warning(state, id).filter(|_| Users::of(requested) == Users::Unset)
}

/// The same for a rollback to the previous spec. `state` is the one before it.
#[must_use]
pub fn rollback_warning(state: &State, id: &ServiceId) -> Option<Message> {
    let previous = state.services.all.get(id)?.previous.as_ref()?;
    warning(state, id).filter(|_| Users::of(&previous.spec).secret().is_none())
}

fn warning(state: &State, id: &ServiceId) -> Option<Message> {
    let service = state.services.all.get(id)?;
    let cause = HttpsCause::PasswordKept {
        service_name: service.name.clone(),
        secret: service.current.settings.https.as_ref()?.users.clone()?,
    };
    Some(cause.into())
}
