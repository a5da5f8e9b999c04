//! The state of each HTTPS route, in the words that the commands, the web UI and notifications share.

use std::collections::BTreeMap;

use berth_wire::clock::{NANOS_PER_SECOND, render_zulu};
use berth_wire::https::{HttpsReport, RouteReport};
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::message::{Message, Remedies};

use crate::causes::HttpsCause;
use crate::network::https_endpoints;
use crate::schema::State;
use crate::schema::https::{Failure, FailureKind, Owner, ProxyStatus, Route};
use crate::services::constraints::count_slots;
use crate::services::https::renewal::{Name, Step};

/// Nothing renews a user's own certificate, so it is a problem this many seconds before its end.
pub(crate) const MIN_OWN_CERTIFICATE_SECS: i64 = 14 * 86_400;

/// What only a host knows of a name: its own certificate, or one that a restored store lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnCertificate {
    /// When the one that it serves expires.
    pub not_after: Option<i64>,
    /// Why that is not the one in the secret.
    pub failure: Option<String>,
}

/// By name.
pub type OwnCertificates = BTreeMap<String, OwnCertificate>;

/// What a route's problem is about, as a label of the metrics.
pub type ProblemKind = &'static str;

/// What a route's problem is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteFault {
    Certificate,
    Users,
    Tasks,
    Hosts,
    /// A host may serve it without its current passwords.
    OldPasswords,
    Renewal,
    /// The user's own certificate expires soon.
    Expiry,
}

impl RouteFault {
    fn label(self) -> ProblemKind {
        match self {
            Self::Certificate => "certificate",
            Self::Users | Self::OldPasswords => "users",
            Self::Tasks => "tasks",
            Self::Hosts => "hosts",
            Self::Renewal => "renewal",
            Self::Expiry => "expiry",
        }
    }
}

/// The state of a name's certificate.
#[derive(Debug, Default)]
struct CertificateState {
    /// When it expires, in Unix seconds; `None` if there is none.
    not_after: Option<i64>,
    /// See [`crate::services::https::Certificate::since`].
    since: i64,
    /// Why it was not issued or renewed.
    failure: Option<Message>,
    /// Whether it comes from a secret.
    is_own: bool,
}

impl CertificateState {
    fn is_valid(&self, now: i64) -> bool {
        self.not_after.is_some_and(|time| time > now)
    }

    /// When it expires, if that is soon and nothing renews it.
    fn near_end(&self, now: i64) -> Option<i64> {
        self.not_after
            .filter(|end| self.is_own && now >= end - MIN_OWN_CERTIFICATE_SECS)
    }

    /// The state in a few words, for a table.
    fn summary(&self, now: i64) -> String {
        let Some(not_after) = self.not_after else {
            return match &self.failure {
                Some(failure) => format!("none: {}", failure.text().split(". ").next().unwrap_or_default()),
                None => "pending".to_owned(),
            };
        };

        let time = render_zulu(not_after.saturating_mul(NANOS_PER_SECOND), false);
        let date: String = time.chars().take("YYYY-MM-DD".len()).collect();
        if self.is_valid(now) {
            format!("valid until {date}")
        } else {
            format!("expired on {date}")
        }
    }
}

/// Describes all routes at `now`, in Unix seconds.
#[must_use]
pub fn https_report(state: &State, own: &OwnCertificates, now: i64) -> HttpsReport {
    let mut remedies = Remedies::default();
    let mut routes = Vec::new();
    for (mut route, _) in route_reports(state, own, now) {
        remedies.take_from(&mut route.remedies);
        routes.push(route);
    }

    let proxies = running_proxies(state).filter(|_| !routes.is_empty());
    let problems = proxies.filter_map(|(host, proxy)| host_problem(state.host_name(host), proxy));
    HttpsReport {
        setting: state.https.setting(),
        problems: problems.map(|problem| remedies.record_and_render(problem)).collect(),
        routes,
        remedies,
        ..HttpsReport::default()
    }
}

