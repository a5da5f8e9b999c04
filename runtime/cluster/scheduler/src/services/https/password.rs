//! Keeps a route's password until a label says `none`.
//!
//! A spec that would lose the password gets the service label back, so `inspect` shows it. While no service has the
//! route, a record of its own holds the password.

use berth_wire::docker::service::ServiceSpec;
use berth_wire::https::USERS_LABEL;
use berth_wire::ids::ServiceId;
use berth_wire::message::Message;
use berth_wire::verbatim::Verbatim;

use crate::CommandError;
use crate::causes::HttpsCause;
use crate::model::https::{Route, VacatedRoute};
use crate::model::{State, TransactionBuilder};
use crate::services::parse::{ParsedSpec, Users, read};
use crate::services::{Service, Settings, keys};

/// They are one document, which must fit into a value of the store. Beyond that, the oldest are forgotten.
const MAX_VACATED_ROUTES: usize = 1_000;

/// Returns the spec of a deploy, with the password that it inherits if it says nothing about one. `service` is the one
/// that it updates, or else the new one.
pub(crate) fn keep_in_deploy(
    state: &State,
    service: &Service,
    parsed: &ParsedSpec,
) -> Result<ParsedSpec, CommandError> {
    let mut parsed = parsed.clone();
    if let Some(value) = outranked_change(&service.current.spec, &parsed.spec)? {
        set_label(&mut parsed.spec, &mut parsed.settings, &value)?;
    } else if Users::of(&parsed.spec) == Users::Unset {
        keep(state, service, &mut parsed.spec, &mut parsed.settings)?;
    }
    Ok(parsed)
}

/// The new value of the container label, if an unchanged service label would outrank it. The user may never have
/// written that one.
fn outranked_change(old: &ServiceSpec, new: &ServiceSpec) -> Result<Option<String>, CommandError> {
    let [old_label, new_label] = [old, new].map(|spec| spec.labels.get(USERS_LABEL));
    let [before, after] = [old, new].map(|spec| spec.task_template.container_spec.labels.get(USERS_LABEL));
    if new_label.is_none() || new_label != old_label || before == after {
        return Ok(None);
    }
    let names_users = Users::of_container(new)? != Users::Unset;
    Ok(after.filter(|_| names_users).cloned())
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
    match own.or_else(|| of_predecessor(state, service, settings)) {
        Some(secret) => set_label(spec, settings, secret),
        None => Ok(()),
    }
}

fn set_label(spec: &mut Verbatim<ServiceSpec>, settings: &mut Settings, value: &str) -> Result<(), CommandError> {
    let mut json = spec.json();
    json["Labels"][USERS_LABEL] = value.into();
    *spec = read(json)?;
    if let Some(https) = &mut settings.https {
        https.users = Users::of(spec).secret().map(str::to_owned);
    }
    Ok(())
}

fn routes_of(settings: &Settings) -> &[Route] {
    settings.https.as_ref().map_or(&[], |https| &https.routes)
}

fn vacated_routes(state: &State) -> &[VacatedRoute] {
    let record = state.services.vacated_routes.as_ref();
    record.map_or(&[], |record| record.value.as_slice())
}

/// The secret that protects a route which `service` takes over with these settings.
fn of_predecessor<'a>(state: &'a State, service: &Service, settings: &Settings) -> Option<&'a str> {
    let held = routes_of(&service.current.settings);
    let is_taken_over = |route: &Route| routes_of(settings).contains(route) && !held.contains(route);

    let of_holder = state
        .routed_services()
        .filter(|(_, https)| https.routes.iter().any(is_taken_over))
        .find_map(|(_, https)| https.users.as_deref());
    let vacated = vacated_routes(state).iter().find(|entry| is_taken_over(&entry.route));
    of_holder.or(vacated.map(|entry| entry.users.as_str()))
}

/// Records the password of each route that `next`, a service's next generation, gives up to no other service. Forgets
/// those of the routes that it has.
pub(crate) fn record_vacated_routes(state: &State, next: &Service, writes: &mut TransactionBuilder) {
    let kept = if next.is_removed() {
        &[]
    } else {
        routes_of(&next.current.settings)
    };
    let before = vacated_routes(state);
    let mut after = Vec::from_iter(before.iter().filter(|entry| !kept.contains(&entry.route)).cloned());

    let old = state.services.all.get(&next.id);
    if let Some(https) = old.and_then(|old| old.current.settings.https.as_ref())
        && let Some(users) = &https.users
    {
        let is_passed_on = |route: &Route| {
            let mut services = state.routed_services();
            services.any(|(other, https)| other.id != next.id && https.routes.contains(route))
        };
        for route in &https.routes {
            if !kept.contains(route) && !is_passed_on(route) {
                after.retain(|entry| entry.route != *route);
                after.push(VacatedRoute {
                    route: route.clone(),
                    users: users.clone(),
                });
            }
        }
    }

    let newest = &after[after.len().saturating_sub(MAX_VACATED_ROUTES)..];
    if newest != before {
        writes.set(keys::vacated_routes(), &newest);
    }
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
