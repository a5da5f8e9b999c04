//! Builds the proxy's table from the store, and narrows its endpoints by what this host observes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::network::https_endpoints;
use berth_cluster_model::{Scope, State};
use berth_https::{Action, Backend, Endpoint, Protocol, Route, Table};
use berth_wire::cluster::Availability;
use berth_wire::data::Standing;
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::network::HostNetwork;
use tokio::time::{Instant, sleep_until};

use super::name_check::proof_of;
use super::{HttpsAgent, concerns_routes, is_being_restored};
use crate::network::wait_for_change;

/// How long a route outlasts a restore that lacks its service. A dead host would never write that back.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(300);

impl HttpsAgent {
    /// A view that was never loaded leaves the saved routes in place.
    pub(super) async fn follow_routes(&self) {
        let (mut views, mut keep_until) = (self.store.view.clone(), None);
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            keep_until = is_being_restored(&view).then(|| keep_until.unwrap_or(Instant::now() + WRITE_BACK_TIMEOUT));
            let deadline = keep_until.filter(|time| *time > Instant::now());
            if view.is_synced && self.identity.standing() != Standing::Removed {
                let mut table = desired_table(&view, &self.identity.id);
                self.routes.send_if_modified(|known| {
                    if let Some(known) = known.as_ref() {
                        keep_held(&mut table, known, &view);
                    }
                    if let Some(known) = known.as_ref().filter(|_| deadline.is_some()) {
                        keep_unknown_services(&mut table, known, &view);
                        keep_passwords(&mut table, known);
                    }
                    known.replace(table) != *known
                });
            }
            tokio::select! {
                changed = wait_for_change(&mut views, view, concerns_routes) => if changed.is_err() { return },
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
        }
    }
}

/// The routing table that the HTTPS proxy of `host` should have. Later steps add the certificates, and for each
/// endpoint the number that identifies its host in the cluster network. A host that is not in the cluster gets no
/// routes.
fn desired_table(state: &State, host: &HostId) -> Table {
    let mut table = Table {
        // The subnets whose `X-Forwarded-*` and PROXY headers the proxy believes.
        trusted: state.https.setting().trust,
        is_drained: state.availability(host) == Availability::Drain,
        ..Table::default()
    };
    let routes = state.routes();
    if routes.is_empty() || !state.hosts.contains_key(host) {
        return table;
    }

    for (route, owner) in routes {
        let id = &owner.service.id;
        table
            .backends
            .entry(id.to_string())
            .or_insert_with(|| backend(state, id));

        // The CA may send its request to any host, so each proxy has the challenges of all open orders.
        if let Some(record) = state.https.names.get(&route.name)
            && let Some(order) = &record.order
        {
            table.challenges.extend(order.challenge.clone());
        }

        table.routes.push(Route {
            name: route.name.clone(),
            prefix: route.prefix.clone(),
            action: match owner.redirects_to {
                Some(name) => Action::Redirect(name.to_owned()),
                None => Action::Forward(id.to_string()),
            },
        });
    }

    // With this challenge, the scheduling host checks that a name leads to this cluster.
    let scheduler = state.scheduler.as_ref();
    table
        .challenges
        .extend(scheduler.map(|scheduler| proof_of(&scheduler.host)));
    table
}

/// Keeps what the table would lose to an unreadable document.
fn keep_held(table: &mut Table, known: &Table, state: &State) {
    if state.is_held(Scope::Owners) {
        keep_unknown_services(table, known, state);
    }
    if state.is_held(Scope::Https) && state.https.setting.is_none() {
        table.trusted.clone_from(&known.trusted);
    }
    if state.is_held(Scope::NetworkTables) {
        for (id, backend) in &mut table.backends {
            if let Some(known) = known.backends.get(id) {
                backend.endpoints.clone_from(&known.endpoints);
            }
        }
    }
}

/// Keeps the routes of the services that the store lacks, with the redirects to them.
fn keep_unknown_services(table: &mut Table, known: &Table, state: &State) {
    let is_unknown =
        |route: &Route| matches!(&route.action, Action::Forward(id) if !state.services.all.contains_key(id.as_str()));
    for route in &known.routes {
        let is_kept = match &route.action {
            Action::Forward(_) => is_unknown(route),
            Action::Redirect(name) => known
                .routes
                .iter()
                .any(|target| target.name == *name && is_unknown(target)),
        };
        if is_kept
            && table
                .routes
                .iter()
                .all(|new| (&new.name, &new.prefix) != (&route.name, &route.prefix))
        {
            table.routes.push(route.clone());
        }
    }
    let backends = known
        .backends
        .iter()
        .filter(|(id, _)| !state.services.all.contains_key(id.as_str()));
    table
        .backends
        .extend(backends.map(|(id, backend)| (id.clone(), backend.clone())));
}

/// A restored store may have a service as it was before it got its password.
fn keep_passwords(table: &mut Table, known: &Table) {
    for (id, backend) in &mut table.backends {
        if backend.users.is_none() {
            backend.users = known.backends.get(id).and_then(|known| known.users.clone());
        }
    }
}

fn backend(state: &State, service: &ServiceId) -> Backend {
    let stored = state.services.all.get(service);
    let mut backend = Backend {
        users: stored
            .and_then(|stored| state.users_secret_name(stored))
            .map(str::to_owned),
        ..Backend::default()
    };
    for (_, task) in https_endpoints(state, service) {
        backend.endpoints.insert(Endpoint {
            address: task.address,
            // `keep_live` fills in the host's number.
            host: 0,
            protocol: if task.is_h2c { Protocol::H2c } else { Protocol::Http1 },
        });
    }
    backend
}

