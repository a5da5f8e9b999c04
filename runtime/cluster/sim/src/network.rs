//! Requests to the store and their responses: late, lost or duplicated.

use std::rc::Rc;

use berth_cluster_model::{LeaseWrite, State};
use berth_store::Kind;
use berth_wire::cluster::DIRECTORY;
use berth_wire::ids::HostId;
use berth_wire::transaction::{Transaction, Write};

use crate::keyspace::{SERVICES_PREFIX, lease_renewal_command, transaction_command};
use crate::world::{DaemonEvent, Event, StepSubject, World, host_index};

/// Timeout for a simulated store request, in milliseconds.
const TIMEOUT: u64 = 2_000;

/// The daemon component that sent a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestOrigin {
    Scheduler,
    /// The host's agent of placed containers.
    Agent(StepSubject),
    /// A write that acquires or renews the host's lease.
    Lease(LeaseWrite),
    /// A renewal of the lease that the host's service registrations are attached to.
    AnnouncerRenewal,
    AnnouncerLease,
    Announcer,
    /// A write of the cluster network, whose outcome the daemon learns from its view.
    Network,
    /// The simulated request comes from any other component, which ignores the response.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreResponse {
    /// The store applied the request. Holds the index of the last write and the number of backup restores so far.
    Applied(u64, u64),
    Rejected,
    Unknown,
}

#[derive(Debug)]
pub(crate) enum StoreRequestBody {
    Transaction(Transaction),
    /// A lease renewal: the lease's key, its expected value and the TTL in seconds.
    Renewal(String, String, u64),
}

/// A request to the store, with the sender's cached cluster state at the time of sending.
#[derive(Debug)]
pub(crate) struct StoreRequest {
    pub(crate) host: usize,
    pub(crate) process: u64,
    pub(crate) purpose: RequestOrigin,
    pub(crate) body: StoreRequestBody,
    pub(crate) view: Rc<State>,
    epoch: u64,
}

fn describe_transaction(transaction: &Transaction) -> String {
    let writes = transaction.writes.iter().map(|write| match write {
        Write::Set(set) if set.key.ends_with("/request") || set.key.contains("/status/") => set.key.clone(),
        Write::Set(set) => format!("{}={}", set.key, set.value),
        Write::Delete(delete) => format!("-{}", delete.key),
    });
    writes.collect::<Vec<_>>().join(" ").replace(DIRECTORY, "")
}

impl World {
    pub(crate) fn send_transaction(&mut self, host: usize, purpose: RequestOrigin, transaction: Transaction) {
        self.check_sent_transaction(&purpose, &transaction);
        self.send_store_request(host, purpose, StoreRequestBody::Transaction(transaction));
    }

    pub(crate) fn send_store_request(&mut self, host: usize, purpose: RequestOrigin, body: StoreRequestBody) {
        let Some(process) = &self.hosts[host].process else {
            return;
        };
        let message = Rc::new(StoreRequest {
            host,
            process: process.number,
            purpose: purpose.clone(),
            body,
            view: Rc::clone(&process.state),
            epoch: self.keyspace.epoch,
        });
        let flaky = self.scenario.message_fault_percent;
        if self.now < self.hosts[host].partitioned_until || self.should_inject_fault(flaky) {
            self.count_event("requests lost");
            return self.schedule_daemon_event(host, TIMEOUT, DaemonEvent::Response(purpose, StoreResponse::Unknown));
        }
        if self.should_inject_fault(flaky) {
            self.count_event("requests duplicated");
            let delay = self.fault_duration(1..12_000);
            self.schedule_event(delay, Event::Arrive(Rc::clone(&message), false));
        }
        let mut delay = self.rng.u64(1..8);
        if self.should_inject_fault(flaky) {
            self.count_event("requests late");
            let max_delay = [300, 3_000, 14_000][self.rng.usize(..3)];
            delay += self.fault_duration(1..max_delay);
        }
        if delay >= TIMEOUT {
            self.schedule_daemon_event(host, TIMEOUT, DaemonEvent::Response(purpose, StoreResponse::Unknown));
        }
        self.schedule_event(delay, Event::Arrive(message, delay < TIMEOUT));
    }

    /// Sends a network transaction within one engine step. The response may still be lost.
    pub(crate) fn commit_now(&mut self, host: usize, transaction: Transaction) -> StoreResponse {
        if self.now < self.quorum_at.max(self.hosts[host].partitioned_until) {
            return StoreResponse::Unknown;
        }
        let message = StoreRequest {
            host,
            process: self.daemon_mut(host).number,
            purpose: RequestOrigin::Network,
            body: StoreRequestBody::Transaction(transaction),
            view: Rc::clone(&self.daemon_mut(host).state),
            epoch: self.keyspace.epoch,
        };
        let response = self.apply_request(&message);
        if self.should_inject_fault(self.scenario.message_fault_percent) {
            StoreResponse::Unknown
        } else {
            response
        }
    }

