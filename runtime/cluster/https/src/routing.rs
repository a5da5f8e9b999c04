//! The table in the form that requests use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use http::StatusCode;
use ipnet::IpNet;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::durations::Durations;
use crate::gate::{Gate, Verifier};
use crate::limits::Limits;
use crate::pool::Pool;
use crate::reason::Reason;
use crate::table::{Action, Endpoint, Route, Table};
use crate::tally::Tally;
use crate::task_counts::TaskCounters;
use crate::users::Users;
use crate::{certificate, lock, path};

/// The current [`Routing`].
pub(crate) struct Router {
    pub(crate) limits: Limits,
    pub(crate) reasons: Tally,
    pub(crate) tasks: TaskCounters,
    verifier: Verifier,
    current: ArcSwap<Routing>,
    changed: watch::Sender<()>,
    lost_hosts: watch::Sender<BTreeSet<u8>>,
    /// Its lock also orders updates.
    is_draining: Mutex<bool>,
}

/// One table. Pools, counters and parsed certificates pass from each to the next.
#[derive(Default)]
pub(crate) struct Routing {
    /// By name, with the longest prefix first.
    sites: HashMap<String, Vec<Rule>>,
    services: HashMap<String, Arc<Service>>,
    /// By name, with the PEM text.
    certificates: HashMap<String, (String, Arc<CertifiedKey>)>,
    users: UserFiles,
    trusted: Vec<IpNet>,
    pub(crate) challenges: BTreeMap<String, String>,
    pub(crate) down_hosts: BTreeSet<u8>,
    pub(crate) is_ready: bool,
    pub(crate) unrouted: Arc<Counters>,
}

/// The usable htpasswd files with their texts, by the name of the secret.
type UserFiles = HashMap<String, (String, Arc<Users>)>;

/// One route.
pub(crate) struct Rule {
    pub(crate) route: Arc<Route>,
    pub(crate) counters: Arc<Counters>,
    normal_prefix: Vec<u8>,
    service: Option<Arc<Service>>,
}

/// The tasks of a service, without those on lost hosts.
struct Service {
    pools: Vec<Arc<Pool>>,
    turn: AtomicUsize,
    /// It belongs to the service, so that no route leads around it.
    gate: Option<Arc<Gate>>,
}

/// The counts of one route.
#[derive(Default)]
pub(crate) struct Counters {
    /// Responses by status, which has three digits.
    statuses: Mutex<BTreeMap<u16, u64>>,
    pub(crate) durations: Mutex<Durations>,
}

impl Rule {
    /// The password check of its service, if that has one.
    pub(crate) fn gate(&self) -> Option<&Arc<Gate>> {
        self.service.as_ref()?.gate.as_ref()
    }
}

impl Counters {
    pub(crate) fn count(&self, status: StatusCode) {
        *lock(&self.statuses).entry(status.as_u16()).or_default() += 1;
    }
}

