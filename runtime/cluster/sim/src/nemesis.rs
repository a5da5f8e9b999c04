//! Fault injection for hosts and the store, with per-seed fault rates.

use berth_cluster_model::keys;
use berth_wire::cluster::Availability;
use berth_wire::transaction::Write;
use fastrand::Rng;

use crate::network::{RequestOrigin, StoreRequest};
use crate::process::unconditional_txn;
use crate::world::{DaemonEvent, Event, World, container_id, host_id, host_index};

/// Simulation parameters derived from the seed. Rates are in percent.
#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) is_large: bool,
    /// The simulated time at which fault injection stops, in milliseconds.
    pub(crate) faults_end_at: u64,
    /// Whether quorum loss is the only injected fault, in which case no container may move or stop.
    pub(crate) quorum_loss_only: bool,
    pub(crate) has_backups: bool,
    pub(crate) has_operator: bool,
    /// Percentage of messages that are dropped; the same rate applies to duplication and delay.
    pub(crate) message_fault_percent: u32,
    /// Percentage of simulated container operations, such as create or start, that fail.
    pub(crate) step_failure_percent: u32,
    /// Percentage of watch reads that deliver only some of the pending events, leaving the host's cached state behind.
    pub(crate) partial_read_percent: u32,
    /// Percentage of simulated client actions that are issued right after the previous action.
    pub(crate) rapid_action_percent: u32,
    /// Percentage of container moves that trigger a fault on the source or target host.
    move_fault_percent: u32,
    /// Maximum watch lag in the absence of faults.
    pub(crate) max_watch_lag_ms: u64,
    pub(crate) initial_containers: usize,
    /// Number of containers in a group that must share a host, chosen so that moving the group takes several
    /// transactions.
    pub(crate) large_group_size: usize,
    /// Burst size: how many client actions are issued at a time, and how many hosts one fault affects.
    pub(crate) burst: usize,
}

impl Scenario {
    pub(crate) fn new(rng: &mut Rng, is_large: bool) -> Self {
        let quorum_loss_only = !is_large && rng.u32(..20) == 0;
        let mut share = |shares: [u32; 4]| {
            if quorum_loss_only { 0 } else { shares[rng.usize(..4)] }
        };
        let message_fault_percent = share(if is_large { [0, 1, 1, 2] } else { [0, 2, 5, 12] });
        let (step_failure_percent, move_fault_percent) = (share([0, 0, 5, 25]), share([0, 10, 30, 60]));
        Self {
            is_large,
            faults_end_at: rng.u64(15_000..35_000) * if quorum_loss_only { 4 } else { 1 },
            quorum_loss_only,
            has_backups: !quorum_loss_only && rng.u32(..5) == 0,
            has_operator: !quorum_loss_only && rng.u32(..4) > 0,
            message_fault_percent,
            step_failure_percent,
            partial_read_percent: if is_large { 5 } else { rng.u32(5..50) },
            rapid_action_percent: if is_large { 0 } else { rng.u32(..60) },
            move_fault_percent: if is_large {
                move_fault_percent / 10
            } else {
                move_fault_percent
            },
            max_watch_lag_ms: if is_large { 200 } else { rng.u64(10..80) },
            initial_containers: if is_large { 500 } else { rng.usize(2..8) },
            large_group_size: if is_large || rng.u32(..25) == 0 {
                rng.usize(14..30)
            } else {
                0
            },
            burst: if is_large { 12 } else { 1 },
        }
    }
}

impl World {
    pub(crate) fn inject_fault(&mut self) {
        if self.now >= self.scenario.faults_end_at {
            return;
        }
        let delay = self.rng.u64(1..6_000);
        self.schedule_event(delay, Event::Fault);
        match self.rng.u32(..100) {
            _ if self.scenario.quorum_loss_only => self.lose_quorum(70_000),
            0..6 => self.lose_quorum(8_000),
            6..9 => self.partition_majority(),
            9..20 => self.remove_lost_host(),
            20..55 if self.scenario.has_backups => self.back_up_or_restore(),
            _ => {
                for _ in 0..self.scenario.burst {
                    let host = self.pick_fault_target();
                    self.inject_host_fault(host);
                }
            }
        }
    }

    /// Picks a random container's host or the scheduler's host, falling back to any host.
    pub(crate) fn pick_fault_target(&mut self) -> usize {
        let state = &self.keyspace.head;
        let host = if self.rng.usize(..5 * self.scenario.burst) == 0 {
            state.scheduler.as_ref().map(|role| &role.host)
        } else {
            let id = container_id(self.rng.usize(..=self.expectations.len()));
            state.containers.get(&id).and_then(|entry| entry.host())
        };
        host.map_or_else(|| self.rng.usize(..self.hosts.len()), host_index)
    }

    /// Provokes races that random faults rarely produce: right after a container moves to another host, the
    /// old host comes back or one of the two hosts fails.
    pub(crate) fn inject_move_fault(&mut self, from: usize, to: usize) {
        if !self.should_inject_fault(self.scenario.move_fault_percent) {
            return;
        }
        let max_delay = [10, 150][self.rng.usize(..2)];
        let delay = self.rng.u64(..max_delay);
        match self.rng.u32(..6) {
            4 if self.scenario.has_backups => self.schedule_event(delay, Event::Backup),
            5 => self.race_create_with_move(from),
            0 => self.schedule_event(delay, Event::HostFault(from)),
            1 => self.schedule_event(delay, Event::HostFault(to)),
            _ => {
                self.hosts[from].partitioned_until = self.now;
                self.schedule_event(delay, Event::Boot(from));
                self.schedule_daemon_event(from, delay, DaemonEvent::ReacquireLease);
            }
        }
    }