    pub(crate) fn handle_request(&mut self, message: &StoreRequest, sends_response: bool) {
        let is_accepted = self.now >= self.quorum_at && message.epoch == self.keyspace.epoch;
        let mut response = if is_accepted {
            self.apply_request(message)
        } else {
            StoreResponse::Unknown
        };
        if !sends_response {
            return;
        }
        let mut delay = self.rng.u64(1..8);
        if !is_accepted
            || self.now < self.hosts[message.host].partitioned_until
            || self.should_inject_fault(self.scenario.message_fault_percent)
        {
            self.count_event("responses lost");
            (response, delay) = (StoreResponse::Unknown, TIMEOUT);
        } else if self.should_inject_fault(self.scenario.message_fault_percent) {
            delay += self.fault_duration(1..TIMEOUT);
        }
        let wake = DaemonEvent::Response(message.purpose.clone(), response);
        self.schedule_event(delay, Event::Wake(message.host, message.process, wake));
    }

    fn apply_request(&mut self, message: &StoreRequest) -> StoreResponse {
        let before = Rc::clone(&self.keyspace.head);
        let kind = match (&message.body, self.injected_bug) {
            (StoreRequestBody::Renewal(key, value, seconds), _) => lease_renewal_command(key, value, *seconds),
            (StoreRequestBody::Transaction(transaction), None) => transaction_command(transaction),
            (StoreRequestBody::Transaction(transaction), Some(injected_bug)) => {
                transaction_command(&injected_bug.strip_conditions(&message.purpose, transaction))
            }
        };
        let changed = self.keyspace.apply(kind);
        if let StoreRequestBody::Transaction(transaction) = &message.body {
            let label = if changed.is_some() {
                "writes applied"
            } else {
                "writes refused"
            };
            self.count_event(label);
            let (host, purpose) = (message.host, &message.purpose);
            self.trace_line(|| format!("{label}: h{host} {purpose:?} {}", describe_transaction(transaction)));
        }
        let Some(changed) = changed else {
            return StoreResponse::Rejected;
        };
        let response = StoreResponse::Applied(self.keyspace.index(), self.keyspace.epoch);
        self.notify_watchers(&before, &changed);
        self.expire_keys();
        self.check_network_write(&before);
        self.check_applied_write(message, &before, &changed);
        response
    }

    /// Expires keys like the Raft leader, which proposes a tick as soon as a TTL runs out.
    pub(crate) fn expire_keys(&mut self) {
        while self.keyspace.has_expired_keys() {
            let before = Rc::clone(&self.keyspace.head);
            let changed = self.keyspace.apply(Kind::Tick).unwrap_or_default();
            self.trace_line(|| format!("expired: {}", changed.join(" ")));
            self.notify_watchers(&before, &changed);
        }
    }

    /// Notifies watchers. In a 1,000-host run only affected hosts are notified immediately; the rest catch up
    /// when they renew their leases.
    fn notify_watchers(&mut self, before: &State, changed: &[String]) {
        let head = Rc::clone(&self.keyspace.head);
        for key in changed {
            if let Some((_, host)) = key.strip_prefix(SERVICES_PREFIX).and_then(|rest| rest.split_once('/')) {
                self.schedule_poll(host_index(&HostId::new(host)), 5);
            }
            let Some(path) = key.strip_prefix(DIRECTORY) else {
                continue;
            };
            if !self.scenario.is_large {
                (0..self.hosts.len()).for_each(|host| self.schedule_watch_read(host));
                continue;
            }
            for state in [before, &head] {
                affected_hosts(state, path).for_each(|host| self.schedule_watch_read(host_index(&host)));
            }
        }
    }
}

fn affected_hosts<'a>(state: &'a State, path: &'a str) -> impl Iterator<Item = HostId> {
    let parts = path.split(['/', '.']).skip(2).take(2);
    let containers = parts.clone().filter_map(|id| state.containers.get(id));
    let hosts = containers.flat_map(|entry| {
        let standby = entry.plan.as_ref().and_then(|plan| plan.standby.as_ref());
        [entry.host(), entry.instance_host(), standby].into_iter().flatten()
    });
    let scheduler = state.scheduler.as_ref().map(|role| &role.host);
    let named = parts.filter(|part| part.starts_with('h') && *part != "handover");
    named.map(HostId::new).chain(hosts.chain(scheduler).cloned())
}
