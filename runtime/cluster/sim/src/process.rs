//! Simulates the I/O side of a host's daemon: renews its lease, watches the store, and drives the scheduler and agent.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use berth_cluster_model::{LEASE_DAEMON_STOPPED, LeaseClock, Scheduler, State, keys};
use berth_wire::cluster::HostStatus;
use berth_wire::transaction::{SetWrite, Transaction, Write};

use crate::announcer::Announcer;
use crate::engine::ReconcileTask;
use crate::keyspace::transaction_command;
use crate::network::{RequestOrigin, StoreRequestBody, StoreResponse};
use crate::overlay::NetworkLoop;
use crate::world::{DaemonEvent, StepSubject, World};

/// The normal TTL of a host's lease, followed by the TTL used while the host is away (its daemon has
/// exited, but its containers keep running).
pub(crate) const LEASE_TTL_SECS: u64 = 9;
const AWAY_LEASE_TTL_SECS: u64 = 60;
/// Interval between lease renewals.
const RENEWAL_INTERVAL_MS: u64 = 3_000;
/// Milliseconds before retrying a rejected store write, unless the cluster state changes first.
pub(crate) const RETRY_INTERVAL: u64 = 100;

#[derive(Debug)]
pub(crate) struct DaemonProcess {
    pub(crate) number: u64,
    pub(crate) lease: String,
    pub(crate) state: Rc<State>,
    /// The daemon's watch position, as (offset in the store's history, number of backup restores at that
    /// point). `None` before the first read.
    watch_position: Option<(usize, u64)>,
    is_notified: bool,
    /// The simulated times at which a run of the daemon's control loops is already scheduled.
    polls: BTreeSet<u64>,
    scheduler: Scheduler,
    pub(crate) lease_clock: LeaseClock,
    /// Number of pending scheduler transactions.
    pending: usize,
    /// Store index that the cached cluster state must reach before the scheduler runs again.
    awaited_index: u64,
    /// The scheduler's backoff after a rejected write: the cluster state version at the rejection, and the
    /// time at which the backoff ends.
    pause: Option<(u64, u64)>,
    /// The reconciliation steps in progress.
    pub(crate) tasks: BTreeMap<StepSubject, ReconcileTask>,
    pub(crate) announcer: Announcer,
    pub(crate) network: NetworkLoop,
}

pub(crate) fn lease_value(process: u64) -> String {
    format!("lease{process}")
}

pub(crate) fn set_with_ttl(key: String, value: &str, seconds: u64) -> Write {
    Write::Set(SetWrite {
        key,
        value: value.to_owned(),
        ttl: Some(seconds),
        ..SetWrite::default()
    })
}

pub(crate) fn unconditional_txn(writes: Vec<Write>) -> Transaction {
    let conditions = Vec::new();
    Transaction { conditions, writes }
}

impl World {
    pub(crate) fn daemon_mut(&mut self, host: usize) -> &mut DaemonProcess {
        self.hosts[host].process.as_mut().expect("a process")
    }

    pub(crate) fn add_host_to_cluster(&mut self, host: usize) {
        let document = &self.hosts[host].document;
        let text = serde_json::to_string(document).expect("a document");
        let write = Write::set(keys::document_key("hosts", &document.id), text);
        self.keyspace.apply(transaction_command(&unconditional_txn(vec![
            write,
            self.build_host_status_write(host),
        ])));
        self.start_process(host);
    }

    pub(crate) fn start_process(&mut self, host: usize) {
        let number = self.next_serial();
        let machine = &mut self.hosts[host];
        if machine.is_gone || machine.process.is_some() {
            return;
        }
        let lease = lease_value(number);
        machine.local.failures.clear();
        machine.local.completed.clear();
        machine.local.claimed.clear();
        machine
            .local
            .instances
            .retain(|_, instance| instance.observed.is_some());
        machine.process = Some(DaemonProcess {
            number,
            scheduler: Scheduler::new(&machine.id, &lease),
            lease,
            lease_clock: LeaseClock::default(),
            state: Rc::default(),
            watch_position: None,
            is_notified: false,
            polls: BTreeSet::new(),
            pending: 0,
            awaited_index: 0,
            pause: None,
            tasks: BTreeMap::new(),
            announcer: Announcer::default(),
            network: NetworkLoop::default(),
        });
        self.trace_line(|| format!("starts: h{host}"));
        self.boot_network(host);
        self.start_pinned(host);
        self.schedule_watch_read(host);
        self.set_lease(host, false);
        self.acquire_registration_lease(host);
        let delay = self.rng.u64(1_000..RENEWAL_INTERVAL_MS);
        self.schedule_daemon_event(host, delay, DaemonEvent::Renew);
        self.schedule_daemon_event(host, delay * 3, DaemonEvent::RenewAnnouncer);
    }

