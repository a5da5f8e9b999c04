//! The filter pipeline of containers and tasks: each step excludes hosts and records why.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;

use berth_wire::cluster::{Availability, Reserved};
use berth_wire::forecast::{Obstacle, ObstacleKind};
use berth_wire::ids::HostId;

use super::HostUsage;
use super::topology::Topology;
use crate::causes::requirements::{Requirement, exclusion};
use crate::schema::excerpt::{MAX_QUOTE_BYTES, MAX_REASON_BYTES, excerpt, stored_bytes};

/// The capacity that containers or tasks need together on one host.
#[derive(Debug, Default)]
pub(crate) struct Demand<'a> {
    memory: u64,
    nano_cpus: u64,
    /// Sorted, each once.
    ports: Vec<&'a str>,
    /// The host, reservations and host ports of each predecessor that will have stopped.
    freed: Vec<(&'a HostId, &'a Reserved, Vec<Cow<'a, str>>)>,
}

impl<'a> Demand<'a> {
    pub(crate) fn of(reservations: impl IntoIterator<Item = &'a Reserved>) -> Self {
        let mut demand = Self::default();
        for reserved in reservations {
            demand.memory = demand.memory.saturating_add(reserved.memory);
            demand.nano_cpus = demand.nano_cpus.saturating_add(reserved.nano_cpus);
            demand.ports.extend(reserved.ports.iter().map(String::as_str));
        }

        demand.ports.sort_unstable();
        demand.ports.dedup();
        demand
    }

    /// Counts what a predecessor holds on `host` as free.
    pub(crate) fn replace(
        &mut self,
        host: &'a HostId,
        reserved: &'a Reserved,
        ports: impl Iterator<Item = Cow<'a, str>>,
    ) {
        self.freed.push((host, reserved, ports.collect()));
    }

    /// The reservations and host ports of the predecessors on this host.
    pub(crate) fn freed_on(&self, usage: &HostUsage<'_>) -> impl Iterator<Item = (&Reserved, &[Cow<'a, str>])> {
        let on_host = self.freed.iter().filter(|(host, ..)| *host == usage.id);
        on_host.map(|(_, reserved, ports)| (*reserved, ports.as_slice()))
    }

    /// Whether nothing but predecessors holds the port on this host.
    pub(crate) fn is_port_free(&self, usage: &HostUsage<'_>, port: &str) -> bool {
        let Some(&holders) = usage.ports.get(port) else {
            return true;
        };
        let freed_ports = self.freed_on(usage).flat_map(|(_, ports)| ports);
        holders <= freed_ports.filter(|freed| *freed == port).count()
    }
}

/// What the next filter is about.
#[derive(Debug, Default)]
enum Topic {
    #[default]
    Unnamed,
    /// An empty subject stands for the filter's requirement.
    Named(Obstacle),
    /// Hosts come to pass it by themselves.
    Temporary,
}

/// Finds all the filters that must change for a host to pass. One that would exclude the last hosts is skipped, so
/// that it does not hide the later ones.
#[derive(Debug, Default)]
struct Diagnosis {
    topic: Topic,
    /// The volumes and constraints that have left only some hosts.
    narrowing: Vec<Obstacle>,
    blocking: BTreeSet<Obstacle>,
}

impl Diagnosis {
    /// Records a filter that `passed` of `total` hosts pass. Returns whether to apply it.
    fn record(&mut self, requirement: Requirement<'_>, passed: usize, total: usize) -> bool {
        let mut obstacle = match std::mem::take(&mut self.topic) {
            Topic::Unnamed => ObstacleKind::Other.of(requirement.passed_by_no_host()),
            Topic::Named(obstacle) => obstacle,
            Topic::Temporary => return false,
        };
        if obstacle.subject.is_empty() {
            obstacle.subject = requirement.to_string();
        }

        if passed == 0 && total > 0 {
            self.blocking.extend(self.narrowing.drain(..).chain([obstacle]));
        } else if passed < total && matches!(obstacle.kind, ObstacleKind::Volume | ObstacleKind::Constraint) {
            self.narrowing.push(obstacle);
        }
        passed > 0
    }
}

/// The hosts that have passed all filters so far.
#[derive(Debug)]
pub(crate) struct Candidates<'q, 'a> {
    pub(crate) hosts: Vec<&'q HostUsage<'a>>,
    /// Each filter that excluded hosts, with the names of those hosts, as far as [`MAX_REASON_BYTES`] allows.
    pub(crate) reasons: Vec<String>,
    /// Whether [`Self::require_reported`] has excluded a host.
    pub(crate) may_change: bool,
    diagnosis: Option<Diagnosis>,
}

impl<'q, 'a> Candidates<'q, 'a> {
    pub(crate) fn new(hosts: impl IntoIterator<Item = &'q HostUsage<'a>>) -> Self {
        Self {
            hosts: hosts.into_iter().collect(),
            reasons: Vec::new(),
            may_change: false,
            diagnosis: None,
        }
    }

    /// Candidates for [`Self::into_obstacles`], from which no host may be chosen.
    pub(crate) fn for_diagnosis(hosts: impl IntoIterator<Item = &'q HostUsage<'a>>) -> Self {
        Self {
            diagnosis: Some(Diagnosis::default()),
            ..Self::new(hosts)
        }
    }

    /// Whether a diagnosis has skipped a filter that no host passes.
    pub(crate) fn has_obstacles(&self) -> bool {
        self.diagnosis
            .as_ref()
            .is_some_and(|diagnosis| !diagnosis.blocking.is_empty())
    }

