//! The announcer of a host: it registers the cluster's containers that run there, on a lease of its own.

use berth_scheduler::{Placement, fence, is_superseded, keys};
use berth_wire::transaction::{Condition, SetWrite, Transaction, Write};

use crate::keyspace::SERVICES;
use crate::network::{Body, Purpose, Response};
use crate::process::{plainly, set_for};
use crate::world::{Wake, World};

/// Seconds of its lease.
const LEASE: u64 = 30;
/// Milliseconds between two renewals.
const RENEWAL: u64 = 10_000;
/// Milliseconds for which it waits after a rejected write.
const RETRY_INTERVAL: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct Announcer {
    /// Its pending requests, other than renewals.
    open: usize,
    pub(crate) paused_until: u64,
}

fn lease_key(host: usize) -> String {
    format!("/_berth/leases/h{host}")
}

fn hang(key: String, value: String, host: usize) -> Write {
    Write::Set(SetWrite {
        key,
        value,
        lease: Some(lease_key(host)),
        ..SetWrite::default()
    })
}

impl World {
    pub(crate) fn take_announcer_lease(&mut self, host: usize) {
        let note = keys::of("registrations", &self.hosts[host].document.id);
        let process = self.process(host);
        process.announcer.open += 1;
        let writes = vec![
            set_for(lease_key(host), &process.lease, LEASE),
            hang(note, lease_key(host), host),
        ];
        self.write(host, Purpose::AnnouncerLease, plainly(writes));
    }

    pub(crate) fn renew_announcer_lease(&mut self, host: usize) {
        self.check_announcer_lease(host);
        self.wake(host, RENEWAL, Wake::RenewAnnouncer);
    }

    fn check_announcer_lease(&mut self, host: usize) {
        let body = Body::Renewal(lease_key(host), self.process(host).lease.clone(), LEASE);
        self.send(host, Purpose::AnnouncerRenewal, body);
    }

    pub(crate) fn receive_as_announcer(&mut self, host: usize, purpose: &Purpose, response: Response) {
        if *purpose == Purpose::AnnouncerRenewal {
            if response == Response::Rejected {
                self.take_announcer_lease(host);
            }
            return;
        }
        self.process(host).announcer.open -= 1;
        if !matches!(response, Response::Applied(..)) {
            self.process(host).announcer.paused_until = self.now + RETRY_INTERVAL;
            self.reconsider_after(host, RETRY_INTERVAL);
            self.check_announcer_lease(host);
        }
        self.announce(host);
    }

    /// Compares what runs with the host's keys in the store, and writes each difference.
    pub(crate) fn announce(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let process = machine.process.as_ref().expect("a process");
        if process.announcer.open > 0 || self.now < process.announcer.paused_until {
            return;
        }
        let name = &machine.document.id;
        let wanted = |id: &String| {
            let instance = machine
                .local
                .instances
                .get(id)
                .filter(|_| machine.running.contains(id))?;
            let placement = Placement {
                host: name.clone(),
                generation: instance.generation,
            };
            (!is_superseded(&process.state, id, &placement)).then_some(placement)
        };
        let registered = self.keyspace.registered_by.get(name).into_iter().flatten();
        let mut transactions = Vec::new();
        for id in registered
            .filter(|id| !machine.running.contains(*id))
            .chain(&machine.running)
        {
            let placement = wanted(id);
            let stored = self
                .keyspace
                .registered
                .get(id)
                .and_then(|instances| instances.get(name));
            if stored == placement.as_ref().map(|placement| &placement.generation) {
                continue;
            }
            let key = format!("{SERVICES}{id}/{name}");
            let mut conditions = vec![Condition {
                key: lease_key(host),
                prev_value: Some(process.lease.clone()),
                ..Condition::default()
            }];
            conditions.extend(placement.as_ref().map(|placement| fence(id, placement)));
            let writes = vec![match placement {
                Some(placement) => hang(key, placement.generation.to_string(), host),
                None => Write::delete(key),
            }];
            transactions.push(Transaction { conditions, writes });
        }
        self.process(host).announcer.open = transactions.len();
        for transaction in transactions {
            self.write(host, Purpose::Announcer, transaction);
        }
    }
}
