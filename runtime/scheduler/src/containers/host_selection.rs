//! Host selection: filters exclude hosts and record why, preferences narrow the rest, and the strategy picks one.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use berth_wire::cluster::{Availability, Strategy};

use crate::containers::group::ColocationGroup;
use crate::containers::paths::PathChecks;
use crate::model::{Container, Request, Rule, State};
use crate::placement::{HostUsage, ResourceLedger, accounted_hosts, reserved_resources};

/// Maximum number of hosts listed by name in a reason; the rest are only counted.
const MAX_LISTED_NAMES: usize = 8;

/// A hard filter or soft preference applied to a host.
#[derive(Debug, Clone)]
pub(crate) enum HostCheck<'a> {
    /// The candidate host must be one of these hosts. The string describes the condition to users.
    OneOf(String, Vec<&'a str>),
    /// The candidate host must not be one of these hosts. The string describes the condition to users.
    NoneOf(String, Vec<&'a str>),
    /// Like `OneOf`, for hosts that follow from probes, whose results may be on their way.
    Network(String, Vec<&'a str>),
    Ready,
    Active,
    SupportedVersion,
    Architecture(&'a str),
    Constraint(&'a Rule),
    Affinity(&'a Rule),
    Memory(u64),
    Cpus(u64),
    Ports(Vec<&'a str>),
    /// The host must have this many free container slots, as limited by classic Swarm's `containerslots` label.
    Slots(usize),
    Images,
}

/// Containers that must be placed together on one host.
#[derive(Debug)]
pub(crate) struct PlacementQuery<'a> {
    members: Vec<(&'a str, &'a Container, &'a Request)>,
    /// Containers whose current reservations are ignored when computing a host's free capacity: those being
    /// placed, and those that they replace.
    replaced: Vec<&'a Container>,
    /// Checks that a candidate host must pass, applied before the containers' own placement constraints.
    pub(crate) filters: Vec<HostCheck<'a>>,
    /// Host preferences, highest priority first. They apply after the containers' own soft constraints and affinities.
    pub(crate) preferences: Vec<HostCheck<'a>>,
    /// Whether the query selects a standby host for a future failover, which for now only prefetches the images.
    pub(crate) is_standby: bool,
    /// The live host whose loss the query anticipates.
    pub(crate) assumed_lost: Option<&'a str>,
}

/// The result of host selection.
#[derive(Debug)]
pub(crate) struct HostSelection<'a> {
    /// The selected host's id; `None` if no host fits.
    pub(crate) host: Option<&'a str>,
    /// Each condition that excluded hosts, with the names of those hosts.
    pub(crate) reasons: Vec<String>,
    /// Whether a retry may give a different result: a host failed a check, such as free memory or ports, that
    /// may not yet reflect a recent container removal.
    pub(crate) may_change: bool,
}

impl HostSelection<'_> {
    /// The error message that explains why no host is suitable.
    pub(crate) fn rejection_message(&self) -> String {
        format!("no host fits: {}", self.reasons.join("; "))
    }
}

impl<'a> PlacementQuery<'a> {
    pub(crate) fn new(ledger: &ResourceLedger<'a>, members: impl Iterator<Item = (&'a str, &'a Container)>) -> Self {
        let with_request = |(id, item): (&'a str, &'a Container)| Some((id, item, &**item.request.as_ref()?));
        let members: Vec<_> = members.filter_map(with_request).collect();
        let mut replaced: Vec<&Container> = members.iter().map(|(_, container, _)| *container).collect();
        for (.., request) in &members {
            for &other in ledger.slots.get(request.slot.as_str()).into_iter().flatten() {
                if !replaced.iter().any(|existing| std::ptr::eq(*existing, other)) {
                    replaced.push(other);
                }
            }
        }
        Self {
            members,
            replaced,
            filters: Vec::new(),
            preferences: Vec::new(),
            is_standby: false,
            assumed_lost: None,
        }
    }

    pub(crate) fn containers(&self) -> impl Iterator<Item = (&'a str, &'a Container)> {
        self.members.iter().map(|(id, container, _)| (*id, *container))
    }

    /// Whether `container` is being placed, or is replaced by one that is.
    pub(crate) fn replaces(&self, container: &Container) -> bool {
        self.replaced.iter().any(|other| std::ptr::eq(*other, container))
    }

    fn requests(&self) -> impl Iterator<Item = &'a Request> {
        self.members.iter().map(|(.., request)| *request)
    }

    fn rule_checks(&self, is_soft: bool) -> impl Iterator<Item = HostCheck<'a>> {
        self.requests().flat_map(move |request| {
            let wanted = move |rule: &&Rule| rule.is_soft() == is_soft;
            let constraints = request.constraints.iter().filter(wanted).map(HostCheck::Constraint);
            constraints.chain(request.affinities.iter().filter(wanted).map(HostCheck::Affinity))
        })
    }

    /// Returns two host preferences, in order: reachable from the host that received the create request, and
    /// reachable from all hosts.
    pub(crate) fn reachability_preferences(&self, state: &'a State) -> [HostCheck<'a>; 2] {
        [true, false].map(|client_host_only| {
            let counts = |host: &str| {
                state.is_host_ready(host) && (!client_host_only || self.requests().any(|request| request.asked == host))
            };
            let faults = state.faults.iter().filter(|(host, _)| counts(host));
            let hosts = faults
                .flat_map(|(_, faults)| &faults.value.unreachable)
                .map(String::as_str);
            HostCheck::NoneOf("reached by the other hosts".to_owned(), hosts.collect())
        })
    }

    /// Whether a host passes all mandatory placement checks; preferences are ignored.
    pub(crate) fn fits(&self, ledger: &ResourceLedger<'a>, account: &HostUsage<'a>) -> bool {
        let mut paths = PathChecks::new(self, ledger)
            .into_iter()
            .flat_map(|paths| paths.filters());
        self.fits_without_network(ledger, account) && paths.all(|check| self.is_satisfied(&check, ledger, account))
    }

    pub(crate) fn fits_without_network(&self, ledger: &ResourceLedger<'a>, account: &HostUsage<'a>) -> bool {
        self.hard_filters()
            .iter()
            .all(|check| self.is_satisfied(check, ledger, account))
    }

    fn hard_filters(&self) -> Vec<HostCheck<'a>> {
        let mut checks = self.filters.clone();
        checks.extend(self.rule_checks(false));
        checks.extend([HostCheck::Ready, HostCheck::Active, HostCheck::SupportedVersion]);
        let architectures = self.requests().map(|request| request.image.architecture.as_str());
        checks.extend(
            architectures
                .filter(|name| !name.is_empty())
                .map(HostCheck::Architecture),
        );
        let (mut memory, mut cpus, mut count, mut ports) = (0_u64, 0_u64, 0, BTreeSet::new());
        for (reserved, _) in self
            .members
            .iter()
            .filter_map(|(_, container, _)| reserved_resources(container))
        {
            memory = memory.saturating_add(reserved.memory);
            cpus = cpus.saturating_add(reserved.nano_cpus);
            ports.extend(reserved.ports.iter().map(String::as_str));
            count += 1;
        }
        checks.extend((memory > 0).then_some(HostCheck::Memory(memory)));
        checks.extend((cpus > 0).then_some(HostCheck::Cpus(cpus)));
        checks.extend((!ports.is_empty()).then(|| HostCheck::Ports(ports.into_iter().collect())));
        checks.push(HostCheck::Slots(count));
        checks
    }

    /// The containers being moved or replaced that currently reserve resources on the given host.
    fn replaced_containers_on(&self, account: &HostUsage<'_>) -> impl Iterator<Item = &'a Container> {
        let is_there = |item: &&Container| accounted_hosts(item).any(|host| host == account.host.id);
        self.replaced.iter().copied().filter(is_there)
    }

    pub(crate) fn is_satisfied(
        &self,
        check: &HostCheck<'_>,
        ledger: &ResourceLedger<'_>,
        account: &HostUsage<'_>,
    ) -> bool {
        let id = account.host.id.as_str();
        let freed = || self.replaced_containers_on(account).filter_map(reserved_resources);
        match check {
            HostCheck::OneOf(_, hosts) | HostCheck::Network(_, hosts) => hosts.contains(&id),
            HostCheck::NoneOf(_, hosts) => !hosts.contains(&id),
            HostCheck::Ready => account.is_ready,
            HostCheck::Active => account.availability() == Availability::Active,
            HostCheck::SupportedVersion => account.host.takes_containers,
            HostCheck::Architecture(name) => account.host.facts.get("architecture").is_none_or(|own| own == name),
            HostCheck::Constraint(rule) => satisfies_constraint(rule, account),
            HostCheck::Affinity(rule) => self.satisfies_affinity(rule, ledger, account),
            HostCheck::Memory(bytes) => {
                let others = account
                    .memory
                    .saturating_sub(freed().map(|(item, _)| item.memory).sum());
                others.saturating_add(*bytes) <= account.host.memory
            }
            HostCheck::Cpus(nanos) => {
                let others = account
                    .nano_cpus
                    .saturating_sub(freed().map(|(item, _)| item.nano_cpus).sum());
                others.saturating_add(*nanos) <= account.total_nano_cpus()
            }
            HostCheck::Ports(ports) => ports.iter().all(|port| {
                let own = || freed().flat_map(|(_, ports)| ports).filter(|item| item == port).count();
                account.ports.get(*port).is_none_or(|holders| *holders <= own())
            }),
            HostCheck::Slots(count) => {
                let slots = account
                    .label("containerslots")
                    .and_then(|slots| slots.parse::<usize>().ok());
                slots.is_none_or(|slots| account.count.saturating_sub(freed().count()) + count <= slots)
            }
            HostCheck::Images => self.requests().all(|request| account.has_image(&request.image.id)),
        }
    }

    fn satisfies_affinity(&self, rule: &Rule, ledger: &ResourceLedger<'_>, account: &HostUsage<'_>) -> bool {
        if rule.key().eq_ignore_ascii_case("image") {
            let images = account.status.into_iter().flat_map(|status| &status.inventory.images);
            return rule.is_satisfied_by(images.flat_map(|(id, names)| image_references(id, names)));
        }
        let match_by_name = rule.key().eq_ignore_ascii_case("container");
        let is_member = |id: &str| self.members.iter().any(|(own, ..)| *own == id);
        let neighbours = account.containers.iter().copied().filter(|(id, _)| !is_member(id));
        // Containers that are placed together land on the same host, so they can satisfy each other's affinity rules.
        let include_members = !rule.is_negated() && self.members.len() > 1;
        let members = self
            .members
            .iter()
            .filter(|_| include_members)
            .map(|(id, item, _)| (*id, *item));
        let placed = neighbours.chain(members).flat_map(|(id, item)| {
            let label = item
                .request
                .as_ref()
                .and_then(|request| request.create["Labels"][rule.key()].as_str());
            container_references(match_by_name, id, item.name(), label)
        });
        let local = ledger.state.containers_listed_on(&account.host.id);
        let local = local
            .filter(|item| !ledger.state.containers.contains_key(&item.id))
            .flat_map(|item| {
                let name = item.names.first().map_or("", |name| name.trim_start_matches('/'));
                container_references(
                    match_by_name,
                    &item.id,
                    name,
                    item.labels.get(rule.key()).map(String::as_str),
                )
            });
        rule.is_satisfied_by(placed.chain(local))
    }

    /// A candidate host's sort key under the placement strategy, such as `spread`; lower is better.
    fn rank(&self, strategy: Strategy, account: &HostUsage<'a>) -> impl Ord + use<'a> {
        let replicas = self
            .requests()
            .filter_map(|request| account.replicas.get(request.service.as_str()));
        let (spread, packed) = match strategy {
            Strategy::Spread => ((replicas.sum::<usize>(), account.utilization(), account.count), (0, 0)),
            Strategy::Binpack => ((0, 0, 0), (account.utilization(), account.count)),
        };
        let standby_count = if self.is_standby { account.standby_count } else { 0 };
        let is_remote = self.requests().all(|request| request.asked != account.host.id);
        let host = account.host;
        (standby_count, spread, Reverse(packed), is_remote, host.name.as_str())
    }

    pub(crate) fn select_host(&self, ledger: &ResourceLedger<'a>) -> HostSelection<'a> {
        let mut candidates: Vec<&HostUsage<'a>> = ledger.accounts.iter().collect();
        let (mut reasons, mut may_change) = (Vec::new(), false);
        let mut narrow = |candidates: &mut Vec<&HostUsage<'a>>, check: HostCheck<'a>, is_hard: bool| {
            let (kept, excluded): (Vec<_>, Vec<_>) = candidates
                .iter()
                .partition(|account| self.is_satisfied(&check, ledger, account));
            if excluded.is_empty() || kept.is_empty() && !is_hard {
                return;
            }
            may_change |= check.may_be_stale();
            reasons.push(format!("{}: not {}", check.description(), host_names(&excluded)));
            *candidates = kept;
        };
        let paths = PathChecks::new(self, ledger);
        for check in self
            .hard_filters()
            .into_iter()
            .chain(paths.iter().flat_map(PathChecks::filters))
        {
            narrow(&mut candidates, check, true);
        }
        let soft = paths
            .and_then(|paths| paths.preference(&candidates))
            .into_iter()
            .chain(self.reachability_preferences(ledger.state))
            .chain(self.rule_checks(true))
            .chain(self.preferences.iter().cloned());
        for check in soft {
            narrow(&mut candidates, check, false);
        }
        let strategy = ledger.state.strategy;
        let best = candidates.iter().min_by_key(|account| self.rank(strategy, account));
        if let Some(best) = best.filter(|_| candidates.len() > 1) {
            reasons.push(format!(
                "{}: {} of {}",
                strategy.as_str(),
                best.host.name,
                host_names(&candidates)
            ));
        }
        HostSelection {
            host: best.map(|account| account.host.id.as_str()),
            reasons,
            may_change,
        }
    }
}

impl<'a> HostCheck<'a> {
    /// Excludes hosts that failed to fetch one of the group's images after store index `since`.
    pub(crate) fn can_fetch_images(state: &'a State, group: &ColocationGroup<'_>, since: u64) -> Self {
        let failures = state
            .faults
            .iter()
            .filter(|(_, faults)| faults.index > since)
            .filter_map(|(host, faults)| {
                let mut images = group.members.iter().map(|member| &member.request.image.id);
                Some((host.as_str(), images.find_map(|image| faults.value.images.get(image))?))
            });
        let (hosts, errors): (Vec<&str>, Vec<&String>) = failures.unzip();
        Self::NoneOf(
            format!("can fetch its image ({})", errors.first().map_or("", |error| error)),
            hosts,
        )
    }

    /// Excludes hosts where a local, non-cluster container has the same id as a container in `group`.
    pub(crate) fn has_no_id_conflict(state: &'a State, group: &ColocationGroup<'_>) -> Self {
        let hosts = state
            .faults
            .iter()
            .filter(|(_, faults)| group.members.iter().any(|member| faults.strays.contains(member.id)));
        let hosts = hosts.map(|(host, _)| host.as_str()).collect();
        Self::NoneOf("has no old copy of it".to_owned(), hosts)
    }

    pub(crate) fn excludes(&self, host: &str) -> bool {
        matches!(self, Self::NoneOf(_, hosts) if hosts.contains(&host))
    }

    /// Whether this host filter may be using stale data: hosts report their images, local containers and
    /// container removals with a short delay.
    fn may_be_stale(&self) -> bool {
        matches!(
            self,
            Self::Affinity(_) | Self::Memory(_) | Self::Cpus(_) | Self::Ports(_) | Self::Slots(_) | Self::Network(..)
        )
    }

    pub(crate) fn description(&self) -> String {
        match self {
            Self::OneOf(description, _) | Self::NoneOf(description, _) | Self::Network(description, _) => {
                description.clone()
            }
            Self::Ready => "answers".to_owned(),
            Self::Active => "neither drained nor paused".to_owned(),
            Self::SupportedVersion => "a version of berth that takes containers".to_owned(),
            Self::Architecture(name) => format!("architecture {name}"),
            Self::Constraint(rule) => rule.to_string(),
            Self::Affinity(rule) => format!("affinity {rule}"),
            Self::Memory(bytes) if bytes % (1 << 30) == 0 => format!("{} GiB free", bytes >> 30),
            Self::Memory(bytes) => format!("{} MiB free", bytes.div_ceil(1 << 20)),
            Self::Cpus(nanos) => {
                let number = format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000);
                format!("{} CPUs free", number.trim_end_matches('0').trim_end_matches('.'))
            }
            Self::Ports(ports) if ports.len() == 1 => format!("port {} free", ports[0]),
            Self::Ports(ports) => format!("ports {} free", truncated_list(ports.iter().copied())),
            Self::Slots(_) => "a free container slot".to_owned(),
            Self::Images => "has the image".to_owned(),
        }
    }
}

/// Whether a host meets all hard constraints of a request.
#[must_use]
pub fn meets_constraints(state: &State, host: &str, request: &Request) -> bool {
    state.hosts.get(host).is_some_and(|host| {
        let account = HostUsage::new(state, host);
        request
            .constraints
            .iter()
            .all(|rule| rule.is_soft() || satisfies_constraint(rule, &account))
    })
}

/// Evaluates a constraint on a host. Also accepts Swarm mode's `node.labels.` and `engine.labels.` prefixes.
fn satisfies_constraint(rule: &Rule, account: &HostUsage<'_>) -> bool {
    let (key, host) = (rule.key(), account.host);
    if rule.is_node_key() {
        return rule.is_satisfied_by([host.id.as_str(), host.name.as_str()].into_iter());
    }
    let label = key
        .strip_prefix("node.labels.")
        .or_else(|| key.strip_prefix("engine.labels."));
    rule.is_satisfied_by(account.label(label.unwrap_or(key)).into_iter())
}

/// The strings that an image affinity can match: the image id, and its names with and without tags.
fn image_references<'a>(id: &'a str, names: &'a [String]) -> impl Iterator<Item = &'a str> {
    let digits = id.trim_start_matches("sha256:");
    let repositories = names.iter().filter_map(|name| Some(name.rsplit_once(':')?.0));
    let ids = [id, digits, digits.get(..12).unwrap_or(digits)];
    ids.into_iter()
        .chain(names.iter().map(String::as_str))
        .chain(repositories)
}

/// The strings that an affinity rule is matched against: the container's full id, short id and name if
/// `match_by_name`, otherwise its label value.
fn container_references<'a>(
    match_by_name: bool,
    id: &'a str,
    name: &'a str,
    label: Option<&'a str>,
) -> impl Iterator<Item = &'a str> {
    let references = if match_by_name {
        [Some(id), id.get(..12), Some(name)]
    } else {
        [label, None, None]
    };
    references.into_iter().flatten()
}

pub(crate) fn host_names(accounts: &[&HostUsage<'_>]) -> String {
    let mut names: Vec<&str> = accounts.iter().map(|account| account.host.name.as_str()).collect();
    if names.len() <= MAX_LISTED_NAMES {
        names.sort_unstable();
    }
    truncated_list(names.into_iter())
}

fn truncated_list<'a>(items: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = items.len().saturating_sub(MAX_LISTED_NAMES);
    let named = items.take(MAX_LISTED_NAMES).collect::<Vec<_>>().join(", ");
    if more == 0 {
        named
    } else {
        format!("{named} and {more} more")
    }
}