impl Router {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            reasons: Tally::default(),
            tasks: TaskCounters::default(),
            verifier: Verifier::start(),
            current: ArcSwap::default(),
            changed: watch::Sender::default(),
            lost_hosts: watch::Sender::default(),
            is_draining: Mutex::new(false),
        }
    }

    /// Do not hold the result across an `await`: it would keep old keys and routes alive.
    pub(crate) fn load(&self) -> Guard<Arc<Routing>> {
        self.current.load()
    }

    /// Signals every later table.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Replaces the table, retires the pools of tasks that have left it, and wakes the requests that wait for a task.
    pub(crate) fn set(&self, table: Table) {
        let is_draining = lock(&self.is_draining);
        let old = self.current.load_full();
        let users = user_files(&table.users, &old);
        let services = self.services(&table, &users, &old);
        let new = Arc::new(Routing {
            sites: sites(table.routes, &services, &old),
            services,
            certificates: certificates(table.certificates, &old),
            users,
            trusted: table.trusted.iter().filter_map(|text| subnet(text)).collect(),
            challenges: table.challenges,
            down_hosts: table.down_hosts,
            is_ready: !table.is_drained,
            unrouted: old.unrouted.clone(),
        });
        if *is_draining {
            new.pools().for_each(|pool| pool.close());
        }

        // A pool can get its name later than its endpoint, and keeps its counter if it loses the name first.
        for pool in new.pools() {
            if let Some(name) = table.task_names.get(pool.endpoint.address.ip()) {
                pool.set_counter(self.tasks.of_task(name));
            }
        }

        // No task of the current table may ever be on a lost host, or a repeated request could choose it again.
        let still_lost = &*self.lost_hosts.borrow() & &table.lost_hosts;
        self.set_lost(still_lost);
        self.current.store(new.clone());
        self.set_lost(table.lost_hosts);

        for (id, service) in &old.services {
            for pool in &service.pools {
                if new.pool(id, pool.endpoint).is_none() {
                    pool.retire();
                } else if new.down_hosts.contains(&pool.endpoint.host) {
                    pool.sweep(Duration::ZERO);
                }
            }
        }

        self.changed.send_replace(());
    }

    /// Stops keeping connections to tasks.
    pub(crate) fn begin_drain(&self) {
        let mut is_draining = lock(&self.is_draining);
        *is_draining = true;
        self.load().pools().for_each(|pool| pool.close());
    }

    pub(crate) fn sweep(&self) {
        self.load().pools().for_each(|pool| pool.sweep(self.limits.idle));
    }

    /// A change wakes every connection to a task.
    fn set_lost(&self, hosts: BTreeSet<u8>) {
        if *self.lost_hosts.borrow() != hosts {
            self.lost_hosts.send_replace(hosts);
        }
    }

    fn services(&self, table: &Table, users: &UserFiles, old: &Routing) -> HashMap<String, Arc<Service>> {
        let mut services = HashMap::new();
        for (id, backend) in &table.backends {
            let new_pool = |endpoint| Arc::new(Pool::new(endpoint, self.lost_hosts.subscribe(), self.limits));
            let endpoints = (backend.endpoints.iter()).filter(|endpoint| !table.lost_hosts.contains(&endpoint.host));
            let pools =
                endpoints.map(|&endpoint| old.pool(id, endpoint).cloned().unwrap_or_else(|| new_pool(endpoint)));
            let turn = old.services.get(id).map_or(0, |old| old.turn.load(Ordering::Relaxed));
            let service = Service {
                pools: pools.collect(),
                turn: turn.into(),
                gate: backend.users.as_ref().map(|secret| {
                    let users = users.get(secret).map(|(_, users)| users);
                    let old_gate = old.services.get(id).and_then(|old| old.gate.clone());
                    let kept = old_gate.filter(|gate| gate.has_users(users));
                    kept.unwrap_or_else(|| Arc::new(Gate::new(users.cloned(), self.verifier.clone())))
                }),
            };
            services.insert(id.clone(), Arc::new(service));
        }
        services
    }
}

impl std::fmt::Debug for Router {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Router {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let routing = self.load();
        let name = hello.server_name()?.trim_end_matches('.');
        let certificates = &routing.certificates;
        let (_, key) = certificates.get(name).or_else(|| of_wildcard(certificates, name))?;
        Some(key.clone())
    }
}

impl Routing {
    pub(crate) fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|subnet| subnet.contains(&address))
    }

    /// The first of a request's `senders` that is not trusted, and so cannot have been invented; else the last.
    pub(crate) fn visitor(&self, senders: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
        senders.reduce(|nearer, sender| if self.trusts(nearer) { sender } else { nearer })
    }

    /// The routes of a name, followed by those of its wildcard. `None` if there are neither.
    pub(crate) fn site(&self, name: &str) -> Option<impl Iterator<Item = &Rule> + use<'_>> {
        let exact = self.sites.get(name);

        // A route for all paths, which sorts last, leaves nothing to the wildcard.
        let shortest = exact.and_then(|rules| rules.last());
        let covers_all_paths = shortest.is_some_and(|rule| rule.normal_prefix.is_empty());
        let wildcard = if covers_all_paths {
            None
        } else {
            of_wildcard(&self.sites, name)
        };
        if exact.is_none() && wildcard.is_none() {
            return None;
        }

        Some(exact.into_iter().chain(wildcard).flatten())
    }

    /// Chooses the best task of `route` that is not in `refused`, with those in `broken` after the others.
    pub(crate) fn pick(&self, route: &Route, refused: &[Endpoint], broken: &[Endpoint]) -> Option<Arc<Pool>> {
        let rule = self.rule(route)?;
        // A request that was routed before the password came has not been asked for it.
        if rule.gate().is_some() && !std::ptr::eq(route, &*rule.route) {
            return None;
        }

        let service = rule.service.as_ref()?;
        let turn = service.turn.fetch_add(1, Ordering::Relaxed);
        let (last, first) = service.pools.split_at(turn.checked_rem(service.pools.len())?);
        let pools = first
            .iter()
            .chain(last)
            .filter(|pool| !refused.contains(&pool.endpoint));
        let best = pools.min_by_key(|pool| (self.is_down(pool), broken.contains(&pool.endpoint), pool.cost()));
        best.cloned()
    }

    /// Whether `route` has a task on a host that is not down.
    pub(crate) fn has_live_task(&self, route: &Route) -> bool {
        let service = self.rule(route).and_then(|rule| rule.service.as_ref());
        service.is_some_and(|service| service.pools.iter().any(|pool| !self.is_down(pool)))
    }

    /// The counters that are not empty.
    pub(crate) fn requests(&self) -> BTreeMap<String, BTreeMap<u16, u64>> {
        let rules = self.sites.values().flatten();
        let routed = rules.map(|rule| (rule.route.to_string(), &rule.counters));
        let mut requests = BTreeMap::new();
        for (route, counters) in routed.chain([(String::new(), &self.unrouted)]) {
            let counts = lock(&counters.statuses);
            if !counts.is_empty() {
                requests.insert(route, counts.clone());
            }
        }
        requests
    }

    /// The durations that are not empty.
    pub(crate) fn durations(&self) -> BTreeMap<String, Durations> {
        let mut all = BTreeMap::new();
        for rule in self.sites.values().flatten() {
            let durations = lock(&rule.counters.durations);
            if !durations.counts.is_empty() {
                all.insert(rule.route.to_string(), durations.clone());
            }
        }
        all
    }

    fn is_down(&self, pool: &Pool) -> bool {
        self.down_hosts.contains(&pool.endpoint.host)
    }

    /// The rule with the name and prefix of `route`, which may come from an older table.
    fn rule(&self, route: &Route) -> Option<&Rule> {
        let rules = self.sites.get(&route.name)?;
        rules.iter().find(|rule| rule.route.prefix == route.prefix)
    }

    fn pool(&self, service: &str, endpoint: Endpoint) -> Option<&Arc<Pool>> {
        let pools = &self.services.get(service)?.pools;
        pools.get(pools.binary_search_by_key(&endpoint, |pool| pool.endpoint).ok()?)
    }

    fn pools(&self) -> impl Iterator<Item = &Arc<Pool>> {
        self.services.values().flat_map(|service| &service.pools)
    }
}

