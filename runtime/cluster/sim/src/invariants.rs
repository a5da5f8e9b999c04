//! Invariants checked on every write and step, numbered as in `docs/internals/testing.md`.

use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use berth_cluster_model::{Container, LocalResource, ReconcileStep, ReschedulePolicy, RunState, State};
use berth_wire::cluster::{Availability, DIRECTORY};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::transaction::Transaction;

use crate::keyspace::SERVICES_PREFIX;
use crate::network::{RequestOrigin, StoreRequest};
use crate::overlay::{FIRST_NETWORK_INVARIANT, NetworkBug};
use crate::process::lease_value;
use crate::world::{World, host_id, host_index};

/// The store's limit on conditions plus writes in one transaction.
const MAX_TXN_OPS: usize = 100;

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's number, from 1 to 9, or from 11 to 17 for the cluster network. Services have their own.
    pub invariant: u8,
    /// The simulated time at which the invariant was violated, in milliseconds.
    pub time: u64,
    /// Description of the violation.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "invariant {} at {} ms: {}",
            self.invariant, self.time, self.description
        )
    }
}

/// On failure, the number of the violated invariant and a description.
pub(crate) type CheckResult = Result<(), (u8, String)>;

pub(crate) fn check_invariant(holds: bool, invariant: u8, description: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err((invariant, description())) }
}

pub(crate) fn is_pinned(container: &Container) -> bool {
    let request = container.request.as_ref();
    request.is_some_and(|request| request.requirements.bound.is_some() || request.reschedule == ReschedulePolicy::Never)
}

/// A container's colocation group: itself and every created container that shares a resource with it, transitively.
pub(crate) fn colocation_group<'a>(state: &'a State, id: &'a ContainerId) -> Vec<(&'a ContainerId, &'a Container)> {
    let mut group: Vec<_> = state.containers.get(id).map(|entry| (id, entry)).into_iter().collect();
    let (mut ties, mut next) = (BTreeSet::new(), 0);
    while next < group.len() {
        for (id, entry) in &group[next..] {
            ties.insert(LocalResource::Container((*id).clone()));
            ties.extend(
                entry
                    .requirements()
                    .into_iter()
                    .flat_map(|requirements| requirements.ties.iter().cloned()),
            );
        }
        next = group.len();
        for (id, entry) in &state.containers {
            let is_named = || {
                ties.iter()
                    .any(|tie| matches!(tie, LocalResource::Container(named) if named == id))
            };
            let is_tied = entry
                .reported_status()
                .is_some_and(|observed| is_named() || !observed.requirements.ties.is_disjoint(&ties));
            if is_tied && group.iter().all(|(known, _)| *known != id) {
                group.push((id, entry));
            }
        }
    }
    group
}

impl World {
    pub(crate) fn record_violation(&mut self, invariant: u8, description: String) {
        // Runs with the network apply the writes of `berth restore`, after which containers wait for their hosts. The
        // scheduler's invariants do not describe that.
        let is_suspended = self.underlay.is_on && self.is_restored() && invariant < FIRST_NETWORK_INVARIANT;
        if is_suspended
            || self
                .underlay
                .bug
                .is_some_and(|bug| !NetworkBug::ALL.contains(&(bug, invariant)))
        {
            return;
        }
        self.trace_line(|| format!("invariant {invariant} violated: {description}"));
        let time = self.now;
        self.violation.get_or_insert(Violation {
            invariant,
            time,
            description,
        });
    }

    pub(crate) fn record_if_violated(&mut self, checked: CheckResult) {
        if let Err((invariant, description)) = checked {
            self.record_violation(invariant, description);
        }
    }

    /// Whether the store was restored from a backup. After a restore, two hosts may have the same container,
    /// and a host reclaims its containers even if they have since been assigned elsewhere.
    pub(crate) fn is_restored(&self) -> bool {
        self.keyspace.epoch > 0
    }