    pub(crate) fn into_obstacles(self) -> BTreeSet<Obstacle> {
        self.diagnosis.unwrap_or_default().blocking
    }

    /// Names the next filter for a diagnosis. With an empty `subject`, the filter's requirement names it.
    pub(crate) fn about(&mut self, kind: ObstacleKind, subject: impl Display) -> &mut Self {
        if let Some(diagnosis) = &mut self.diagnosis {
            diagnosis.topic = Topic::Named(kind.of(subject.to_string()));
        }
        self
    }

    /// Marks the next filter as one for which waiting is enough.
    pub(crate) fn for_now(&mut self) -> &mut Self {
        if let Some(diagnosis) = &mut self.diagnosis {
            diagnosis.topic = Topic::Temporary;
        }
        self
    }

    /// Excludes the hosts that do not pass, and records them under `requirement`.
    pub(crate) fn require(&mut self, requirement: Requirement<'_>, passes: impl Fn(&HostUsage<'a>) -> bool) {
        if let Some(diagnosis) = &mut self.diagnosis {
            let passed = self.hosts.iter().filter(|usage| passes(usage)).count();
            if !diagnosis.record(requirement, passed, self.hosts.len()) {
                return;
            }
        }

        let excluded: Vec<_> = self.hosts.extract_if(.., |usage| !passes(usage)).collect();
        if !excluded.is_empty() {
            self.record_exclusion(requirement, &excluded);
        }
    }

    /// The reasons are stored in a bounded field, so each is worded at once to know its size.
    fn record_exclusion(&mut self, requirement: Requirement<'_>, excluded: &[&HostUsage<'_>]) {
        let requirement = excerpt(requirement.to_string(), MAX_QUOTE_BYTES);
        let reason = exclusion(&requirement, host_names(excluded));

        // The newest reason stays, since it may be the one that excludes the last host.
        let mut bytes: usize = self
            .reasons
            .iter()
            .chain([&reason])
            .map(|text| stored_bytes(text))
            .sum();
        while bytes > MAX_REASON_BYTES
            && let Some(dropped) = self.reasons.pop()
        {
            bytes -= stored_bytes(&dropped);
        }
        self.reasons.push(reason);
    }

    /// A filter that may be using stale data: hosts report their images, local containers, container removals and
    /// probe results with a short delay.
    pub(crate) fn require_reported(&mut self, requirement: Requirement<'_>, passes: impl Fn(&HostUsage<'a>) -> bool) {
        let before = self.hosts.len();
        self.require(requirement, passes);
        self.may_change |= self.hosts.len() < before;
    }

    /// A filter that is skipped if no host passes it.
    pub(crate) fn prefer(&mut self, requirement: Requirement<'_>, passes: impl Fn(&HostUsage<'a>) -> bool) {
        if self.hosts.iter().any(|usage| passes(usage)) {
            self.require(requirement, passes);
        }
    }

    pub(crate) fn require_ready(&mut self) {
        self.for_now().require(Requirement::Responds, |usage| usage.is_ready);
    }

    pub(crate) fn require_active(&mut self) {
        self.about(ObstacleKind::Availability, "");
        self.require(Requirement::Active, |usage| {
            usage.availability() == Availability::Active
        });
    }

    /// An unknown architecture, of an image or of a host, excludes nothing.
    pub(crate) fn require_architecture(&mut self, names: &[&str]) {
        self.require(Requirement::Architecture(names), |usage| {
            let Some(architecture) = usage.host.facts.get("architecture") else {
                return true;
            };
            names.iter().any(|name| name.is_empty() || name == architecture)
        });
    }

    pub(crate) fn require_tunnel(&mut self, topology: &Topology<'_>) {
        self.for_now().require_reported(Requirement::InClusterNetwork, |usage| {
            topology.has_working_tunnel(usage.id)
        });
    }

    /// Requires the memory, CPUs and host ports of `demand`. What its predecessors hold counts as free.
    pub(crate) fn require_capacity(&mut self, demand: &Demand<'_>) {
        let Demand { memory, nano_cpus, .. } = *demand;
        if memory > 0 {
            self.about(ObstacleKind::Capacity, "");
            self.require_reported(Requirement::FreeMemory(memory), |usage| {
                let freed = demand.freed_on(usage).map(|(reserved, _)| reserved.memory);
                let used = freed.fold(usage.memory, u64::saturating_sub);
                used.saturating_add(memory) <= usage.host.memory
            });
        }

        if nano_cpus > 0 {
            self.about(ObstacleKind::Capacity, "");
            self.require_reported(Requirement::FreeNanoCpus(nano_cpus), |usage| {
                let freed = demand.freed_on(usage).map(|(reserved, _)| reserved.nano_cpus);
                let used = freed.fold(usage.nano_cpus, u64::saturating_sub);
                used.saturating_add(nano_cpus) <= usage.total_nano_cpus()
            });
        }

        self.about(ObstacleKind::Ports, "");
        self.require_reported(Requirement::FreePorts(&demand.ports), |usage| {
            demand.ports.iter().all(|port| demand.is_port_free(usage, port))
        });
    }
}

pub(crate) fn host_names<'a>(hosts: &[&HostUsage<'a>]) -> Vec<&'a str> {
    hosts.iter().map(|usage| usage.host.name.as_str()).collect()
}