/// Finds the rule for a path. Fails if its normal form has another one, because applications read such a path in
/// different ways: either choice would let it pass the other route.
pub(crate) fn find<'a>(
    mut site: impl Iterator<Item = &'a Rule>,
    raw: &str,
    normal: &[u8],
) -> Result<Option<&'a Rule>, Reason> {
    let rule = site.find(|rule| path::is_below(normal, &rule.normal_prefix));
    match rule {
        Some(rule) if !path::is_below(raw.as_bytes(), rule.route.prefix.as_bytes()) => Err(Reason::AmbiguousPath),
        rule => Ok(rule),
    }
}

/// The entry for the wildcard that stands for `name`.
fn of_wildcard<'a, T>(map: &'a HashMap<String, T>, name: &str) -> Option<&'a T> {
    map.get(&format!("*.{}", certificate::parent(name)?))
}

fn sites(routes: Vec<Route>, services: &HashMap<String, Arc<Service>>, old: &Routing) -> HashMap<String, Vec<Rule>> {
    let mut sites: HashMap<_, Vec<_>> = HashMap::new();
    for route in routes {
        let Some(normal_prefix) = path::normalize(&route.prefix).map(Vec::from) else {
            continue;
        };
        // A route that stays behind a password keeps its address, by which `pick` knows the checked requests.
        let old_rule = old.rule(&route);
        let guarded = old_rule.filter(|rule| rule.gate().is_some() && *rule.route == route);
        sites.entry(route.name.clone()).or_default().push(Rule {
            counters: old_rule.map(|rule| rule.counters.clone()).unwrap_or_default(),
            normal_prefix,
            service: match &route.action {
                Action::Forward(id) => services.get(id).cloned(),
                Action::Redirect(_) => None,
            },
            route: guarded.map_or_else(|| Arc::new(route), |rule| rule.route.clone()),
        });
    }
    for rules in sites.values_mut() {
        rules.sort_by_key(|rule| Reverse(rule.normal_prefix.len()));
    }
    sites
}

/// A name whose new certificate is unusable keeps its old one.
fn certificates(texts: BTreeMap<String, String>, old: &Routing) -> HashMap<String, (String, Arc<CertifiedKey>)> {
    let parse = |(name, pem): (String, String)| {
        let entry = match old.certificates.get(&name) {
            Some((old_pem, key)) if *old_pem == pem => (pem, key.clone()),
            old => match certificate::load(&pem) {
                Ok(key) => (pem, Arc::new(key)),
                Err(_) => old?.clone(),
            },
        };
        Some((name, entry))
    };
    texts.into_iter().filter_map(parse).collect()
}

/// An unchanged file keeps the passwords that it remembers. An invalid one is left out, and ends the old one's.
fn user_files(texts: &BTreeMap<String, String>, old: &Routing) -> UserFiles {
    let parse = |(secret, text): (&String, &String)| {
        let users = match old.users.get(secret) {
            Some((old_text, users)) if old_text == text => users.clone(),
            _ => Arc::new(Users::parse(text).ok()?),
        };
        Some((secret.clone(), (text.clone(), users)))
    };
    texts.iter().filter_map(parse).collect()
}

/// A lone address stands for itself.
fn subnet(text: &str) -> Option<IpNet> {
    (text.parse().ok()).or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}