/// Each route, with the kind of its problem.
#[must_use]
pub fn route_reports(state: &State, own: &OwnCertificates, now: i64) -> Vec<(RouteReport, Option<ProblemKind>)> {
    let reports = route_faults(state, own, now).into_iter();
    reports
        .map(|(report, fault)| (report, fault.map(RouteFault::label)))
        .collect()
}

/// Each of [`State::routes`], in that order, with what its problem is about.
pub(crate) fn route_faults(state: &State, own: &OwnCertificates, now: i64) -> Vec<(RouteReport, Option<RouteFault>)> {
    let names = state.routed_names();
    let mut tasks_by_service = BTreeMap::new();
    let mut reports = Vec::new();

    for (route, owner) in state.routes() {
        let local = own.get(&route.name).cloned().unwrap_or_default();
        let has_certificate_in_secret = names.get(route.name.as_str()).is_some_and(Option::is_some);
        let mut standing = if has_certificate_in_secret {
            CertificateState {
                failure: local.failure.map(Message::from),
                is_own: true,
                ..CertificateState::default()
            }
        } else {
            standing_with_ca(state, &route.name, now)
        };
        standing.not_after = standing.not_after.max(local.not_after);

        let tasks = tasks_by_service
            .entry(owner.service.id.clone())
            .or_insert_with(|| count_tasks(state, owner));
        reports.push(describe_route(state, route, owner, &standing, *tasks, now));
    }
    reports
}

/// A proxy outlives its daemon, but nothing then vouches for it or for its endpoints.
pub(crate) fn running_proxies(state: &State) -> impl Iterator<Item = (&HostId, &ProxyStatus)> {
    let proxies = state.https.hosts.iter().map(|(host, proxy)| (host, &*proxy.value));
    proxies.filter(|(host, _)| state.is_host_ready(host))
}

fn host_problem(host_name: &str, proxy: &ProxyStatus) -> Option<HttpsCause> {
    let host_name = host_name.to_owned();
    if let Some(error) = proxy.error.clone() {
        return Some(HttpsCause::ProxyFailed { host_name, error });
    }
    if !proxy.taken_ports.is_empty() {
        let ports = proxy.taken_ports.clone();
        return Some(HttpsCause::ProxyPortTaken { host_name, ports });
    }
    let error = proxy.key_error.clone()?;
    Some(HttpsCause::ProxyLacksKeys { host_name, error })
}

/// How far the hosts are with a route's current passwords.
enum Passwords {
    /// Also for an open route.
    InForce,
    Loading,
    Unusable(HttpsCause),
    /// A host that does not respond lacks them. Its proxy may still run, with the table that it had.
    Evaded(HttpsCause),
}

fn passwords_of(state: &State, owner: Owner<'_>) -> Passwords {
    let Some(secret) = (state.users_secret_name(owner.service)).filter(|_| owner.redirects_to.is_none()) else {
        return Passwords::InForce;
    };
    let version = state.users_secret(owner.service).map_or("", |secret| &secret.version);
    let is_current = |proxy: &ProxyStatus| {
        proxy
            .guarded
            .get(owner.service.id.as_str())
            .is_some_and(|own| own == version)
    };

    let mut current = running_proxies(state).filter(|(_, proxy)| is_current(proxy));
    if let Some(failure) = current.find_map(|(_, proxy)| proxy.unusable_users.get(secret)) {
        return Passwords::Unusable(HttpsCause::UsersUnusable {
            secret: secret.to_owned(),
            failure: failure.clone(),
        });
    }

    let outdated = state.https.hosts.iter().filter(|(_, proxy)| !is_current(proxy));
    let outdated = Vec::from_iter(
        outdated
            .map(|(host, _)| host)
            .filter(|host| state.hosts.contains_key(*host)),
    );
    match outdated.iter().find(|host| !state.is_host_ready(host)) {
        Some(host) => Passwords::Evaded(HttpsCause::HostLacksPasswords {
            host_name: state.host_name(host).to_owned(),
        }),
        None if outdated.is_empty() => Passwords::InForce,
        None => Passwords::Loading,
    }
}

