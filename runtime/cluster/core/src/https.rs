//! This host's part in the HTTPS routes. [`berth_cluster_model::services::https`] decides, and [`berth_https`] serves.
//!
//! ```text
//!                 ┌─► routes ─┬─ disk        the network's probes
//!   store ── view ┤           ├────────────► serve ──► the proxy process
//!     ▲           └─► keys ───┴─ disk          │
//!     ├──────────────── the proxy's status ◄───┘
//!     └── issuer ◄──► the CA, on the scheduling host only
//! ```
//!
//! The loops run concurrently, so neither the disk, the store nor the CA delays the removal of an endpoint. Without a
//! route they only wait for the view to change.

mod acme_client;
mod canary_requests;
mod failing_requests;
mod issuer;
mod keys;
mod name_check;
mod order;
mod process;
mod routes;
mod saved;
mod serve;
mod task_ports;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;

use berth_cluster_model::report::https::{https_report, route_reports};
use berth_cluster_model::services::canary_requests::Reading;
use berth_cluster_model::services::https::ProxyStatus;
use berth_cluster_model::{Scope, State};
use berth_https::{Action, Durations, Report, Table, TaskCount};
use berth_wire::https::HttpsReport;
use berth_wire::ids::ServiceId;
use berth_wire::prometheus::Page;
use tokio::sync::watch;

use crate::identity::Identity;
use crate::identity::machine::now;
use crate::network::NetworkAgent;
use crate::secrets::SecretKeys;
use crate::state::ClusterStore;
use crate::state::view::View;
use crate::transport::outbound::Outbound;
pub(crate) use acme_client::{check_url, parse_cas};
use keys::Keys;
pub use process::run_proxy;
pub(crate) use serve::LocalProxy;

/// The first bucket of the requests' durations. Each further one doubles it.
const FIRST_BUCKET_MICROS: u64 = 1_000;
/// Up to 66 s, and one for longer requests.
const DURATION_BUCKETS: usize = 18;

/// Runs the proxy of a joined host, and orders certificates while it is the scheduling host.
#[derive(Debug)]
pub(crate) struct HttpsAgent {
    identity: Arc<Identity>,
    store: Arc<ClusterStore>,
    secret_keys: Arc<SecretKeys>,
    network: Arc<NetworkAgent>,
    outbound: Arc<Outbound>,
    proxy: LocalProxy,
    /// The table without certificates and probe results; `None` until the disk or the store has provided it.
    routes: watch::Sender<Option<Table>>,
    keys: watch::Sender<Keys>,
    /// The outer `None` lasts until the first pass, and the inner one while there is no route.
    status: watch::Sender<Option<Option<ProxyStatus>>>,
    counters: watch::Sender<Report>,
    /// See [`ProxyStatus::closed`].
    closed_ports: watch::Sender<BTreeSet<SocketAddrV4>>,
    /// See [`ProxyStatus::failing`].
    failing_services: watch::Sender<BTreeSet<ServiceId>>,
}

fn reading_of(count: &TaskCount) -> Reading {
    Reading {
        since: count.since,
        requests: count.requests,
        failed: count.failed,
    }
}

/// Prometheus gets every fourth of the proxy's bounds, since each is a series of its own there.
fn doubling_buckets(durations: &Durations) -> [u64; DURATION_BUCKETS] {
    let mut buckets = [0; DURATION_BUCKETS];
    for (millis, count) in &durations.counts {
        let doublings = u64::from(*millis).next_power_of_two().ilog2() as usize;
        buckets[doublings.min(DURATION_BUCKETS - 1)] += count;
    }
    buckets
}

/// Whether anything differs that routes, certificates or orders depend on. It compares only pointers.
fn concerns_routes(old: &State, new: &State) -> bool {
    let (before, after) = (&old.services, &new.services);
    let is_same = old.network.balancers.ptr_eq(&new.network.balancers)
        && old.network.tunnels.ptr_eq(&new.network.tunnels)
        && old.https.names.ptr_eq(&new.https.names)
        && old.https.hosts.ptr_eq(&new.https.hosts)
        && old.https.setting == new.https.setting
        && old.hosts.ptr_eq(&new.hosts)
        && old.restored.ptr_eq(&new.restored)
        && old.settings.ptr_eq(&new.settings)
        && old.scheduler == new.scheduler
        && before.secrets.ptr_eq(&after.secrets)
        && before.secret_data.ptr_eq(&after.secret_data);
    let may_have_routes = after.lock.is_some() || is_being_restored(old);
    !before.all.ptr_eq(&after.all) || old.unreadable != new.unreadable || !is_same && may_have_routes
}

/// Whether some host may yet write back a service that a restored store lacks.
fn is_being_restored(state: &State) -> bool {
    state.restored.keys().any(|host| state.hosts.contains_key(host))
}

/// Whether a route may exist although the state does not show it.
fn may_lack_routes(state: &State) -> bool {
    is_being_restored(state) || state.is_held(Scope::Owners)
}

impl HttpsAgent {
    pub(crate) fn new(
        identity: Arc<Identity>,
        store: Arc<ClusterStore>,
        secret_keys: Arc<SecretKeys>,
        network: Arc<NetworkAgent>,
        outbound: Arc<Outbound>,
        proxy: LocalProxy,
    ) -> Self {
        Self {
            routes: watch::Sender::new(saved::read(&identity.dir, saved::ROUTES_FILE)),
            keys: watch::Sender::new(Keys::read_saved(&identity.dir)),
            status: watch::Sender::default(),
            counters: watch::Sender::default(),
            closed_ports: watch::Sender::default(),
            failing_services: watch::Sender::default(),
            identity,
            store,
            secret_keys,
            network,
            outbound,
            proxy,
        }
    }