    pub(crate) fn check_sent_transaction(&mut self, purpose: &RequestOrigin, transaction: &Transaction) {
        let parts = transaction.conditions.len() + transaction.writes.len();
        if parts > MAX_TXN_OPS || transaction.writes.is_empty() {
            self.record_violation(
                6,
                format!("the store would reject a transaction with {parts} operations"),
            );
        }
        if self.is_quiet {
            self.record_violation(
                if *purpose == RequestOrigin::Network { 15 } else { 5 },
                format!("{purpose:?} writes in a settled state: {:?}", transaction.writes),
            );
        }
    }

    pub(crate) fn check_step(&mut self, host: usize, id: &ContainerId, step: &ReconcileStep) {
        if self.is_quiet {
            self.record_violation(5, format!("h{host} does {step:?} for {id} in a settled state"));
        }
        let machine = &self.hosts[host];
        if *step != ReconcileStep::Remove || !machine.running.contains(id) {
            return;
        }
        let state = &machine.process.as_ref().expect("a process").state;
        let is_staged = machine
            .local
            .instances
            .get(id)
            .is_some_and(|instance| instance.staged.is_some() && machine.local.failures.contains_key(id));
        let is_evicted = is_staged || state.eviction(&machine.id, id).is_some();
        // After a backup restore, a host may also remove its instance of a container if a newer instance has
        // been started.
        let later = state
            .containers
            .get(id)
            .filter(|entry| entry.run_state() != RunState::Created);
        let is_replaced = self.is_restored() && later.is_some();
        if !is_evicted && !is_replaced || self.scenario.quorum_loss_only && !self.expectations[id].may_be_gone {
            self.record_violation(7, format!("h{host} stops {id} for no reason"));
        }
    }

    /// Checks that the host has no container with this ID or name yet, since a real engine would reject the duplicate.
    pub(crate) fn check_create(&self, host: usize, id: &ContainerId, name: &str) -> CheckResult {
        let instances = &self.hosts[host].local.instances;
        let mut names = instances
            .values()
            .filter_map(|instance| Some(&instance.observed.as_ref()?.name));
        let is_free = !instances.contains_key(id) && (self.is_restored() || names.all(|other| other != name));
        check_invariant(is_free, 3, || {
            format!("h{host} creates {id} with a duplicate ID or name")
        })
    }

    /// Checks that the container's published ports are free on the host, since a real engine could not start
    /// it otherwise.
    pub(crate) fn check_ports(&self, host: usize, id: &ContainerId) -> CheckResult {
        let machine = &self.hosts[host];
        let ports = |id: &ContainerId| &machine.local.instances[id].request.requirements.reserved.ports;
        let mut others = machine.running.iter().filter(|other| *other != id);
        let are_free = self.is_restored() || others.all(|other| ports(other).is_disjoint(ports(id)));
        check_invariant(are_free, 3, || format!("h{host} starts {id}, whose port is in use"))
    }

    pub(crate) fn check_applied_write(&mut self, message: &StoreRequest, before: &State, changed: &[String]) {
        let head = Rc::clone(&self.keyspace.head);
        let mut ids = BTreeSet::new();
        for key in changed {
            let path = key.strip_prefix(DIRECTORY).unwrap_or(key);
            if let Some(rest) = path.strip_prefix("/containers/").or(path.strip_prefix(SERVICES_PREFIX)) {
                ids.extend(rest.split('/').next().map(ContainerId::new));
            } else if let Some(rest) = path.strip_prefix("/evictions/") {
                ids.extend(rest.split('.').nth(1).map(ContainerId::new));
            } else if let Some(host) = path.strip_prefix("/registrations/") {
                self.inject_registration_race(message, host_index(&HostId::new(host)));
            }
        }
        if !self.is_restored() {
            self.record_if_violated(check_writer_not_stale(message, before, changed));
        }
        for id in &ids {
            if !self.is_restored() {
                self.record_if_violated(self.check_registrations(id));
            }
            match (before.containers.get(id), head.containers.get(id)) {
                (Some(old), None) => self.check_container_removal(message, before, id, old),
                (Some(old), Some(new)) if old.host() != new.host() && message.purpose == RequestOrigin::Scheduler => {
                    self.check_new_placement(message, before, id, new);
                }
                (_, Some(new)) => self.on_container_update(message, id, new),
                (None, None) => {}
            }
        }
    }