/// The tasks of a route's service.
#[derive(Debug, Clone, Copy)]
struct Tasks {
    ready: u64,
    wanted: u64,
    /// The port of one that runs, but does not listen there.
    closed_port: Option<u16>,
}

impl Tasks {
    /// Why none is ready.
    fn cause(self, service_name: &str) -> HttpsCause {
        let service_name = service_name.to_owned();
        match self.closed_port {
            _ if self.wanted == 0 => HttpsCause::RouteStopped { service_name },
            Some(port) => HttpsCause::RoutePortClosed { service_name, port },
            None => HttpsCause::RouteWithoutTasks { service_name },
        }
    }
}

/// Whether the service has endpoints, and its tasks listen at none of them.
pub(crate) fn has_only_closed_ports(state: &State, service: &ServiceId) -> bool {
    let mut endpoints = https_endpoints(state, service);
    endpoints.retain(|(host, _)| !state.is_host_lost(host));
    !endpoints.is_empty()
        && endpoints
            .iter()
            .all(|(host, endpoint)| state.https.is_closed(host, *endpoint))
}

fn count_tasks(state: &State, Owner { service, .. }: Owner<'_>) -> Tasks {
    let mut endpoints = https_endpoints(state, &service.id);
    endpoints.retain(|(host, _)| !state.is_host_lost(host));
    let (closed, ready): (Vec<_>, Vec<_>) = endpoints
        .into_iter()
        .partition(|(host, endpoint)| state.https.is_closed(host, *endpoint));
    let tasks = Vec::from_iter(state.services.tasks_of(&service.id));
    let wanted = (!service.is_leaving()).then(|| count_slots(state, service, &tasks).desired);
    Tasks {
        ready: ready.len() as u64,
        wanted: wanted.unwrap_or(0) as u64,
        closed_port: closed.first().map(|(_, endpoint)| endpoint.address.port()),
    }
}

/// The standing of a name whose certificate comes from the CA. It omits a failure that no longer matters.
fn standing_with_ca(state: &State, name: &str, now: i64) -> CertificateState {
    let name = Name::new(state, name);
    let record = name.record();
    let certificate = record.certificate.as_ref();

    // A CA can postpone a renewal that has failed.
    let is_postponed = certificate.is_some_and(|certificate| name.step(now) == Step::Wait(certificate.renew_at));
    let is_waiting = record.order.is_none() && !name.may_order(now);
    let next_order = || describe_next_order(name, is_waiting, now);

    // A name that has come to lead here gets a fresh start, and so does a retry, unless it has to wait.
    let is_corrected = |failure: &Failure| {
        failure.kind == FailureKind::Blind && record.order.as_ref().is_some_and(|order| !order.is_blind)
    };
    let failure = name.failure().or(record.failure.as_ref().filter(|_| is_waiting));
    let cause = match failure.filter(|failure| !is_corrected(failure)) {
        _ if is_postponed => None,
        Some(failure) if failure.kind == FailureKind::Unavailable => Some(HttpsCause::CaUnavailable {
            error: failure.cause.clone(),
            next_try: if is_waiting {
                name.next_order(now)
            } else {
                failure.next_try()
            },
        }),
        Some(failure) => Some(describe_refusal(failure, next_order())),
        None => is_waiting.then(|| HttpsCause::AllowanceUsed {
            next_order: next_order(),
        }),
    };

    CertificateState {
        not_after: certificate.map(|certificate| certificate.not_after),
        since: certificate.map_or(0, |certificate| certificate.since),
        failure: cause.map(Message::from),
        is_own: false,
    }
}