    /// Kills a host's daemon. Each container operation in progress randomly either completes or is lost.
    pub(crate) fn kill_process(&mut self, host: usize) {
        let Some(process) = self.hosts[host].process.take() else {
            return;
        };
        for (subject, task) in &process.tasks {
            if self.percent_chance(50) {
                self.execute_task(host, subject, task);
            }
        }
        self.hosts[host].paused_until = 0;
        if process.watch_position.is_some() {
            self.hosts[host].last_state = process.state;
        }
    }

    pub(crate) fn set_lease(&mut self, host: usize, is_away: bool) {
        let key = keys::document_key("leases", &self.hosts[host].id);
        if is_away {
            return self.send_transaction(
                host,
                RequestOrigin::Other,
                unconditional_txn(vec![set_with_ttl(key, LEASE_DAEMON_STOPPED, AWAY_LEASE_TTL_SECS)]),
            );
        }
        let now = self.host_clock(host);
        let process = self.daemon_mut(host);
        process.lease_clock.mark_lost();
        let purpose = RequestOrigin::Lease(process.lease_clock.start_write(&process.state, now));
        let write = set_with_ttl(key, &process.lease, LEASE_TTL_SECS);
        self.send_transaction(host, purpose, unconditional_txn(vec![write]));
    }

    fn renew_lease(&mut self, host: usize) {
        let (key, now) = (
            keys::document_key("leases", &self.hosts[host].id),
            self.host_clock(host),
        );
        let process = self.daemon_mut(host);
        let (write, lease) = (
            process.lease_clock.start_write(&process.state, now),
            process.lease.clone(),
        );
        let body = if write.is_visible {
            StoreRequestBody::Transaction(unconditional_txn(vec![Write::Set(SetWrite {
                key,
                value: lease.clone(),
                ttl: Some(LEASE_TTL_SECS),
                prev_value: Some(lease),
                ..SetWrite::default()
            })]))
        } else {
            StoreRequestBody::Renewal(key, lease, LEASE_TTL_SECS)
        };
        self.send_store_request(host, RequestOrigin::Lease(write), body);
    }

    pub(crate) fn deliver_daemon_event(&mut self, host: usize, number: u64, wake: DaemonEvent) {
        let machine = &self.hosts[host];
        if machine.process.as_ref().is_none_or(|process| process.number != number) {
            return;
        }
        if self.now < machine.paused_until {
            return self.schedule_daemon_event(host, machine.paused_until - self.now, wake);
        }
        match wake {
            DaemonEvent::Renew => {
                self.renew_lease(host);
                self.schedule_daemon_event(host, RENEWAL_INTERVAL_MS, DaemonEvent::Renew);
                self.publish_host_status(host);
                self.schedule_watch_read(host);
            }
            DaemonEvent::ReacquireLease => self.set_lease(host, false),
            DaemonEvent::RenewAnnouncer => self.renew_registration_lease(host),
            DaemonEvent::AdvanceWatch => self.advance_watch(host),
            DaemonEvent::Poll => self.run_control_loops(host),
            DaemonEvent::Publish => self.publish_host_status(host),
            DaemonEvent::Network => self.run_network_loop(host),
            DaemonEvent::Done(subject) => self.finish_task(host, &subject),
            DaemonEvent::Response(purpose, response) => self.handle_store_response(host, purpose, response),
        }
    }

    fn handle_store_response(&mut self, host: usize, purpose: RequestOrigin, response: StoreResponse) {
        match purpose {
            RequestOrigin::Scheduler => self.handle_scheduler_response(host, response),
            RequestOrigin::Agent(subject) => self.handle_agent_response(host, subject, response),
            RequestOrigin::Lease(write) => match response {
                StoreResponse::Applied(index, _) => self.confirm_lease_write(host, write, index),
                StoreResponse::Rejected => self.set_lease(host, false),
                StoreResponse::Unknown => {}
            },
            RequestOrigin::AnnouncerRenewal | RequestOrigin::AnnouncerLease | RequestOrigin::Announcer => {
                self.handle_registration_response(host, &purpose, response);
            }
            RequestOrigin::Network | RequestOrigin::Other => {}
        }
    }

    fn build_host_status_write(&self, host: usize) -> Write {
        let machine = &self.hosts[host];
        let mut status = HostStatus::default();
        let images = machine.local.images.iter();
        status.inventory.images = images.map(|id| (id.clone(), Vec::new())).collect();
        status.inventory.reserved.memory = machine.local_reserved_memory;
        let text = serde_json::to_string(&status).expect("a status");
        Write::set(keys::document_key("status", &machine.id), text)
    }

