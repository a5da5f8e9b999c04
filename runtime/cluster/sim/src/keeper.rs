//! Simulates the keeper, which fences containers that must never run on two hosts: it kills
//! each one when its deadline passes, even while the daemon is down.

use std::time::Duration;

use berth_cluster_model::{Agent, LeaseWrite};
use berth_wire::ids::ContainerId;

use crate::injected_bug::InjectedBug;
use crate::invariants::{CheckResult, check_invariant};
use crate::process::LEASE_TTL_SECS;
use crate::world::{Event, World};

/// How often the keeper checks for containers whose fencing deadline has passed.
const POLL_INTERVAL_MS: u64 = 50;

impl World {
    /// A host's local clock. On even-numbered hosts it runs 1 % slower than the store's.
    pub(crate) fn host_clock(&self, host: usize) -> Duration {
        Duration::from_micros(self.now * if host.is_multiple_of(2) { 990 } else { 1_000 })
    }

    fn is_at_most_once(&self, id: &ContainerId) -> bool {
        self.expectations
            .get(id)
            .is_some_and(|expectation| expectation.is_at_most_once)
    }

    /// The time at which the container must be killed unless the host renews its lease, as computed by the
    /// host's daemon.
    fn fencing_deadline(&mut self, host: usize, id: &ContainerId) -> Duration {
        let machine = &mut self.hosts[host];
        let (Some(process), Some(instance)) = (&mut machine.process, machine.local.instances.get(id)) else {
            return Duration::ZERO;
        };
        let agent = Agent {
            host: &machine.id,
            lease: &process.lease,
        };
        process
            .lease_clock
            .kill_deadline(&process.state, agent, id, instance.generation)
    }

    /// Starts a simulated container, unless it must run on at most one host and this host has not renewed its
    /// lease in time.
    pub(crate) fn launch_container_process(&mut self, host: usize, id: &ContainerId) -> bool {
        if self.is_at_most_once(id) {
            let deadline = self.fencing_deadline(host, id);
            if deadline <= self.host_clock(host) {
                return false;
            }
            self.set_kill_deadline(host, id, deadline);
            self.record_if_violated(self.check_at_most_once(host, id));
        }
        self.hosts[host].waiting.remove(id);
        self.hosts[host].running.insert(id.clone());
        true
    }

    fn set_kill_deadline(&mut self, host: usize, id: &ContainerId, deadline: Duration) {
        let rest = deadline.saturating_sub(self.host_clock(host)).as_millis();
        let known = self.hosts[host].deadlines.entry(id.clone()).or_default();
        *known = deadline.max(*known);
        let delay = u64::try_from(rest * 100 / 99).expect("a few seconds") + POLL_INTERVAL_MS;
        self.schedule_event(delay, Event::Deadline(host));
    }

    pub(crate) fn confirm_lease_write(&mut self, host: usize, write: LeaseWrite, index: u64) {
        let index = if self.injected_bug == Some(InjectedBug::LeaseClock) {
            0
        } else {
            index
        };
        let (now, lease) = (self.host_clock(host), Duration::from_secs(LEASE_TTL_SECS));
        self.daemon_mut(host)
            .lease_clock
            .confirm_write(write, lease, index, now);
        let running = self.hosts[host].running.iter();
        let singles: Vec<ContainerId> = running.filter(|id| self.is_at_most_once(id)).cloned().collect();
        for id in singles {
            let deadline = self.fencing_deadline(host, &id);
            self.set_kill_deadline(host, &id, deadline);
        }
        if !self.hosts[host].waiting.is_empty() {
            self.run_control_loops(host);
        }
    }

    pub(crate) fn kill_overdue_containers(&mut self, host: usize) {
        if self.injected_bug == Some(InjectedBug::Keeper) {
            return;
        }
        let (now, machine) = (self.host_clock(host), &self.hosts[host]);
        let is_overdue = |id: &&ContainerId| machine.deadlines.get(*id).is_some_and(|end| *end <= now);
        let overdue: Vec<ContainerId> = machine.running.iter().filter(is_overdue).cloned().collect();
        for id in overdue {
            self.count_and_trace_event("kills at a deadline", format_args!("h{host} {id}"));
            self.kill_container(host, id);
            self.schedule_poll(host, 1);
        }
    }

    fn check_at_most_once(&self, host: usize, id: &ContainerId) -> CheckResult {
        let other = (0..self.hosts.len()).find(|other| *other != host && self.hosts[*other].running.contains(id));
        check_invariant(self.is_restored() || other.is_none(), 9, || {
            format!("h{host} starts {id}, which runs on h{}", other.unwrap_or_default())
        })
    }
}