fn describe_next_order(name: Name<'_>, is_waiting: bool, now: i64) -> Message {
    let time = name.next_order(now);
    if !is_waiting {
        HttpsCause::OrderNow.into()
    } else if name.is_retry_sooner(now) {
        HttpsCause::OrderAtOrOnRetry { time }.into()
    } else {
        HttpsCause::OrderAt { time }.into()
    }
}

fn describe_refusal(failure: &Failure, next_order: Message) -> HttpsCause {
    let error = failure.cause.clone();
    match failure.misdirection.clone() {
        Some(check) => HttpsCause::NameElsewhere {
            check,
            error,
            next_order,
        },
        None => HttpsCause::CaRefuses { error, next_order },
    }
}

/// Describes a route with its most serious problem, and also returns that problem's kind. `standing` is the state of
/// the route's certificate.
fn describe_route(
    state: &State,
    route: &Route,
    owner: Owner<'_>,
    standing: &CertificateState,
    tasks: Tasks,
    now: i64,
) -> (RouteReport, Option<RouteFault>) {
    let is_valid = standing.is_valid(now);
    let has_tasks = tasks.ready > 0 || owner.redirects_to.is_some();

    // A host serves the route once its proxy has loaded the certificate, which shows in the time of the `newest` one
    // that it has. A host that is about to load it is no problem.
    let listens = |proxy: &ProxyStatus| proxy.error.is_none() && !proxy.taken_ports.contains(&443);
    let serving = running_proxies(state).filter(|(_, proxy)| listens(proxy) && proxy.newest >= standing.since);
    let serving_hosts = serving.count() as u64;
    let lags = |proxy: &ProxyStatus| listens(proxy) && proxy.key_error.is_none() && proxy.newest < standing.since;
    let will_serve =
        |host: &HostId| state.is_host_ready(host) && state.https.hosts.get(host).is_none_or(|proxy| lags(proxy));
    let is_being_loaded = is_valid && state.hosts.keys().any(will_serve);

    let passwords = passwords_of(state, owner);
    let has_users = matches!(passwords, Passwords::InForce | Passwords::Evaded(_));
    let is_pending = !is_valid || is_being_loaded || matches!(passwords, Passwords::Loading);

    let name = route.name.clone();
    let problem = match (standing.failure.clone(), passwords) {
        (Some(cause), _) if !is_valid => Some((RouteFault::Certificate, HttpsCause::NoCertificate { name, cause })),
        (None, _) if !is_valid && standing.not_after.is_some() => {
            Some((RouteFault::Certificate, HttpsCause::Expired { name }))
        }
        (_, Passwords::Unusable(cause)) => Some((RouteFault::Users, cause)),
        _ if !has_tasks => Some((RouteFault::Tasks, tasks.cause(&owner.service.name))),
        _ if is_valid && serving_hosts == 0 && !is_being_loaded => Some((RouteFault::Hosts, HttpsCause::NoProxy)),
        (_, Passwords::Evaded(cause)) => Some((RouteFault::OldPasswords, cause)),
        (Some(cause), _) => Some((RouteFault::Renewal, HttpsCause::RenewalFailing { name, cause })),
        (None, _) => standing
            .near_end(now)
            .map(|time| (RouteFault::Expiry, HttpsCause::OwnCertificateEnds { name, time })),
    };
    let (kind, problem) = problem.unzip();

    let mut remedies = Remedies::default();
    let report = RouteReport {
        route: route.to_string(),
        service: owner.service.name.clone(),
        redirects_to: owner.redirects_to.map(str::to_owned),
        ready_tasks: tasks.ready,
        wanted_tasks: tasks.wanted,
        serving_hosts,
        hosts: state.hosts.len() as u64,
        not_after: standing.not_after,
        certificate: standing.summary(now),
        is_pending: problem.is_none() && is_pending,
        is_served: is_valid && has_users && has_tasks && serving_hosts > 0,
        problem: problem.map(|problem| remedies.record_and_render(problem)),
        remedies,
    };
    (report, kind)
}
