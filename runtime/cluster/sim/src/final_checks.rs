//! Checks that run when fault injection stops, and 20 s later.

use berth_cluster_model::{Container, RunState, Scheduler, State};
use berth_wire::cluster::Availability;
use berth_wire::ids::{ContainerId, HostId};

use crate::invariants::{CheckResult, check_invariant, colocation_group, is_pinned};
use crate::world::{World, host_index};

impl World {
    /// Checks that the scheduler makes the same decisions whether its cluster state was built from watch
    /// events or from a full read.
    pub(crate) fn check_scheduler_determinism(&mut self) {
        let followed = &self.keyspace.head;
        let Some(role) = &followed.scheduler else {
            return;
        };
        let decide = |state: &State| {
            let mut scheduler = Scheduler::new(&role.host, &role.lease);
            [0, 5_000].map(|now| scheduler.decide(state, now))
        };
        let are_equal = decide(followed) == decide(&self.keyspace.read_full_state());
        self.record_if_violated(check_invariant(are_equal, 5, || {
            "equal states give different decisions".to_owned()
        }));
    }

    pub(crate) fn check_final_state(&mut self) {
        if self.violation.is_some() {
            return;
        }
        let containers = self.expectations.keys().try_for_each(|id| self.check_container(id));
        let hosts = (0..self.hosts.len()).try_for_each(|host| self.check_host_containers(host));
        self.record_if_violated(containers.and(hosts));
    }

    fn check_container(&self, id: &ContainerId) -> CheckResult {
        let (state, expectation) = (&self.keyspace.head, &self.expectations[id]);
        let Some(container) = state.containers.get(id) else {
            check_invariant(!expectation.must_run, 8, || format!("{id} ran, and is gone"))?;
            let is_explained = !expectation.is_accepted || expectation.may_be_gone || state.rejections.contains_key(id);
            return check_invariant(is_explained, 6, || format!("{id} is gone without a rejection"));
        };
        let group = colocation_group(state, id);
        let mut hosts = group.iter().filter_map(|(_, entry)| entry.host());
        let reports = group.iter().filter_map(|(_, entry)| entry.report.as_ref());
        // Skip containers tied to a dead host whose lease has not expired yet. They cannot fail over until it
        // does, since they might still be running there. This happens when a restored backup contains the
        // one-minute lease from that host's graceful shutdown.
        if hosts
            .clone()
            .chain(reports.map(|report| &report.placement.host))
            .any(|host| self.hosts[host_index(host)].is_gone && !state.is_host_lost(host))
        {
            return Ok(());
        }
        let waits = container.plan.as_ref().map_or("", |plan| &plan.waits.text);
        let Some(host) = container.host().filter(|_| container.reported_status().is_some()) else {
            return check_invariant(!waits.is_empty(), 6, || {
                format!("{id} is not created and has no wait reason")
            });
        };
        let bound = group.iter().filter(|(_, entry)| is_pinned(entry));
        let is_held = bound.count() > 0;
        let is_split = hosts.any(|other| other != host);
        check_invariant(!is_split || !waits.is_empty(), 4, || {
            format!("the group of {id} is split across hosts")
        })?;
        if state.is_host_lost(host) {
            let moves = expectation.restarts && container.run_state() == RunState::Running && !is_held;
            let is_explained = !waits.is_empty() && (!moves || waits.contains("no host fits"));
            return check_invariant(is_explained, 8, || format!("{id} stays on the lost {host}: {waits:?}"));
        }
        check_invariant(is_split || waits.is_empty(), 8, || format!("{id} still {waits}"))?;
        self.check_instance(id, container, host, is_split)
    }

    /// Checks the final state of a container on a host that has not been permanently lost.
    fn check_instance(&self, id: &ContainerId, container: &Container, host: &HostId, is_split: bool) -> CheckResult {
        let (state, machine) = (&self.keyspace.head, &self.hosts[host_index(host)]);
        let describe = |label: &str| format!("{id} on {host} {label}");
        let instance = machine
            .local
            .instances
            .get(id)
            .and_then(|instance| instance.observed.as_ref());
        check_invariant(container.is_created_on_assigned_host() && instance.is_some(), 8, || {
            describe("is not created")
        })?;
        let runs = machine.running.contains(id);
        check_invariant(runs || !self.expectations[id].must_run, 8, || describe("does not run"))?;
        check_invariant(runs == (container.run_state() == RunState::Running), 8, || {
            describe("has a wrong report")
        })?;
        let instances = self.keyspace.registered.get(id);
        check_invariant(
            runs == instances.is_some_and(|instances| instances.contains_key(host)),
            8,
            || describe("is wrongly registered"),
        )?;
        check_invariant(is_split || container.order.is_none(), 8, || {
            describe("still has a pending move request")
        })?;
        let is_explained = is_split || container.plan.as_ref().is_some_and(|plan| !plan.stays.is_empty());
        check_invariant(
            is_explained || state.availability(host) != Availability::Drain,
            8,
            || describe("is not drained"),
        )
    }

    /// Checks that a live host has exactly the containers that the store assigns to it.
    fn check_host_containers(&self, host: usize) -> CheckResult {
        let (state, machine) = (&self.keyspace.head, &self.hosts[host]);
        let host_id = &machine.id;
        if machine.is_gone {
            let is_void = |(host, _): &(HostId, ContainerId)| {
                host == host_id && !state.hosts.contains_key(host_id) && state.is_host_lost(host_id)
            };
            return check_invariant(!state.evictions.keys().any(is_void), 8, || {
                format!("the removed {host_id} has evictions")
            });
        }
        let is_evicted = state.evictions.keys().any(|(host, _)| host == host_id);
        check_invariant(!is_evicted, 8, || format!("{host_id} still has an eviction"))?;
        let registered = self.keyspace.registered_by.get(host_id).into_iter().flatten();
        machine.local.instances.keys().chain(registered).try_for_each(|id| {
            let placement = state.containers.get(id).and_then(|entry| entry.placement.as_deref());
            let generation = machine.local.instances.get(id).map(|instance| instance.generation);
            let is_placed = placement
                .is_some_and(|placement| placement.host == *host_id && Some(placement.generation) == generation);
            check_invariant(is_placed, 8, || format!("{host_id} has a superseded instance of {id}"))
        })
    }
}
