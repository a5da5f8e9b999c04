//! Host selection for tasks: filters exclude hosts and record why, and a ranking orders the rest.

mod ranking;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::{Availability, Reserved};

use super::has_architecture;
use crate::containers::host_selection::{HostCheck, host_names};
use crate::model::Feature;
use crate::placement::{HostUsage, ResourceLedger, TaskResources};
use crate::services::{Revision, Service, Task, TaskRef};

/// The hosts that have passed all filters so far.
struct Candidates<'q, 'a> {
    hosts: Vec<&'q HostUsage<'a>>,
    /// Each filter that excluded hosts, with the names of those hosts.
    reasons: Vec<String>,
}

impl<'q, 'a> Candidates<'q, 'a> {
    fn all(ledger: &'q ResourceLedger<'a>) -> Self {
        Self {
            hosts: ledger.accounts.iter().collect(),
            reasons: Vec::new(),
        }
    }

    fn require(&mut self, description: &str, passes: impl Fn(&HostUsage<'a>) -> bool) {
        let (kept, excluded): (Vec<_>, Vec<_>) = self.hosts.iter().copied().partition(|usage| passes(usage));
        if !excluded.is_empty() {
            self.reasons
                .push(format!("{description}: not {}", host_names(&excluded)));
        }
        self.hosts = kept;
    }

    fn require_ready(&mut self) {
        self.require(&HostCheck::Ready.description(), |usage| usage.is_ready);
        self.require("a version of berth that runs services", |usage| {
            Feature::Services.is_supported_by(usage.host)
        });
    }

    fn require_active(&mut self) {
        self.require(&HostCheck::Active.description(), |usage| {
            usage.availability() == Availability::Active
        });
    }

    fn rejection(&self) -> String {
        format!("no suitable node ({})", self.reasons.join("; "))
    }
}

/// Counts the tasks that are neither retired nor ended, by host.
pub(crate) fn count_by_host<'a>(tasks: &[TaskRef<'a>]) -> BTreeMap<&'a str, u64> {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for one in tasks.iter().filter(|one| !one.task.is_retired() && !one.has_ended()) {
        *counts.entry(one.task.host.as_str()).or_default() += 1;
    }
    counts
}