    /// Updates what the simulator expects of a container: it must exist once the store has accepted it, and
    /// keep running once recorded as running.
    fn on_container_update(&mut self, message: &StoreRequest, id: &ContainerId, container: &Container) {
        let is_restored = self.is_restored();
        let expectation = self.expected_container(id);
        expectation.is_accepted = true;
        let is_reported =
            container.run_state() == RunState::Running && matches!(message.purpose, RequestOrigin::Agent(_));
        let is_certain = !expectation.is_stopped && (!is_restored || !expectation.may_be_gone);
        expectation.must_run |= is_reported && expectation.restarts && is_certain;
    }

    fn check_container_removal(&mut self, message: &StoreRequest, before: &State, id: &ContainerId, old: &Container) {
        if message.purpose != RequestOrigin::Scheduler {
            return;
        }
        if old.reported_status().is_none() {
            return self.count_event("rejections");
        }
        self.count_event("gone with a removed host");
        let group = colocation_group(&message.view, id);
        let is_left = group
            .iter()
            .any(|(_, entry)| entry.host().is_some_and(|host| !before.hosts.contains_key(host)));
        let is_own = old.host().is_some_and(|host| self.hosts[host_index(host)].is_gone);
        self.record_if_violated(check_invariant(is_left && is_own, 7, || {
            format!("the scheduler removes {id}, whose host still exists")
        }));
        let stays = group.iter().any(|(_, entry)| is_pinned(entry));
        let expectation = self.expected_container(id);
        expectation.may_be_gone = true;
        expectation.must_run &= !stays;
    }

    fn check_new_placement(&mut self, message: &StoreRequest, before: &State, id: &ContainerId, new: &Container) {
        let old = &before.containers[id];
        if !self.is_restored() && !old.is_handing_over() {
            self.record_if_violated(self.check_placement_constraints(before, id, new));
        }
        let (Some(from), Some(to)) = (old.host(), new.host()) else {
            return self.count_event("placements");
        };
        if old.reported_status().is_some() {
            let label = if old.is_handing_over() {
                "aborted hand-overs"
            } else if new.is_accepted_by_host() {
                "returns"
            } else if before.is_host_lost(from) {
                "fail-overs"
            } else {
                "hand-overs"
            };
            self.count_event(label);
            self.record_if_violated(check_invariant(!is_pinned(old), 4, || {
                format!("{id} moves although it is pinned to {from}")
            }));
            self.record_if_violated(check_invariant(!self.scenario.quorum_loss_only, 7, || {
                format!("{id} moves for a lost quorum")
            }));
            let is_gone = !before.is_host_lost(from)
                || !before.registrations.contains_key(from)
                || !message.view.is_host_lost(from);
            self.record_if_violated(check_invariant(is_gone, 1, || {
                format!("{id} leaves the lost {from}, whose announcer is still registered")
            }));
            let has_cause =
                new.is_accepted_by_host() || before.is_host_lost(from) || is_move_justified(&message.view, id, from);
            self.record_if_violated(check_invariant(has_cause, 5, || {
                format!("{id} leaves {from} for no reason")
            }));
        }
        self.inject_move_fault(host_index(from), host_index(to));
    }

    fn check_registrations(&self, id: &ContainerId) -> CheckResult {
        let state = &self.keyspace.head;
        let Some(instances) = self.keyspace.registered.get(id) else {
            return Ok(());
        };
        check_invariant(instances.len() <= 1, 1, || {
            format!("{id} is registered as {instances:?}")
        })?;
        let placement = state.containers.get(id).and_then(|entry| entry.placement.as_deref());
        instances.iter().try_for_each(|(host, generation)| {
            let is_placed =
                placement.is_some_and(|placement| placement.host == *host && placement.generation == *generation);
            // Tolerate a leftover registration of a container that a client has just removed, since
            // deregistration follows asynchronously.
            let is_removed = self.expectations[id].may_be_gone && !self.hosts[host_index(host)].running.contains(id);
            let is_old = state
                .containers
                .get(id)
                .is_some_and(|entry| entry.is_handing_over() && entry.instance_host() == Some(host));
            check_invariant(
                is_placed || is_old || is_removed || state.eviction(host, id).is_some(),
                1,
                || format!("{id} is registered by {host}, but its placement is {placement:?}"),
            )
        })
    }

