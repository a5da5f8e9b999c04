//! Host selection for tasks: filters exclude hosts and record why, and a ranking picks one of the rest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::{Availability, Reserved, Strategy};

use super::slots::Slot;
use crate::host_selection::{HostCheck, host_names};
use crate::ledger::{HostUsage, ResourceLedger, TaskResources};
use crate::scheduler::round::SchedulingRound;
use crate::services::constraints::restart::run_time_ms;
use crate::services::constraints::{has_architecture, meets_constraints, pinning_volumes};
use crate::services::template::expand;
use crate::services::{Revision, SERVICES_ATTRIBUTE, Service, Task};

/// A host with less is chosen last: it would probably reject the task, and so fail the update.
const MIN_FREE_DISK_BYTES: u64 = 64 << 20;

impl<'a> SchedulingRound<'a, '_> {
    /// Gives the pending task of `slots[index]`, if there is one, a host or the reason why none fits.
    pub(super) fn place_task(&mut self, service: &Service, slots: &mut [Slot<'a>], index: usize) {
        let (state, slot) = (self.state, &mut slots[index]);
        let Some(newest) = slot.newest_index().filter(|newest| slot.tasks[*newest].host.is_empty()) else {
            return;
        };
        let task = &mut slot.tasks[newest];
        let Some(revision) = state.services.revision(&task.revision) else {
            return;
        };
        let is_released = service.current.settings.is_stateless || !state.hosts.contains_key(&task.home);
        if task.slot != 0 && !task.home.is_empty() && is_released {
            task.edit().home.clear();
        }
        let slot = &slots[index];
        let mut query = TaskQuery {
            ledger: self.ledger(),
            service,
            revision,
            slot,
            task: &slot.tasks[newest],
            starts_first: slot.tasks[newest].starts_first,
            other_slots: count_other_slots(slots, slot),
        };
        let mut selection = query.select_host();
        if selection.is_err() && query.starts_first {
            // The predecessor may be all that is in the way, and it would never stop.
            query.starts_first = false;
            selection = query.select_host();
        }
        let starts_first = query.starts_first;
        let task = &mut slots[index].tasks[newest];
        match selection {
            Ok(host) => {
                let task = task.edit();
                host.clone_into(&mut task.host);
                task.starts_first = starts_first;
                task.pending_reason.clear();
                self.ledger_mut().add_task(host, &revision.spec);
            }
            Err(reason) if reason != task.pending_reason => task.edit().pending_reason = reason,
            Err(_) => {}
        }
    }
}

fn is_per_slot(volume: &str) -> bool {
    volume.contains(".Task.Slot")
}

/// Counts the other slots by host. A host has the count 0 if a slot belongs there but occupies no capacity.
fn count_other_slots<'q, 'a>(slots: &'q [Slot<'a>], own: &Slot<'a>) -> BTreeMap<&'q str, u64> {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for slot in slots.iter().filter(|slot| slot.id != own.id && slot.is_wanted()) {
        let mut counted = "";
        for task in slot.active() {
            let host = if task.host.is_empty() {
                task.home.as_str()
            } else {
                task.host.as_str()
            };
            if !host.is_empty() && host != counted {
                *counts.entry(host).or_default() += u64::from(task.occupies_host());
                counted = host;
            }
        }
    }
    counts
}

/// The hosts that have passed all filters so far.
struct Candidates<'q, 'a> {
    hosts: Vec<&'q HostUsage<'a>>,
    /// Each filter that excluded hosts, with the names of those hosts.
    reasons: Vec<String>,
}

impl<'a> Candidates<'_, 'a> {
    fn require(&mut self, description: &str, passes: impl Fn(&HostUsage<'a>) -> bool) {
        let (kept, excluded): (Vec<_>, Vec<_>) = self.hosts.iter().copied().partition(|usage| passes(usage));
        if !excluded.is_empty() {
            self.reasons
                .push(format!("{description}: not {}", host_names(&excluded)));
        }
        self.hosts = kept;
    }
}

