//! Decides who gets an HTTPS route, and when a name gets a certificate.

pub mod password;
pub mod renewal;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use berth_wire::https::{CERTIFICATE_LABEL, HTTPS_LABEL, HttpsSetting, PORT_LABEL};
use berth_wire::ids::HostId;
use berth_wire::network::{Transport, parse_port_key};
use berth_wire::transaction::Transaction;

use super::parse::{Options, ParsedSpec};
use super::{Service, TaskRef, TaskSpec};
use crate::CommandError;
use crate::causes::{NetworkCause, PortCause};
pub use crate::schema::https::{
    Account, Certificate, Failure, FailureKind, Https, HttpsState, NameRecord, Order, Owner, ProxyStatus, Route,
};
use crate::schema::https::{host_key, setting_key};
use crate::schema::{State, TransactionBuilder};

/// Every host holds a certificate for each name. Further names are refused.
const MAX_NAMES: usize = 500;
/// Each route has its own metrics on every host. Further ones are refused.
const MAX_ROUTES: usize = 2_000;

/// Gives a spec with routes but without `berth.https.port` the only TCP port that it or its image exposes. `of_image`
/// has ports such as `80/tcp` or `80`.
///
/// # Errors
/// If there is none, or several.
pub fn choose_port<'a>(parsed: &mut ParsedSpec, of_image: impl Iterator<Item = &'a str>) -> Result<(), CommandError> {
    // The port is 0 while the label is unset.
    let Some(https) = parsed.settings.https.as_mut().filter(|https| https.port == 0) else {
        return Ok(());
    };

    let exposed = match exposed_tcp_ports(&parsed.task, of_image)?[..] {
        [only] => {
            https.port = only;
            return Ok(());
        }
        [] => "no TCP port".to_owned(),
        [first, second] => format!("{first} and {second}"),
        ref several => format!("{} TCP ports", several.len()),
    };
    let image = &parsed.image;
    Err(CommandError::invalid(format!(
        "{HTTPS_LABEL}: {image} exposes {exposed}; set {PORT_LABEL}"
    )))
}

/// The TCP ports in the container that the image exposes, or the spec exposes or publishes. They are sorted.
fn exposed_tcp_ports<'a>(task: &TaskSpec, of_image: impl Iterator<Item = &'a str>) -> Result<Vec<u16>, CommandError> {
    let parse = |key: &str| parse_port_key(key).or_else(|| Some((key.parse().ok()?, Transport::Tcp)));
    let options = Options::parse(&task.template.container_spec)?;

    let mut ports = BTreeSet::from_iter(of_image.filter_map(parse));
    ports.extend(options.exposed_ports().filter_map(parse));
    ports.extend(task.host_ports.iter().map(|port| (port.target, port.protocol)));
    ports.extend(&task.ingress_targets);

    let tcp = ports.into_iter().filter(|(_, protocol)| *protocol == Transport::Tcp);
    Ok(tcp.map(|(port, _)| port).collect())
}

/// Checks the routes of a service's next generation against the rest of the cluster. `task` is what it runs.
pub(super) fn check(state: &State, service: &Service, task: &TaskSpec) -> Result<(), CommandError> {
    let Some(https) = &service.current.settings.https else {
        return Ok(());
    };

    let refuse = |reason: &str| Err(CommandError::invalid(format!("{HTTPS_LABEL}: {reason}")));
    if service.current.settings.job.is_some() {
        return refuse("a job cannot have a route");
    }
    if task.network_mode == "host" {
        return refuse("a service in the host's network cannot have a route");
    }
    if state.network.active_range().is_none() {
        let users = "the routes of berth.https".into();
        return Err(CommandError::conflict(NetworkCause::NetworkOff { users }));
    }

    check_claims(state, service, https)?;
    if let Some(secret) = &https.certificate
        && state.certificate_secret(service).is_none()
    {
        return Err(CommandError::not_found(format!(
            "{CERTIFICATE_LABEL}: secret not found: {secret}"
        )));
    }
    Ok(())
}

/// Checks that the service's routes and redirects are free, and within the cluster's limits.
fn check_claims(state: &State, service: &Service, https: &Https) -> Result<(), CommandError> {
    // A route may pass to another service of its project. A deploy changes one service at a time, and its client has
    // checked that the files name each route once.
    let claims = BTreeSet::from_iter(https.claims());
    let project = service.compose_project();
    let is_passed_on = |route: &Route, from: &Service| {
        project.is_some() && from.compose_project() == project && claims.contains(route)
    };
    let mut other_routes = state.routes();
    other_routes.retain(|route, owner| owner.service.id != service.id && !is_passed_on(route, owner.service));

    if let Some((route, owner)) = https.claims().find_map(|route| other_routes.get_key_value(route)) {
        return Err(CommandError::conflict(PortCause::RouteOfService {
            route: route.to_string(),
            service_name: owner.service.name.clone(),
        }));
    }

    let all_routes = other_routes.keys().copied().chain(https.claims());
    let names = BTreeSet::from_iter(all_routes.map(|route| &route.name));
    if names.len() > MAX_NAMES || other_routes.len() + https.claims().count() > MAX_ROUTES {
        return Err(CommandError::invalid(PortCause::TooManyRoutes {
            max_names: MAX_NAMES,
            max_routes: MAX_ROUTES,
        }));
    }
    Ok(())
}

/// The services that have their own certificate in the secret `id`.
pub fn certificate_users<'a>(state: &'a State, id: &'a str) -> impl Iterator<Item = (&'a Service, &'a Https)> {
    let is_user = move |service: &Service| state.certificate_secret(service).is_some_and(|secret| secret.id == id);
    state.routed_services().filter(move |(service, _)| is_user(service))
}

/// The address at which each serving task of a host should take the requests of routes, with its process ID.
#[must_use]
pub fn local_endpoints(state: &State, host: &HostId) -> BTreeSet<(SocketAddrV4, i64)> {
    let endpoint = |stored: TaskRef<'_>| {
        let report = stored.report?;
        let service = state.services.all.get(&stored.task.service)?;
        let address = SocketAddrV4::new(report.mesh_address?, service.https_of(stored.task)?.port);
        stored.is_serving().then_some((address, report.pid))
    };
    let tasks = state.services.tasks_where(|task| task.is_on(host));
    BTreeSet::from_iter(tasks.into_iter().filter_map(endpoint))
}

/// Stores the setting. Even an unchanged one ends the backoff of every name.
#[must_use]
pub fn put_setting(state: &State, setting: &HttpsSetting) -> Transaction {
    let mut writes = TransactionBuilder::default();
    writes.if_key_unchanged(setting_key(), state.https.setting.as_ref());
    writes.set(setting_key(), setting).build()
}

/// The write that makes the store show what a host's proxy has, unless it does. `status` is `None` without a proxy.
#[must_use]
pub fn publish_proxy(state: &State, host: &HostId, status: Option<&ProxyStatus>) -> Option<Transaction> {
    let stored = state.https.hosts.get(host);
    if stored.map(|stored| &*stored.value) == status || !state.hosts.contains_key(host) {
        return None;
    }

    let mut writes = TransactionBuilder::default();
    writes.if_key_unchanged(host_key(host), stored);
    Some(match status {
        Some(status) => writes.set(host_key(host), status).build(),
        None => writes.delete(host_key(host)).build(),
    })
}