/// What a host reaches of the tasks that it knows.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// Also if it knows none, since no other host could serve them either.
    Enough,
    NoTask,
}

/// Keeps the endpoints that the mesh would choose, once this host has routes to them.
pub(super) fn keep_live(table: &mut Table, network: Option<&HostNetwork>) -> Reach {
    let Some(network) = network else {
        let reach = reach(table, |_| false);
        for backend in table.backends.values_mut() {
            backend.endpoints.clear();
        }
        return reach;
    };
    for backend in table.backends.values_mut() {
        let all = std::mem::take(&mut backend.endpoints);
        let addresses = all.iter().map(|endpoint| *endpoint.address.ip());
        let live = network.live(&BTreeSet::from_iter(
            addresses.filter(|address| network.task_hosts.contains_key(address)),
        ));
        for endpoint in all.into_iter().filter(|endpoint| live.contains(endpoint.address.ip())) {
            let host = network.task_hosts.get(endpoint.address.ip()).copied().unwrap_or(0);
            backend.endpoints.insert(Endpoint { host, ..endpoint });
        }
    }
    let liveness = &network.liveness;
    table.down_hosts.clone_from(&liveness.down);
    table.lost_hosts = &liveness.silent & &liveness.lost;

    // The tasks that have failed or whose host is lost are gone by now.
    reach(table, |endpoint| !liveness.silent.contains(&endpoint.host))
}

fn reach(table: &Table, is_reached: impl Fn(&Endpoint) -> bool) -> Reach {
    let endpoints = || table.backends.values().flat_map(|backend| &backend.endpoints);
    if endpoints().next().is_none() || endpoints().any(is_reached) {
        Reach::Enough
    } else {
        Reach::NoTask
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use berth_cluster_model::services::{Service, keys};

    use super::*;

    /// Whether host 1 is ready. Each service is given by the hosts of its tasks.
    fn is_ready(services: &[&[u8]], situation: &str) -> bool {
        let network = serde_json::json!({
            "mode": "plain", "range": "10.0.0.0/16", "number": 1, "endpoint": "192.0.2.1:4789", "mtu": 1400,
            "peers": {}, "host_addresses": [], "overlays": {}, "routes": {}, "local_addresses": [],
            "virtual_addresses": {}, "mesh": [], "names": {}, "reverse_names": {}, "conflicts": [],
        });
        let mut network: HostNetwork = serde_json::from_value(network).unwrap();
        let mut table = Table::default();
        for (service, hosts) in (0..u8::MAX).zip(services) {
            let backend = table.backends.entry(service.to_string()).or_default();
            for host in *hosts {
                let address = Ipv4Addr::new(10, 0, *host, service);
                network.task_hosts.insert(address, *host);
                backend.endpoints.insert(Endpoint {
                    address: SocketAddrV4::new(address, 80),
                    host: 0,
                    protocol: Protocol::Http1,
                });
            }
        }

        // The adjectives are of host 2, or of the first service's task there.
        let liveness = &mut network.liveness;
        for adjective in situation.split_whitespace() {
            match adjective {
                "down" => liveness.down = [2].into(),
                "silent" => (liveness.down, liveness.silent) = ([2].into(), [2].into()),
                "lost" => liveness.lost = [2].into(),
                "crashed" => liveness.withdrawn = [Ipv4Addr::new(10, 0, 2, 0)].into(),
                _ => {}
            }
        }
        keep_live(&mut table, (situation != "no network").then_some(&network)) == Reach::Enough
    }

    #[test]
    fn a_host_is_unready_only_if_it_reaches_none_of_the_tasks_that_it_knows() {
        let cases: [(&[&[u8]], &str, bool); 10] = [
            (&[&[2]], "", true),
            (&[&[2]], "down", true),
            (&[&[2], &[]], "silent", false),
            (&[&[1, 2]], "silent", true),
            (&[&[2], &[3]], "silent", true),
            (&[&[2]], "silent lost", true),
            (&[&[2]], "crashed", true),
            (&[&[]], "silent", true),
            (&[&[2]], "no network", false),
            (&[&[]], "no network", true),
        ];
        for (services, situation, expected) in cases {
            assert_eq!(is_ready(services, situation), expected, "{services:?} {situation}");
        }
    }

    #[test]
    fn a_restore_removes_no_password() {
        let table = |users: Option<&str>| {
            let mut table = Table::default();
            table.backends.entry("web".to_owned()).or_default().users = users.map(str::to_owned);
            table
        };
        for (restored, expected) in [(None, "known"), (Some("other"), "other")] {
            let mut restored = table(restored);
            keep_passwords(&mut restored, &table(Some("known")));
            assert_eq!(restored, table(Some(expected)));
        }
    }

    #[test]
    fn a_restore_removes_only_the_routes_of_services_that_it_knows() {
        let route = |name: &str, action: fn(String) -> Action, target: &str| Route {
            name: name.to_owned(),
            prefix: String::new(),
            action: action(target.to_owned()),
        };
        let known = Table {
            routes: vec![
                route("new.example", Action::Forward, "new"),
                route("www.new.example", Action::Redirect, "new.example"),
                route("old.example", Action::Forward, "old"),
                route("www.old.example", Action::Redirect, "old.example"),
            ],
            ..Table::default()
        };
        let (mut state, mut table) = (State::default(), Table::default());
        let id = ServiceId::new("old");
        state.apply(
            &keys::service(&id),
            Some(&serde_json::to_string(&Service::new(id.clone())).unwrap()),
            1,
        );
        keep_unknown_services(&mut table, &known, &state);
        assert_eq!(table.routes, known.routes[..2]);
    }
}
