//! The filter pipeline of containers and tasks: each step excludes hosts and records why.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;

use berth_wire::cluster::{Availability, Reserved};

use super::HostUsage;
use super::topology::Topology;

/// Maximum number of hosts listed by name in a reason; the rest are only counted.
const MAX_LISTED_NAMES: usize = 8;

/// The capacity that containers or tasks need together on one host.
#[derive(Debug, Default)]
pub(crate) struct Demand<'a> {
    memory: u64,
    nano_cpus: u64,
    ports: BTreeSet<&'a str>,
    /// The host, reservations and host ports of each predecessor that will have stopped.
    freed: Vec<(&'a str, &'a Reserved, Vec<Cow<'a, str>>)>,
}

impl<'a> Demand<'a> {
    pub(crate) fn of(reservations: impl IntoIterator<Item = &'a Reserved>) -> Self {
        let mut demand = Self::default();
        for reserved in reservations {
            demand.memory = demand.memory.saturating_add(reserved.memory);
            demand.nano_cpus = demand.nano_cpus.saturating_add(reserved.nano_cpus);
            demand.ports.extend(reserved.ports.iter().map(String::as_str));
        }
        demand
    }

    /// Counts what a predecessor holds on `host` as free.
    pub(crate) fn replace(&mut self, host: &'a str, reserved: &'a Reserved, ports: impl Iterator<Item = Cow<'a, str>>) {
        self.freed.push((host, reserved, ports.collect()));
    }

    pub(crate) fn freed_on(&self, usage: &HostUsage<'_>) -> impl Iterator<Item = (&Reserved, &[Cow<'a, str>])> {
        let there = self.freed.iter().filter(|(host, ..)| *host == usage.host.id);
        there.map(|(_, reserved, ports)| (*reserved, ports.as_slice()))
    }

    pub(crate) fn is_port_free(&self, usage: &HostUsage<'_>, port: &str) -> bool {
        usage.ports.get(port).is_none_or(|holders| {
            let freed = self.freed_on(usage).flat_map(|(_, ports)| ports);
            *holders <= freed.filter(|own| *own == port).count()
        })
    }
}

/// The hosts that have passed all filters so far.
#[derive(Debug)]
pub(crate) struct Candidates<'q, 'a> {
    pub(crate) hosts: Vec<&'q HostUsage<'a>>,
    /// Each filter that excluded hosts, with the names of those hosts.
    pub(crate) reasons: Vec<String>,
    /// Whether [`Self::require_reported`] has excluded a host.
    pub(crate) may_change: bool,
}

impl<'q, 'a> Candidates<'q, 'a> {
    pub(crate) fn new(hosts: impl IntoIterator<Item = &'q HostUsage<'a>>) -> Self {
        Self {
            hosts: hosts.into_iter().collect(),
            reasons: Vec::new(),
            may_change: false,
        }
    }

    pub(crate) fn require(&mut self, description: impl Display, passes: impl Fn(&HostUsage<'a>) -> bool) {
        let excluded: Vec<_> = self.hosts.extract_if(.., |usage| !passes(usage)).collect();
        if !excluded.is_empty() {
            self.reasons
                .push(format!("{description}: not {}", host_names(&excluded)));
        }
    }

    /// A filter that may be using stale data: hosts report their images, local containers, container removals and
    /// probe results with a short delay.
    pub(crate) fn require_reported(&mut self, description: impl Display, passes: impl Fn(&HostUsage<'a>) -> bool) {
        let before = self.hosts.len();
        self.require(description, passes);
        self.may_change |= self.hosts.len() < before;
    }

    /// A filter that is skipped if no host passes it.
    pub(crate) fn prefer(&mut self, description: impl Display, passes: impl Fn(&HostUsage<'a>) -> bool) {
        if self.hosts.iter().any(|usage| passes(usage)) {
            self.require(description, passes);
        }
    }

    pub(crate) fn require_ready(&mut self) {
        self.require("answers", |usage| usage.is_ready);
    }

    pub(crate) fn require_active(&mut self) {
        self.require("neither drained nor paused", |usage| {
            usage.availability() == Availability::Active
        });
    }

    /// An unknown architecture, of an image or of a host, excludes nothing.
    pub(crate) fn require_architecture(&mut self, names: &[&str]) {
        self.require(format_args!("architecture {}", names.join(" or ")), |usage| {
            let own = usage.host.facts.get("architecture");
            own.is_none_or(|own| names.iter().any(|name| name.is_empty() || name == own))
        });
    }

    pub(crate) fn require_tunnel(&mut self, topology: &Topology<'_>) {
        self.require_reported("in the cluster network", |usage| {
            topology.has_working_tunnel(&usage.host.id)
        });
    }

    pub(crate) fn require_capacity(&mut self, demand: &Demand<'_>) {
        let Demand { memory, nano_cpus, .. } = *demand;
        if memory > 0 {
            let description = match memory % (1 << 30) {
                0 => format!("{} GiB free", memory >> 30),
                _ => format!("{} MiB free", memory.div_ceil(1 << 20)),
            };
            self.require_reported(description, |usage| {
                let freed = demand.freed_on(usage).map(|(own, _)| own.memory);
                freed.fold(usage.memory, u64::saturating_sub).saturating_add(memory) <= usage.host.memory
            });
        }
        if nano_cpus > 0 {
            let number = format!("{}.{:09}", nano_cpus / 1_000_000_000, nano_cpus % 1_000_000_000);
            let number = number.trim_end_matches('0').trim_end_matches('.');
            self.require_reported(format_args!("{number} CPUs free"), |usage| {
                let freed = demand.freed_on(usage).map(|(own, _)| own.nano_cpus);
                let used = freed.fold(usage.nano_cpus, u64::saturating_sub);
                used.saturating_add(nano_cpus) <= usage.total_nano_cpus()
            });
        }
        self.require_reported(describe_ports(demand.ports.iter().copied()), |usage| {
            demand.ports.iter().all(|port| demand.is_port_free(usage, port))
        });
    }
}

pub(crate) fn describe_ports<'a>(ports: impl ExactSizeIterator<Item = &'a str>) -> String {
    let noun = if ports.len() == 1 { "port" } else { "ports" };
    format!("{noun} {} free", truncated_list(ports))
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