    /// Runs the loops until the task is aborted, which leaves the proxy running.
    pub(crate) async fn run(self: Arc<Self>) {
        let dir = &self.identity.dir;
        let routed = |routes: &Option<Table>| routes.clone().filter(|table| !table.routes.is_empty());
        let has_password = |table: &Table| table.backends.values().any(|backend| backend.users.is_some());
        let users = |keys: &Keys| keys.users.to_save();
        tokio::join!(
            self.follow_routes(),
            self.follow_keys(),
            saved::follow(dir, saved::ROUTES_FILE, self.routes.subscribe(), routed, has_password),
            saved::follow(dir, saved::KEYS_FILE, self.keys.subscribe(), Keys::to_save, |_| false),
            saved::follow(dir, saved::USERS_FILE, self.keys.subscribe(), users, |_| true),
            self.serve(),
            self.check_task_ports(),
            self.publish_status(),
            self.publish_canary_requests(self.counters.subscribe()),
            self.watch_failures(self.counters.subscribe()),
            self.issue_certificates(),
        );
    }

    /// Stops serving and forgets the keys, because a member has confirmed that this host was removed.
    pub(crate) fn on_removed(&self) {
        self.routes.send_replace(Some(Table::default()));
        self.keys.send_replace(Keys::default());
    }

    pub(crate) fn report(&self, view: &View) -> HttpsReport {
        https_report(view, &self.keys.borrow().own, now())
    }

    /// The certificates as this host has them.
    pub(crate) fn own_certificates(&self) -> berth_cluster_model::report::https::OwnCertificates {
        self.keys.borrow().own.clone()
    }

    /// The proxy's counters, which are read about once a second while it has routes.
    pub(crate) fn watch_counters(&self) -> watch::Receiver<Report> {
        self.counters.subscribe()
    }

    /// The service of each route that has one.
    pub(crate) fn services_by_route(&self) -> BTreeMap<String, ServiceId> {
        let mut services = BTreeMap::new();
        for route in self.routes.borrow().iter().flat_map(|table| &table.routes) {
            if let Action::Forward(id) = &route.action {
                services.insert(route.to_string(), ServiceId::new(id));
            }
        }
        services
    }

    /// The metrics of this host's proxy, if it should have one.
    pub(crate) fn write_metrics(&self, page: &mut Page) {
        let Some(Some(status)) = &*self.status.borrow() else {
            return;
        };
        let (report, is_listening) = (
            self.counters.borrow(),
            status.error.is_none() && status.taken_ports.is_empty(),
        );
        page.gauge(
            "berth_https_listening",
            "Whether this host's proxy has ports 80 and 443.",
            u8::from(is_listening),
        );
        page.gauge(
            "berth_https_connections",
            "Open connections of clients.",
            report.connections,
        );
        let name = "berth_https_requests_total";
        page.head("counter", name, "Responses of this host's proxy.");
        for (route, statuses) in &report.requests {
            for (status, count) in statuses {
                page.sample(name, &[("route", route), ("status", &status.to_string())], count);
            }
        }

        let name = "berth_https_request_duration_seconds";
        page.head(
            "histogram",
            name,
            "Time until the head of a forwarded request's response.",
        );
        for (route, durations) in &report.durations {
            let counts = doubling_buckets(durations);
            page.times(
                name,
                &[("route", route)],
                FIRST_BUCKET_MICROS,
                durations.micros,
                &counts,
            );
        }
    }

    /// Writes the metrics of the cluster's routes. A service that should have no task, such as a stopped one, has none.
    pub(crate) fn write_route_metrics(&self, view: &View, page: &mut Page) {
        let mut routes = route_reports(view, &self.keys.borrow().own, now());
        routes.retain(|(route, _)| route.wanted_tasks > 0);
        if routes.is_empty() {
            return;
        }

        let name = "berth_https_route_served";
        page.head(
            "gauge",
            name,
            "Whether a request would reach a task with a valid certificate.",
        );
        // Skip a route whose first certificate is still on its way, since nothing has failed yet.
        for (route, _) in routes.iter().filter(|(route, _)| !route.is_pending) {
            let labels = [("route", route.route.as_str()), ("service", &route.service)];
            page.sample(name, &labels, u8::from(route.is_served));
        }

        let name = "berth_https_route_problem";
        page.head(
            "gauge",
            name,
            "Always 1; the label has the kind of the route's problem.",
        );
        for (route, cause) in routes.iter().filter_map(|(route, cause)| Some((route, (*cause)?))) {
            let labels = [
                ("route", route.route.as_str()),
                ("service", &route.service),
                ("cause", cause),
            ];
            page.sample(name, &labels, 1);
        }

        let name = "berth_https_certificate_expiry_seconds";
        page.head("gauge", name, "Expiry of a route's certificate, in Unix seconds.");
        for (route, time) in routes.iter().filter_map(|(route, _)| Some((route, route.not_after?))) {
            page.sample(name, &[("route", &route.route)], time);
        }
    }
}
