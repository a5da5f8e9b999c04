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
use crate::schema::https::{Route, VacatedRoute};
use crate::schema::{State, TransactionBuilder};
use crate::services::parse::{ParsedSpec, Users, read};
use crate::services::{Service, Settings, keys};

/// They are one document, which must fit into a value of the store. Beyond that, the oldest are forgotten.
const MAX_VACATED_ROUTES: usize = 1_000;

/// Returns the spec of a deploy, with the password that it inherits if it says nothing about one. `service` is the one
/// that it updates, or else the new one.
///
/// # Errors
/// If a label would be ignored, or an inherited password would shut out visitors that it never applied to.
pub(crate) fn keep_in_deploy(
    state: &State,
    service: &Service,
    parsed: &ParsedSpec,
) -> Result<ParsedSpec, CommandError> {
    let mut parsed = parsed.clone();
    if names_users(service, &parsed.spec)? {
        return Ok(parsed);
    }

    if let Some(own) = Users::of(&service.current.spec).secret() {
        set_label(&mut parsed.spec, &mut parsed.settings, own)?;
    } else if let Some((route, secret)) = of_predecessor(state, service, &parsed.settings) {
        set_label(&mut parsed.spec, &mut parsed.settings, secret)?;

        // A password applies to all routes of a service.
        let held = routes_of(&service.current.settings);
        let keeps_open_route = routes_of(&parsed.settings).iter().any(|route| held.contains(route));
        if keeps_open_route || state.find_secret(Some(secret), &parsed.spec.labels).is_none() {
            return Err(CommandError::conflict(HttpsCause::PasswordUndecided {
                route: route.to_string(),
                secret: secret.to_owned(),
            }));
        }
    }
    Ok(parsed)
}

/// Whether a deploy says who may visit. The service label outranks the container's, and Berth may have written it.
fn names_users(service: &Service, new: &ServiceSpec) -> Result<bool, CommandError> {
    let old = &service.current.spec;
    let (users, of_container) = (Users::of(new), Users::of_container(new));
    let is_container_changed = of_container != Users::of_container(old);

    match new.labels.get(USERS_LABEL) {
        // Deleting the service label may uncover a `none` from before the password.
        None if users == Users::Everybody => Ok(is_container_changed || Users::of(old).secret().is_none()),
        Some(label) if old.labels.get(USERS_LABEL) == Some(label) && is_container_changed => {
            if of_container != Users::Unset && of_container != users {
                let service_name = service.name.clone();
                return Err(CommandError::conflict(HttpsCause::UsersOutranked { service_name }));
            }
            Ok(users != Users::Unset)
        }
        None | Some(_) => Ok(users != Users::Unset),
    }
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

    let own = Users::of(&service.current.spec).secret();
    let inherited = || of_predecessor(state, service, settings).map(|(_, secret)| secret);
    match own.or_else(inherited) {
        Some(secret) => set_label(spec, settings, secret),
        None => Ok(()),
    }
}

fn set_label(spec: &mut Verbatim<ServiceSpec>, settings: &mut Settings, secret: &str) -> Result<(), CommandError> {
    let mut json = spec.json();
    json["Labels"][USERS_LABEL] = secret.into();
    *spec = read(json)?;
    if let Some(https) = &mut settings.https {
        https.users = Some(secret.to_owned());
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

/// A protected route that `service` takes over with these settings, and its secret.
fn of_predecessor<'a>(state: &'a State, service: &Service, settings: &Settings) -> Option<(&'a Route, &'a str)> {
    let of_holders = state.routed_services().flat_map(|(_, https)| {
        let routes = https.routes.iter();
        routes.filter_map(|route| Some((route, https.users.as_deref()?)))
    });
    let vacated = vacated_routes(state).iter();
    let mut protected = of_holders.chain(vacated.map(|entry| (&entry.route, entry.secret.as_str())));

    let held = routes_of(&service.current.settings);
    protected.find(|(route, _)| routes_of(settings).contains(route) && !held.contains(route))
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

    if let Some(old) = state.services.all.get(&next.id)
        && let Some(secret) = state.users_secret_name(old)
    {
        let is_passed_on = |route: &Route| {
            let mut services = state.routed_services();
            services.any(|(other, https)| other.id != next.id && https.routes.contains(route))
        };
        for route in routes_of(&old.current.settings) {
            if !kept.contains(route) && !is_passed_on(route) {
                after.retain(|entry| entry.route != *route);
                after.push(VacatedRoute {
                    route: route.clone(),
                    secret: secret.to_owned(),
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
    warning(state, id).filter(|_| Users::of(requested).secret().is_none())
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