    /// Rewrites the host's status if its image list in the store is out of date, as after a delayed write or
    /// a backup restore.
    fn publish_host_status(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let process = machine.process.as_ref().expect("a process");
        let status = process.state.status.get(&machine.id);
        if status.is_some_and(|status| status.inventory.images.len() != machine.local.images.len()) {
            self.send_transaction(
                host,
                RequestOrigin::Other,
                unconditional_txn(vec![self.build_host_status_write(host)]),
            );
        }
    }

    /// Schedules a watch read if the store has events that the daemon has not seen.
    pub(crate) fn schedule_watch_read(&mut self, host: usize) {
        let head = Some((self.keyspace.position, self.keyspace.epoch));
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };
        if process.watch_position == head || std::mem::replace(&mut process.is_notified, true) {
            return;
        }
        let mut delay = self.rng.u64(1..self.scenario.max_watch_lag_ms);
        if self.should_inject_fault(self.scenario.message_fault_percent) {
            delay += self.fault_duration(1..1_500);
        }
        self.schedule_daemon_event(host, delay, DaemonEvent::AdvanceWatch);
    }

    /// Applies some of the pending watch events, possibly stopping mid-transaction. Reloads the full state
    /// initially and after a history gap.
    fn advance_watch(&mut self, host: usize) {
        let (head, epoch) = (self.keyspace.position, self.keyspace.epoch);
        let seen = self.daemon_mut(host).watch_position;
        let next = seen.filter(|seen| seen.1 == epoch).map(|(position, _)| position + 1);
        let next = next.filter(|next| self.keyspace.state_at(*next).is_some());
        let machine = &self.hosts[host];
        let quorum = if next.is_none() { self.quorum_at } else { 0 };
        let possible = machine.partitioned_until.max(machine.watch_stalled_until).max(quorum);
        if self.now < possible {
            return self.schedule_daemon_event(host, possible - self.now, DaemonEvent::AdvanceWatch);
        }
        let position = match next {
            Some(next) if self.percent_chance(self.scenario.partial_read_percent) => self.rng.usize(next..=head),
            Some(_) | None => head,
        };
        let state = Rc::clone(self.keyspace.state_at(position).expect("a version"));
        let process = self.daemon_mut(host);
        if next.is_none() {
            process.awaited_index = 0;
        }
        (process.state, process.watch_position, process.is_notified) = (state, Some((position, epoch)), false);
        self.schedule_watch_read(host);
        self.run_control_loops(host);
    }

    pub(crate) fn schedule_poll(&mut self, host: usize, delay: u64) {
        let time = self.now + delay;
        let process = self.hosts[host].process.as_mut();
        if process.is_some_and(|process| process.polls.insert(time)) {
            self.schedule_daemon_event(host, delay, DaemonEvent::Poll);
        }
    }

    pub(crate) fn run_control_loops(&mut self, host: usize) {
        let now = self.now;
        let process = self.daemon_mut(host);
        process.polls.retain(|time| *time > now);
        if process.watch_position.is_some() {
            self.run_scheduler(host);
            self.reconcile(host);
        }
        self.sync_registrations(host);
    }

    fn run_scheduler(&mut self, host: usize) {
        let now = self.now;
        let process = self.daemon_mut(host);
        let is_paused = process
            .pause
            .is_some_and(|(version, end)| version == process.state.version && now < end);
        if process.pending > 0 || process.state.index < process.awaited_index || is_paused {
            return;
        }
        let view = Rc::clone(&process.state);
        let input = self.distort_scheduler_view(&view);
        let process = self.daemon_mut(host);
        let transactions = process.scheduler.decide(&input, now);
        process.pending = transactions.len();
        if let Some(due) = process.scheduler.next_wakeup() {
            self.schedule_poll(host, due - now);
        }
        self.check_placement_paths(&view, &transactions);
        for transaction in transactions {
            self.send_transaction(host, RequestOrigin::Scheduler, transaction);
        }
    }

    fn handle_scheduler_response(&mut self, host: usize, response: StoreResponse) {
        let (now, present) = (self.now, self.keyspace.epoch);
        let process = self.daemon_mut(host);
        process.pending -= 1;
        match response {
            StoreResponse::Applied(index, epoch) if epoch == present => {
                process.awaited_index = process.awaited_index.max(index)
            }
            StoreResponse::Applied(..) | StoreResponse::Unknown => process.scheduler.mark_outcome_unknown(),
            StoreResponse::Rejected => {
                process.pause = Some((process.state.version, now + RETRY_INTERVAL));
                self.schedule_poll(host, RETRY_INTERVAL);
            }
        }
        if self.daemon_mut(host).pending == 0 {
            self.run_scheduler(host);
        }
    }
}