/// The active hosts that fit all these tasks together if their volumes come along, best first, or why there is none.
pub(crate) fn hosts_for_all<'a>(ledger: &ResourceLedger<'a>, tasks: &[TaskRef<'a>]) -> Result<Vec<&'a str>, String> {
    // Only the newest task of a slot gets a successor.
    let mut tasks = tasks.to_vec();
    tasks.sort_by_key(|one| one.task.sequence);
    let mut services: BTreeMap<&str, BTreeMap<u64, TaskQuery<'_, 'a>>> = BTreeMap::new();
    for query in tasks.iter().filter_map(|one| TaskQuery::new(ledger, one.task)) {
        services
            .entry(query.service.id.as_str())
            .or_default()
            .insert(query.task.slot, query);
    }
    let mut total = Reserved::default();
    for query in services.values().flat_map(BTreeMap::values) {
        let own = &query.revision.spec.reserved;
        total.memory = total.memory.saturating_add(own.memory);
        total.nano_cpus = total.nano_cpus.saturating_add(own.nano_cpus);
        total.ports.extend(own.ports.iter().cloned());
    }
    let mut candidates = Candidates::all(ledger);
    candidates.require_ready();
    candidates.require_active();
    for (id, slots) in &mut services {
        let others = ledger
            .state
            .services
            .tasks_where(|task| task.service == *id && !slots.contains_key(&task.slot));
        let (other_slots, count) = (count_by_host(&others), slots.len() as u64);
        for query in slots.values_mut() {
            query.other_slots.clone_from(&other_slots);
            query.filter_by_constraints(&mut candidates);
            query.filter_by_platform(&mut candidates);
            query.filter_by_capacity(&mut candidates, &total, count);
        }
    }
    if candidates.hosts.is_empty() {
        return Err(candidates.rejection());
    }
    Ok(match services.values().flat_map(BTreeMap::values).next() {
        Some(query) => query.rank(&candidates.hosts).iter().map(|rank| rank.host).collect(),
        None => candidates.hosts.iter().map(|usage| usage.host.id.as_str()).collect(),
    })
}

/// A task that needs a host.
pub(crate) struct TaskQuery<'q, 'a> {
    ledger: &'q ResourceLedger<'a>,
    service: &'a Service,
    revision: &'a Revision,
    task: &'q Task,
    /// The stored tasks of its slot.
    pub(crate) history: Vec<TaskRef<'a>>,
    /// Whether the task must fit beside those.
    pub(crate) starts_first: bool,
    /// The service's other slots, by host. A slot that belongs to a host but occupies no capacity counts as 0.
    pub(crate) other_slots: BTreeMap<&'q str, u64>,
    /// The host of each other slot's data, with its revision. Only shared volumes need this.
    pub(crate) siblings: BTreeSet<(&'q str, &'q str)>,
}

impl<'q, 'a> TaskQuery<'q, 'a> {
    /// A query that knows no other task of the service yet; `None` if the view lacks the service or revision.
    pub(crate) fn new(ledger: &'q ResourceLedger<'a>, task: &'q Task) -> Option<Self> {
        let services = &ledger.state.services;
        Some(Self {
            ledger,
            service: &services.all.get(&task.service)?.value,
            revision: services.revision(&task.revision)?,
            task,
            history: Vec::new(),
            starts_first: task.starts_first,
            other_slots: BTreeMap::new(),
            siblings: BTreeSet::new(),
        })
    }

    /// Returns the ID of the best host for a pending task, or why none fits. `only` excludes all other hosts.
    pub(crate) fn select_host(&self, only: Option<&str>) -> Result<&'a str, String> {
        let (task, mut candidates) = (self.task, Candidates::all(self.ledger));
        candidates
            .hosts
            .retain(|usage| only.is_none_or(|only| usage.host.id == only));
        if task.slot == 0 {
            candidates.hosts.retain(|usage| usage.host.id == task.home);
        } else {
            self.filter_by_volumes(&mut candidates);
        }
        self.exclude_old_copies(&mut candidates);
        candidates.require_ready();
        if task.home.is_empty() && !self.follows_shared_volume() {
            candidates.require_active();
        }
        // A slot keeps running with its volume when that host's labels or role change.
        if task.slot == 0 || task.home.is_empty() {
            self.filter_by_constraints(&mut candidates);
        }
        self.filter_by_platform(&mut candidates);
        self.filter_by_capacity(&mut candidates, &self.revision.spec.reserved, 1);
        let best = self.rank(&candidates.hosts).first().map(|best| best.host);
        best.ok_or_else(|| candidates.rejection())
    }

    /// The hosts that fit a replacement of a replica that no volume binds.
    pub(crate) fn hosts_for_replacement(&self) -> Vec<&'q HostUsage<'a>> {
        let mut candidates = Candidates::all(self.ledger);
        candidates.require_ready();
        candidates.require_active();
        self.exclude_old_copies(&mut candidates);
        self.filter_by_constraints(&mut candidates);
        self.filter_by_platform(&mut candidates);
        self.filter_by_capacity(&mut candidates, &self.revision.spec.reserved, 1);
        candidates.hosts
    }

    fn filter_by_constraints(&self, candidates: &mut Candidates<'_, 'a>) {
        for constraint in &self.service.current.settings.constraints {
            candidates.require(&constraint.to_string(), |usage| {
                constraint.holds_on(self.ledger.state, usage.host)
            });
        }
    }

    fn filter_by_platform(&self, candidates: &mut Candidates<'_, 'a>) {
        let (ledger, revision) = (self.ledger, self.revision);
        let mut architectures = vec![revision.image.architecture.as_str()];
        architectures.extend(
            revision
                .other_images
                .iter()
                .map(|(image, _)| image.architecture.as_str()),
        );
        let description = HostCheck::Architecture(&architectures.join(" or ")).description();
        candidates.require(&description, |usage| has_architecture(usage.host, revision));
        if self.needs_tunnel() {
            candidates.require("in the cluster network", |usage| {
                ledger.topology.has_working_tunnel(&usage.host.id)
            });
        }
    }

    fn needs_tunnel(&self) -> bool {
        !self.revision.spec.overlays.is_empty() || !self.revision.spec.ingress_targets.is_empty()
    }

    /// Requires capacity for `reserved`, and for that many further `replicas` of the service.
    fn filter_by_capacity(&self, candidates: &mut Candidates<'_, 'a>, reserved: &Reserved, replicas: u64) {
        let Reserved {
            memory,
            nano_cpus,
            ref ports,
        } = *reserved;
        if memory > 0 {
            candidates.require(&HostCheck::Memory(memory).description(), |usage| {
                let freed = self.freed_on(usage).map(|own| own.reserved.memory);
                freed.fold(usage.memory, u64::saturating_sub).saturating_add(memory) <= usage.host.memory
            });
        }
        if nano_cpus > 0 {
            candidates.require(&HostCheck::Cpus(nano_cpus).description(), |usage| {
                let freed = self.freed_on(usage).map(|own| own.reserved.nano_cpus);
                let used = freed.fold(usage.nano_cpus, u64::saturating_sub);
                used.saturating_add(nano_cpus) <= usage.total_nano_cpus()
            });
        }
        if !ports.is_empty() {
            let check = HostCheck::Ports(ports.iter().map(String::as_str).collect());
            candidates.require(&check.description(), |usage| {
                ports.iter().all(|port| self.is_port_free(usage, port))
            });
        }
        let limit = self.service.current.settings.max_per_host;
        if limit > 0 {
            candidates.require(&format!("max replicas per node {limit}"), |usage| {
                let overlaps = self.starts_first && self.held_on(usage).next().is_some();
                self.other_slots_on(usage) + u64::from(overlaps) + replicas <= limit
            });
        }
    }

    fn is_port_free(&self, usage: &HostUsage<'a>, port: &str) -> bool {
        usage.ports.get(port).is_none_or(|holders| {
            let freed = self.freed_on(usage).flat_map(TaskResources::ports);
            *holders <= freed.filter(|own| own == port).count()
        })
    }

    /// What the other tasks of the slot hold on a host.
    fn held_on(&self, usage: &HostUsage<'a>) -> impl Iterator<Item = TaskResources<'a>> {
        let (state, host) = (self.ledger.state, usage.host.id.as_str());
        let there = self.history.iter().filter(move |one| one.task.host == host);
        there.filter_map(move |one| TaskResources::of(state, *one))
    }

    /// What will be free on a host by the time the task starts.
    fn freed_on(&self, usage: &HostUsage<'a>) -> impl Iterator<Item = TaskResources<'a>> {
        let stops_first = !self.starts_first;
        self.held_on(usage).filter(move |_| stops_first)
    }

    fn other_slots_on(&self, usage: &HostUsage<'a>) -> u64 {
        self.other_slots.get(usage.host.id.as_str()).copied().unwrap_or(0)
    }
}
