//! Leases and their attached keys. Expiry times are not replicated; only the leader tracks them.

use crate::key::SharedKey;
use crate::keyspace::Keyspace;
use crate::version::{Version, mix_into_hash};
use berth_etcd3::Error;
use imbl::{OrdMap, OrdSet};
use std::ops::Bound;

/// The maximum TTL that etcd grants: 285 years.
pub const MAX_LEASE_SECONDS: i64 = 9_000_000_000;

/// The bytes that each lease counts towards the quota.
const QUOTA_BYTES_PER_LEASE: u64 = 200;

/// An etcd v3 lease: its TTL and attached keys.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The TTL in seconds, restarted by each renewal.
    pub ttl: i64,
    /// The grant's sequence number, which distinguishes this lease from an earlier one with the same id.
    pub serial: u64,
    keys: OrdSet<SharedKey>,
}

impl Lease {
    /// The keys attached to this lease, in key order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(SharedKey::as_ref)
    }

    /// The first attached key within the lower bound `start`.
    pub fn first_key_from(&self, start: Bound<&[u8]>) -> Option<&[u8]> {
        self.keys
            .range::<_, [u8]>((start, Bound::Unbounded))
            .next()
            .map(SharedKey::as_ref)
    }

    fn digest(&self, id: i64) -> u64 {
        mix_into_hash(mix_into_hash(self.serial, id.cast_unsigned()), self.ttl.cast_unsigned())
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    by_id: OrdMap<i64, Lease>,
    pub(crate) grants: u64,
    /// An order-independent checksum of the lease table: the sum of each lease's hash.
    digest_sum: u64,
}

impl Leases {
    pub(crate) fn bytes(&self) -> u64 {
        self.by_id.len() as u64 * QUOTA_BYTES_PER_LEASE
    }

    pub(crate) fn digest(&self) -> u64 {
        mix_into_hash(self.digest_sum, self.grants)
    }

    /// Adds a lease. Returns false if the id already exists.
    pub(crate) fn add(&mut self, id: i64, ttl: i64, serial: u64) -> bool {
        if self.by_id.contains_key(&id) {
            return false;
        }
        let keys = OrdSet::new();
        let lease = Lease { ttl, serial, keys };
        self.grants = self.grants.max(serial);
        self.digest_sum = self.digest_sum.wrapping_add(lease.digest(id));
        self.by_id.insert(id, lease);
        true
    }

    /// Detaches a key from lease `from` and attaches it to the lease of its new version.
    pub(crate) fn reattach_key(&mut self, version: &Version, from: i64) {
        if from == version.lease() {
            return;
        }
        if let Some(lease) = self.get_mut(from) {
            lease.keys.remove(version.key());
        }
        if let Some(lease) = self.get_mut(version.lease()) {
            lease.keys.insert(version.shared_key());
        }
    }

    fn get_mut(&mut self, id: i64) -> Option<&mut Lease> {
        (id != 0).then(|| self.by_id.get_mut(&id)).flatten()
    }
}

impl Keyspace {
    /// A lease by its id.
    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.by_id.get(&id)
    }

    /// All leases, in the order of their ids.
    pub fn leases(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases_after(None)
    }

    /// The leases with an id greater than `id`, in id order.
    pub fn leases_after(&self, id: Option<i64>) -> impl Iterator<Item = (i64, &Lease)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let leases = self.leases.by_id.range((id.map_or(Unbounded, Excluded), Unbounded));
        leases.map(|(id, lease)| (*id, lease))
    }

    /// How many leases were ever granted.
    pub fn grant_count(&self) -> u64 {
        self.leases.grants
    }

    /// Grants a lease. This does not create a revision.
    pub fn grant(&mut self, id: i64, ttl: i64) -> Result<(), Error> {
        if id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if ttl > MAX_LEASE_SECONDS {
            return Err(Error::LeaseTtlTooLarge);
        }
        let is_new = self.leases.add(id, ttl.max(1), self.leases.grants + 1);
        is_new.then_some(()).ok_or(Error::LeaseExists)
    }

    /// Revokes a lease and deletes its keys in one revision.
    pub fn revoke(&mut self, id: i64) -> Result<(), Error> {
        let lease = self.leases.by_id.remove(&id).ok_or(Error::LeaseNotFound)?;
        self.leases.digest_sum = self.leases.digest_sum.wrapping_sub(lease.digest(id));
        self.write_txn(|keyspace, step| {
            for key in &lease.keys {
                keyspace.record_version(Version::tombstone(key.clone(), step.revision, step.next_sub_revision()));
            }
        });
        Ok(())
    }

    /// Revokes an expired lease, unless its id has since been reused by a newer lease.
    pub fn expire(&mut self, id: i64, serial: u64) {
        if self.lease(id).is_some_and(|lease| lease.serial == serial) && self.revoke(id).is_ok() {
            self.counts.expired_leases += 1;
        }
    }
}