    /// Checks the hard placement constraints independently of the scheduler's own accounting.
    fn check_placement_constraints(&self, before: &State, id: &ContainerId, new: &Container) -> CheckResult {
        let (state, expectation) = (&self.keyspace.head, &self.expectations[id]);
        let host = new.host().expect("a placement");
        let machine = &self.hosts[host_index(host)];
        let describe = |label: &str| format!("{id} is placed on {host}: {label}");
        check_invariant(before.is_host_ready(host), 3, || describe("it has no lease"))?;
        let is_open = new.is_accepted_by_host() || before.availability(host) == Availability::Active;
        check_invariant(is_open, 3, || describe("it is drained or paused"))?;
        let disk = &machine.document.labels["disk"];
        check_invariant(expectation.disk.is_none_or(|wanted| wanted == disk), 3, || {
            describe("a constraint fails")
        })?;
        let (mut memory, mut cpus, mut ports) = (0, 0, BTreeSet::new());
        for (other, entry) in &state.containers {
            let is_other = other != id && entry.host().is_some();
            check_invariant(!is_other || entry.name() != new.name(), 3, || {
                describe("its name is taken")
            })?;
            if entry.host() != Some(host) {
                continue;
            }
            let violates_anti_affinity =
                is_other && expectation.has_anti_affinity && self.expectations[other].has_anti_affinity;
            check_invariant(!violates_anti_affinity, 3, || describe("an affinity fails"))?;
            let Some(requirements) = entry.requirements().filter(|_| entry.run_state() != RunState::Ended) else {
                continue;
            };
            memory += requirements.reserved.memory;
            cpus += requirements.reserved.nano_cpus;
            let are_free = requirements.reserved.ports.iter().all(|port| ports.insert(port));
            check_invariant(are_free, 3, || describe("a port is allocated twice"))?;
        }
        check_invariant(
            machine.local_reserved_memory + memory <= machine.document.memory,
            3,
            || describe("too little memory"),
        )?;
        check_invariant(cpus <= u64::from(machine.document.cpus) * 1_000_000_000, 3, || {
            describe("not enough CPUs")
        })
    }
}

/// Whether the scheduler's cached cluster state justifies moving a container off a host that still holds its
/// lease, for example because the host is being drained.
fn is_move_justified(view: &State, id: &ContainerId, from: &HostId) -> bool {
    let is_drained = !view.is_host_lost(from) && view.availability(from) == Availability::Drain;
    let mut group = colocation_group(view, id).into_iter();
    is_drained
        || group
            .any(|(_, entry)| entry.order.is_some() || entry.current_failure().is_some() || entry.host() != Some(from))
}

/// Checks that no write was applied whose sender had an outdated scheduler term, host lease or container assignment.
fn check_writer_not_stale(message: &StoreRequest, before: &State, changed: &[String]) -> CheckResult {
    let host = host_id(message.host);
    if message.purpose == RequestOrigin::Scheduler {
        let term = |state: &State| state.scheduler.as_ref().map(|role| role.index);
        return check_invariant(term(before) == term(&message.view), 2, || {
            format!("{host} schedules in a stale term")
        });
    }
    let RequestOrigin::Agent(subject) = &message.purpose else {
        return Ok(());
    };
    if changed.iter().all(|key| key.contains("/evictions/")) {
        return Ok(());
    }
    let has_lease = before.leases.get(&host) == Some(&lease_value(message.process));
    check_invariant(has_lease, 2, || {
        format!("{host} updates {subject} under an expired lease")
    })?;
    let Some(id) = subject.container() else { return Ok(()) };
    let placement = |state: &State| Some(state.containers.get(id)?.placement.as_ref()?.index);
    check_invariant(placement(before) == placement(&message.view), 2, || {
        format!("{host} updates {id} under a stale placement")
    })
}