/// A task that needs a host.
struct TaskQuery<'q, 'a> {
    ledger: &'q ResourceLedger<'a>,
    service: &'q Service,
    revision: &'a Revision,
    slot: &'q Slot<'a>,
    task: &'q Task,
    /// Whether the task must fit beside the other tasks of its slot.
    starts_first: bool,
    other_slots: BTreeMap<&'q str, u64>,
}

impl<'a> TaskQuery<'_, 'a> {
    /// Returns the best host's ID, or why no host fits.
    fn select_host(&self) -> Result<&'a str, String> {
        let mut candidates = Candidates {
            hosts: self.ledger.accounts.iter().collect(),
            reasons: Vec::new(),
        };
        if self.task.slot == 0 {
            candidates.hosts.retain(|usage| usage.host.id == self.task.home);
        } else {
            self.filter_by_volumes(&mut candidates);
            self.exclude_ambiguous_copies(&mut candidates);
        }
        self.filter_by_attributes(&mut candidates);
        self.filter_by_capacity(&mut candidates);
        self.best_host(&candidates.hosts)
            .ok_or_else(|| format!("no suitable node ({})", candidates.reasons.join("; ")))
    }

    /// This comes first, so that a task waits for a host with its data instead of starting with an empty volume.
    fn filter_by_volumes(&self, candidates: &mut Candidates<'_, 'a>) {
        let (state, service, task) = (self.ledger.state, self.service, self.task);
        let home = self.ledger.accounts.iter().find(|usage| usage.host.id == task.home);
        for volume in pinning_volumes(state, service, task).into_iter().flatten() {
            let name_on = |usage: &HostUsage<'a>| expand(volume, state, service, task, &usage.host.id);
            let is_free =
                |usage: &HostUsage<'a>| is_per_slot(volume) || !self.other_slots.contains_key(usage.host.id.as_str());
            let has_data = |usage: &HostUsage<'a>| usage.has_volume(&name_on(usage)) && is_free(usage);
            let holder = self.ledger.accounts.iter().find(|usage| has_data(usage));
            // An update may have added a volume that only another host has.
            if let Some(home) = home.filter(|home| holder.is_none() || home.has_volume(&name_on(home))) {
                candidates.require(&format!("has volume {}", name_on(home)), |usage| {
                    usage.host.id == task.home
                });
            } else if let Some(holder) = holder {
                candidates.require(&format!("has volume {}", name_on(holder)), has_data);
            }
        }
        candidates.require("the slot's host", |usage| {
            task.home.is_empty() || usage.host.id == task.home
        });
    }

    /// If a service starts with more copies of a volume than it needs, none is known to be current.
    fn exclude_ambiguous_copies(&self, candidates: &mut Candidates<'_, 'a>) {
        let (state, service, task) = (self.ledger.state, self.service, self.task);
        let replicas = service
            .current
            .settings
            .replicas
            .filter(|_| self.other_slots.is_empty());
        for volume in pinning_volumes(state, service, task).into_iter().flatten() {
            let (name, needed) = (
                expand(volume, state, service, task, ""),
                is_per_slot(volume).then_some(1).or(replicas),
            );
            let copies = self
                .ledger
                .accounts
                .iter()
                .filter(|usage| usage.has_volume(&name) && meets_constraints(state, service, &usage.host.id));
            if task.home.is_empty() && needed.is_some_and(|needed| copies.count() as u64 > needed) {
                let remedies = "choose a host with a constraint, remove unused copies, or set berth.stateless=true";
                candidates.require(
                    &format!("known to have the current copy of volume {name} ({remedies})"),
                    |_| false,
                );
            }
        }
    }

    fn filter_by_attributes(&self, candidates: &mut Candidates<'_, 'a>) {
        let (ledger, revision) = (self.ledger, self.revision);
        candidates.require(&HostCheck::Ready.description(), |usage| usage.is_ready);
        candidates.require("a version of berth that runs services", |usage| {
            usage.host.facts.contains_key(SERVICES_ATTRIBUTE)
        });
        if self.task.home.is_empty() {
            candidates.require(&HostCheck::Active.description(), |usage| {
                usage.availability() == Availability::Active
            });
        }
        // A slot keeps running with its volume when that host's labels or role change.
        let follows_volume = self.task.slot != 0 && !self.task.home.is_empty();
        for constraint in self
            .service
            .current
            .settings
            .constraints
            .iter()
            .filter(|_| !follows_volume)
        {
            candidates.require(&constraint.to_string(), |usage| {
                constraint.holds_on(ledger.state, usage.host)
            });
        }
        let architecture = HostCheck::Architecture(&revision.image.architecture).description();
        candidates.require(&architecture, |usage| has_architecture(usage.host, revision));
        if self.needs_tunnel() {
            candidates.require("in the cluster network", |usage| {
                ledger.topology.has_working_tunnel(&usage.host.id)
            });
        }
    }

    fn needs_tunnel(&self) -> bool {
        !self.revision.spec.overlays.is_empty() || !self.revision.spec.ingress_targets.is_empty()
    }

    fn filter_by_capacity(&self, candidates: &mut Candidates<'_, 'a>) {
        let Reserved {
            memory,
            nano_cpus,
            ref ports,
        } = self.revision.spec.reserved;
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
                self.other_slots_on(usage) + u64::from(overlaps) < limit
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
        let there = self.slot.tasks.iter().filter(move |task| task.host == host);
        there.filter_map(move |task| TaskResources::of(state, task.stored?))
    }

    /// What will be free on a host by the time the task starts.
    fn freed_on(&self, usage: &HostUsage<'a>) -> impl Iterator<Item = TaskResources<'a>> {
        let stops_first = !self.starts_first;
        self.held_on(usage).filter(move |_| stops_first)
    }

    fn other_slots_on(&self, usage: &HostUsage<'a>) -> u64 {
        self.other_slots.get(usage.host.id.as_str()).copied().unwrap_or(0)
    }

    /// The hosts of the replicas that share an overlay with the task, and cannot follow it because of their volumes.
    fn anchor_hosts(&self) -> BTreeSet<&'a str> {
        let (services, own) = (&self.ledger.state.services, &self.revision.spec.overlays);
        let is_anchor = |other: &Revision| {
            !other.spec.volumes.is_empty() && other.spec.overlays.keys().any(|id| own.contains_key(id))
        };
        let anchors = services.tasks_where(|task| {
            task.slot != 0 && !task.is_retired() && services.revision(&task.revision).is_some_and(is_anchor)
        });
        anchors.into_iter().map(|one| one.task.host.as_str()).collect()
    }

    fn best_host(&self, hosts: &[&HostUsage<'a>]) -> Option<&'a str> {
        let (state, topology) = (self.ledger.state, &self.ledger.topology);
        let overlays = self.revision.spec.overlays.keys();
        let splitting: BTreeSet<&str> = overlays
            .flat_map(|overlay| topology.splitting_hosts(state, overlay))
            .collect();
        let history = self.slot.tasks.iter().filter_map(|task| task.stored);
        let failed: BTreeSet<&str> = history
            .filter(|one| {
                one.task.revision == self.task.revision && !one.error().is_empty() && run_time_ms(*one).is_none()
            })
            .map(|one| one.task.host.as_str())
            .collect();
        let anchors = (self.needs_tunnel() && topology.has_broken_path(state)).then(|| self.anchor_hosts());
        let best = hosts.iter().min_by_key(|usage| {
            let host = usage.host;
            let disk = state.status.get(&host.id).and_then(|status| status.monitoring.disk);
            let risks = (
                splitting.contains(host.id.as_str()),
                disk.is_some_and(|disk| disk.free < MIN_FREE_DISK_BYTES),
                failed.contains(host.id.as_str()),
                anchors
                    .as_ref()
                    .map(|anchors| topology.count_broken_paths(state, &host.id, anchors)),
            );
            let load = match state.strategy {
                Strategy::Spread => (usage.utilization(), Reverse(0)),
                Strategy::Binpack => (0, Reverse(usage.utilization())),
            };
            (
                risks,
                self.other_slots_on(usage),
                load,
                usage.task_count,
                host.name.as_str(),
            )
        })?;
        Some(best.host.id.as_str())
    }
}
