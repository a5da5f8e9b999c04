//! Requests to the store and their responses: late, lost or duplicated.

use std::rc::Rc;

use berth_scheduler::{LeaseWrite, State};
use berth_store::Kind;
use berth_wire::cluster::DIRECTORY;
use berth_wire::transaction::{Transaction, Write};

use crate::keyspace::{SERVICES, command, renewal};
use crate::world::{Event, Wake, World, number_of};

/// Milliseconds after which a sender gives up waiting.
const TIMEOUT: u64 = 2_000;

/// Who in a process has sent something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Purpose {
    Scheduler,
    /// The agent, about this container.
    Agent(String),
    /// A write that takes or renews the host's lease.
    Lease(LeaseWrite),
    /// The renewal of the announcer's.
    AnnouncerRenewal,
    AnnouncerLease,
    Announcer,
    /// A writer that ignores the response.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Response {
    /// With the index of the last write, and the count of restored backups.
    Applied(u64, u64),
    Rejected,
    Unknown,
}

#[derive(Debug)]
pub(crate) enum Body {
    Transaction(Transaction),
    /// The key of a lease, its value and its seconds.
    Renewal(String, String, u64),
}

/// A request, with what its sender knew.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) host: usize,
    pub(crate) process: u64,
    pub(crate) purpose: Purpose,
    pub(crate) body: Body,
    pub(crate) view: Rc<State>,
    epoch: u64,
}

fn describe(transaction: &Transaction) -> String {
    let writes = transaction.writes.iter().map(|write| match write {
        Write::Set(set) if set.key.ends_with("/request") || set.key.contains("/status/") => set.key.clone(),
        Write::Set(set) => format!("{}={}", set.key, set.value),
        Write::Delete(delete) => format!("-{}", delete.key),
    });
    writes.collect::<Vec<_>>().join(" ").replace(DIRECTORY, "")
}

impl World {
    pub(crate) fn write(&mut self, host: usize, purpose: Purpose, transaction: Transaction) {
        self.check_sent(&purpose, &transaction);
        self.send(host, purpose, Body::Transaction(transaction));
    }

    pub(crate) fn send(&mut self, host: usize, purpose: Purpose, body: Body) {
        let Some(process) = &self.hosts[host].process else {
            return;
        };
        let message = Rc::new(Message {
            host,
            process: process.number,
            purpose: purpose.clone(),
            body,
            view: Rc::clone(&process.state),
            epoch: self.keyspace.epoch,
        });
        let flaky = self.conditions.flaky;
        if self.now < self.hosts[host].cut_until || self.fails(flaky) {
            self.count("requests lost");
            return self.wake(host, TIMEOUT, Wake::Response(purpose, Response::Unknown));
        }
        if self.fails(flaky) {
            self.count("requests doubled");
            let delay = self.span(1..12_000);
            self.after(delay, Event::Arrive(Rc::clone(&message), false));
        }
        let mut delay = self.rng.u64(1..8);
        if self.fails(flaky) {
            self.count("requests late");
            let longest = [300, 3_000, 14_000][self.rng.usize(..3)];
            delay += self.span(1..longest);
        }
        if delay >= TIMEOUT {
            self.wake(host, TIMEOUT, Wake::Response(purpose, Response::Unknown));
        }
        self.after(delay, Event::Arrive(message, delay < TIMEOUT));
    }

    pub(crate) fn arrive(&mut self, message: &Message, is_answered: bool) {
        let is_reported = self.now >= self.quorum_at && message.epoch == self.keyspace.epoch;
        let mut response = if is_reported {
            self.carry_out(message)
        } else {
            Response::Unknown
        };
        if !is_answered {
            return;
        }
        let mut delay = self.rng.u64(1..8);
        if !is_reported || self.now < self.hosts[message.host].cut_until || self.fails(self.conditions.flaky)
        {
            self.count("responses lost");
            (response, delay) = (Response::Unknown, TIMEOUT);
        } else if self.fails(self.conditions.flaky) {
            delay += self.span(1..TIMEOUT);
        }
        let wake = Wake::Response(message.purpose.clone(), response);
        self.after(delay, Event::Wake(message.host, message.process, wake));
    }

    fn carry_out(&mut self, message: &Message) -> Response {
        let before = Rc::clone(&self.keyspace.head);
        let kind = match (&message.body, self.plant) {
            (Body::Renewal(key, value, seconds), _) => renewal(key, value, *seconds),
            (Body::Transaction(transaction), None) => command(transaction),
            (Body::Transaction(transaction), Some(plant)) => {
                command(&plant.strip(&message.purpose, transaction))
            }
        };
        let changed = self.keyspace.apply(kind);
        if let Body::Transaction(transaction) = &message.body {
            let word = if changed.is_some() {
                "writes applied"
            } else {
                "writes refused"
            };
            self.count(word);
            let (host, purpose) = (message.host, &message.purpose);
            self.note(|| format!("{word}: h{host} {purpose:?} {}", describe(transaction)));
        }
        let Some(changed) = changed else {
            return Response::Rejected;
        };
        let response = Response::Applied(self.keyspace.index(), self.keyspace.epoch);
        self.spread(&before, &changed);
        self.expire();
        self.check_applied(message, &before, &changed);
        response
    }

    /// The leader proposes a tick as soon as something is due.
    pub(crate) fn expire(&mut self) {
        while self.keyspace.is_due() {
            let before = Rc::clone(&self.keyspace.head);
            let changed = self.keyspace.apply(Kind::Tick).unwrap_or_default();
            self.note(|| format!("expired: {}", changed.join(" ")));
            self.spread(&before, &changed);
        }
    }

    /// Tells the watchers. Of 1,000 hosts only those hear at once whom a change concerns; the others when they renew their leases.
    fn spread(&mut self, before: &State, changed: &[String]) {
        let head = Rc::clone(&self.keyspace.head);
        for key in changed {
            if let Some((_, host)) = key.strip_prefix(SERVICES).and_then(|rest| rest.split_once('/')) {
                self.reconsider_after(number_of(host), 5);
            }
            let Some(path) = key.strip_prefix(DIRECTORY) else {
                continue;
            };
            if !self.conditions.is_large {
                (0..self.hosts.len()).for_each(|host| self.notify(host));
                continue;
            }
            for state in [before, &head] {
                concerned(state, path).for_each(|host| self.notify(number_of(host)));
            }
        }
    }
}

fn concerned<'a>(state: &'a State, path: &'a str) -> impl Iterator<Item = &'a str> {
    let parts = path.split(['/', '.']).skip(2).take(2);
    let containers = parts.clone().filter_map(|id| state.containers.get(id));
    let hosts = containers.flat_map(|one| {
        let standby = one.plan.as_ref().map(|plan| plan.standby.as_str());
        [one.host(), one.holder(), standby].into_iter().flatten()
    });
    let scheduler = state.scheduler.as_ref().map(|role| role.host.as_str());
    parts
        .chain(hosts)
        .chain(scheduler)
        .filter(|host| host.starts_with('h') && *host != "handover")
}
