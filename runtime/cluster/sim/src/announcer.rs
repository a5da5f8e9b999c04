//! Simulates a host's service registration: writes a key for each cluster container running on the host,
//! under a dedicated lease.

use berth_cluster_model::{Placement, is_superseded, keys, placement_precondition};
use berth_wire::ids::ContainerId;
use berth_wire::transaction::{Condition, SetWrite, Transaction, Write};

use crate::keyspace::SERVICES_PREFIX;
use crate::network::{RequestOrigin, StoreRequestBody, StoreResponse};
use crate::process::{set_with_ttl, unconditional_txn};
use crate::world::{DaemonEvent, World};

/// TTL of the lease that a host's service registrations are attached to.
const LEASE_TTL_SECS: u64 = 30;
/// Interval between renewals of the lease for service registrations.
const RENEWAL_INTERVAL_MS: u64 = 10_000;
/// Delay before retrying a registration write that the store rejected, in milliseconds.
const RETRY_INTERVAL: u64 = 500;

#[derive(Debug, Default)]
pub(crate) struct Announcer {
    /// Number of pending requests, excluding lease renewals.
    pending: usize,
    pub(crate) paused_until: u64,
}

fn lease_key(host: usize) -> String {
    format!("/_berth/leases/h{host}")
}

fn set_with_lease(key: String, value: String, host: usize) -> Write {
    Write::Set(SetWrite {
        key,
        value,
        lease: Some(lease_key(host)),
        ..SetWrite::default()
    })
}

impl World {
    pub(crate) fn acquire_registration_lease(&mut self, host: usize) {
        let marker_key = keys::document_key("registrations", &self.hosts[host].id);
        let process = self.daemon_mut(host);
        process.announcer.pending += 1;
        let writes = vec![
            set_with_ttl(lease_key(host), &process.lease, LEASE_TTL_SECS),
            set_with_lease(marker_key, lease_key(host), host),
        ];
        self.send_transaction(host, RequestOrigin::AnnouncerLease, unconditional_txn(writes));
    }

    pub(crate) fn renew_registration_lease(&mut self, host: usize) {
        self.send_registration_renewal(host);
        self.schedule_daemon_event(host, RENEWAL_INTERVAL_MS, DaemonEvent::RenewAnnouncer);
    }

    fn send_registration_renewal(&mut self, host: usize) {
        let body = StoreRequestBody::Renewal(lease_key(host), self.daemon_mut(host).lease.clone(), LEASE_TTL_SECS);
        self.send_store_request(host, RequestOrigin::AnnouncerRenewal, body);
    }

    pub(crate) fn handle_registration_response(
        &mut self,
        host: usize,
        purpose: &RequestOrigin,
        response: StoreResponse,
    ) {
        if *purpose == RequestOrigin::AnnouncerRenewal {
            if response == StoreResponse::Rejected {
                self.acquire_registration_lease(host);
            }
            return;
        }
        self.daemon_mut(host).announcer.pending -= 1;
        if !matches!(response, StoreResponse::Applied(..)) {
            self.daemon_mut(host).announcer.paused_until = self.now + RETRY_INTERVAL;
            self.schedule_poll(host, RETRY_INTERVAL);
            self.send_registration_renewal(host);
        }
        self.sync_registrations(host);
    }

    /// Reconciles the host's registrations in the store with its running containers.
    pub(crate) fn sync_registrations(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let process = machine.process.as_ref().expect("a process");
        if process.announcer.pending > 0 || self.now < process.announcer.paused_until {
            return;
        }
        let host_id = &machine.id;
        let wanted = |id: &ContainerId| {
            let instance = machine
                .local
                .instances
                .get(id)
                .filter(|_| machine.running.contains(id))?;
            let placement = Placement {
                host: host_id.clone(),
                generation: instance.generation,
            };
            (!is_superseded(&process.state, id, &placement)).then_some(placement)
        };
        let registered = self.keyspace.registered_by.get(host_id).into_iter().flatten();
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
                .and_then(|instances| instances.get(host_id));
            if stored == placement.as_ref().map(|placement| &placement.generation) {
                continue;
            }
            let key = format!("{SERVICES_PREFIX}{id}/{host_id}");
            let mut conditions = vec![Condition {
                key: lease_key(host),
                prev_value: Some(process.lease.clone()),
                ..Condition::default()
            }];
            conditions.extend(
                placement
                    .as_ref()
                    .map(|placement| placement_precondition(id, placement)),
            );
            let writes = vec![match placement {
                Some(placement) => set_with_lease(key, placement.generation.to_string(), host),
                None => Write::delete(key),
            }];
            transactions.push(Transaction { conditions, writes });
        }
        self.daemon_mut(host).announcer.pending = transactions.len();
        for transaction in transactions {
            self.send_transaction(host, RequestOrigin::Announcer, transaction);
        }
    }
}