    /// Provokes a race: just after the scheduler has revoked a lost host's service registration lease, the
    /// host reconnects and reacquires that lease before it learns that its containers have moved.
    pub(crate) fn inject_registration_race(&mut self, message: &StoreRequest, host: usize) {
        if message.purpose == RequestOrigin::Scheduler
            && self.hosts[host].process.is_some()
            && self.should_inject_fault(self.scenario.move_fault_percent)
        {
            self.hosts[host].partitioned_until = self.now;
            self.daemon_mut(host).announcer.paused_until = 0;
            self.acquire_registration_lease(host);
        }
    }

    pub(crate) fn inject_host_fault(&mut self, host: usize) {
        if self.now >= self.scenario.faults_end_at || self.hosts[host].process.is_none() {
            return;
        }
        // Pick the fault's duration, favoring values close to the host lease's TTL or well above it.
        let range = [1..3_000, 6_000..10_500, 6_000..10_500, 9_000..25_000][self.rng.usize(..4)].clone();
        let span = self.fault_duration(range);
        let (end, machine) = (self.now + span, &mut self.hosts[host]);
        let (label, until) = match self.rng.u32(..100) {
            0..15 => ("pauses", &mut machine.paused_until),
            15..40 => ("partitions", &mut machine.partitioned_until),
            40..47 => ("stalled watches", &mut machine.watch_stalled_until),
            47..54 => ("broken engines", &mut machine.broken_until),
            kind => return self.take_host_down(host, kind, span),
        };
        *until = end.max(*until);
        self.count_and_trace_event(label, format_args!("h{host} until {end}"));
    }

    fn take_host_down(&mut self, host: usize, kind: u32, span: u64) {
        let gone = self.hosts.iter().filter(|host| host.is_gone).count();
        let label = match kind {
            ..67 => "crashes",
            67..73 => {
                self.set_lease(host, true);
                "graceful shutdowns"
            }
            90.. if (gone + 1) * 2 < self.hosts.len() => {
                self.hosts[host].is_gone = true;
                self.power_off(host);
                self.allow_container_loss(host);
                "hosts lost permanently"
            }
            _ => {
                self.power_off(host);
                "reboots"
            }
        };
        self.kill_process(host);
        self.count_and_trace_event(label, format_args!("h{host}"));
        self.schedule_event(span, Event::Boot(host));
    }

    /// If a backup was restored, allows this host's containers to be lost along with the host, which may hold
    /// the only record of them.
    fn allow_container_loss(&mut self, host: usize) {
        for id in self.hosts[host].local.instances.keys() {
            if let Some(expectation) = self.expectations.get_mut(id).filter(|_| self.keyspace.epoch > 0) {
                (expectation.must_run, expectation.may_be_gone) = (false, true);
            }
        }
    }

    fn lose_quorum(&mut self, max_duration: u64) {
        // Leave time between two quorum losses for every host to renew its lease.
        if self.now >= self.quorum_at + 4_000 {
            self.quorum_at = self.now + self.fault_duration(1..max_duration);
            let end = self.quorum_at;
            self.count_and_trace_event("lost quorums", format_args!("until {end}"));
        }
    }

    fn partition_majority(&mut self) {
        let end = self.now + self.fault_duration(5_000..20_000);
        for host in 0..self.hosts.len() {
            if self.percent_chance(70) {
                self.hosts[host].partitioned_until = end;
            }
        }
        self.count_and_trace_event("partitions of most hosts", format_args!("until {end}"));
    }

    /// Simulates `berth hosts rm` for a permanently lost host. If there is none, pauses a random host so that
    /// the scheduler skips it.
    fn remove_lost_host(&mut self) {
        let Some(origin_host) = self.random_live_host() else {
            return;
        };
        let state = &self.keyspace.head;
        let mut gone = self.hosts.iter().filter(|host| host.is_gone).map(|host| &host.id);
        if let Some(id) = gone
            .find(|id| state.is_host_lost(id) && state.hosts.contains_key(*id))
            .cloned()
        {
            self.count_and_trace_event("hosts removed", &id);
            self.send_transaction(
                origin_host,
                RequestOrigin::Other,
                unconditional_txn(vec![Write::delete(keys::document_key("hosts", &id))]),
            );
        } else if self.scenario.has_operator {
            let host = host_id(self.rng.usize(..self.hosts.len()));
            self.write_availability(origin_host, &host, Availability::Pause);
        }
    }

    pub(crate) fn back_up_or_restore(&mut self) {
        let Some(backup) = self.backup.take() else {
            self.trace_line(|| "backup taken".to_owned());
            self.backup = Some(self.keyspace.clone());
            return;
        };
        self.count_and_trace_event("restored backups", "");
        let state = &self.keyspace.head;
        for (id, expectation) in &mut self.expectations {
            let settled = state
                .containers
                .get(id)
                .filter(|entry| entry.is_created_on_assigned_host());
            let host = settled
                .and_then(|entry| entry.host())
                .map(|host| &self.hosts[host_index(host)]);
            expectation.must_run &= host.is_some_and(|host| host.running.contains(id));
            expectation.may_be_gone |= !expectation.must_run;
        }
        self.keyspace.restore(backup);
        if self.underlay.is_on {
            self.correct_restored_store();
        }
        (0..self.hosts.len()).for_each(|host| self.schedule_watch_read(host));
    }
}
