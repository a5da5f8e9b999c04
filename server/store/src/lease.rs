//! v2 leases: keys whose lifetime other keys share. Attached keys are indexed by lease, so renewing takes one
//! write and ending a lease removes all its keys.

use crate::apply::Store;
use crate::command::Put;
use crate::digest::{mix, mix_bytes, mix_optional};
use crate::error::{StoreError, code};
use crate::key::{Key, descendant_range};
use crate::tree::Node;
use imbl::{OrdMap, OrdSet};
use std::fmt;
use std::num::NonZeroU64;
use std::ops::Bound;

/// Identifies a lease while keys are attached to it: the index of the write that attached the first. A lease
/// key that is deleted and recreated gets a new number.
pub(crate) type LeaseNumber = NonZeroU64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The lease key; `None` once it is removed, which makes all attached keys due for expiry.
    pub(crate) key: Option<Key>,
    /// When the lease expires or ended, in milliseconds of cluster time.
    pub(crate) deadline: Option<u64>,
}

/// All leases that have keys attached.
#[derive(Clone, Default)]
pub(crate) struct Leases {
    by_number: OrdMap<LeaseNumber, Lease>,
    /// Leases whose key still exists.
    by_key: OrdMap<Key, LeaseNumber>,
    /// Leases whose key has been removed.
    revoked: OrdSet<LeaseNumber>,
    attached: OrdSet<(LeaseNumber, Key)>,
}

impl fmt::Debug for Leases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Leases({})", self.by_number.len())
    }
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// A node's expiry time, from its lease or its own TTL.
    pub(crate) fn deadline_of(&self, node: &Node) -> Option<u64> {
        match node.lease {
            Some(number) => self.by_number.get(&number)?.deadline,
            None => node.deadline,
        }
    }

    /// The first key attached to a lease that has ended.
    pub(crate) fn next_key_to_expire(&self) -> Option<&Key> {
        self.first_attached_key(*self.revoked.get_min()?)
    }

    /// The first key attached to a lease.
    fn first_attached_key(&self, number: LeaseNumber) -> Option<&Key> {
        let first = self.attached.range((number, Key::root())..).next();
        first.filter(|(on, _)| *on == number).map(|(_, key)| key)
    }

    pub(crate) fn is_lease_key(&self, key: &Key) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns the number of the lease at `key`, registering it if no key is attached yet.
    fn get_or_register(&mut self, key: &Key, deadline: Option<u64>, new_number: LeaseNumber) -> LeaseNumber {
        if let Some(number) = self.by_key.get(key) {
            return *number;
        }
        let key = key.clone();
        self.by_key.insert(key.clone(), new_number);
        let key = Some(key);
        self.by_number.insert(new_number, Lease { key, deadline });
        new_number
    }

    /// Moves a key from its old lease to its new one.
    pub(crate) fn reattach(&mut self, key: &Key, old: Option<LeaseNumber>, new: Option<LeaseNumber>) {
        if old == new {
            return;
        }
        if let Some(number) = new {
            self.attached.insert((number, key.clone()));
        }
        if let Some(number) = old {
            self.attached.remove(&(number, key.clone()));
            if self.first_attached_key(number).is_none() {
                self.unregister(number);
            }
        }
    }

    fn unregister(&mut self, number: LeaseNumber) {
        self.revoked.remove(&number);
        if let Some(key) = self.by_number.remove(&number).and_then(|lease| lease.key) {
            self.by_key.remove(&key);
        }
    }

    /// Called when a key is written: if it is a lease, updates the deadline of its attached keys.
    pub(crate) fn renew(&mut self, key: &Key, deadline: Option<u64>) {
        if let Some(number) = self.by_key.get(key) {
            let key = Some(key.clone());
            self.by_number.insert(*number, Lease { key, deadline });
        }
    }

    /// Called when a key is removed: if it was a lease, its attached keys become due for expiry.
    pub(crate) fn revoke(&mut self, key: &Key, now: u64) {
        if let Some(number) = self.by_key.remove(key) {
            let planned = self.by_number.get(&number).and_then(|lease| lease.deadline);
            let deadline = Some(planned.map_or(now, |planned| planned.min(now)));
            self.by_number.insert(number, Lease { key: None, deadline });
            self.revoked.insert(number);
        }
    }

    /// Revokes all leases whose key is below a directory.
    pub(crate) fn revoke_below(&mut self, directory: &Key, now: u64) {
        let (from, to) = descendant_range(directory.as_bytes());
        let range = (Bound::Included(from.as_slice()), Bound::Excluded(to.as_slice()));
        let keys = self.by_key.range::<_, [u8]>(range).map(|(key, _)| key.clone());
        for key in keys.collect::<Vec<_>>() {
            self.revoke(&key, now);
        }
    }

    /// The leases with a number greater than `number`.
    pub(crate) fn leases_after(&self, number: u64) -> impl Iterator<Item = (LeaseNumber, &Lease)> {
        let from = NonZeroU64::MIN.saturating_add(number);
        self.by_number.range(from..).map(|(number, lease)| (*number, lease))
    }

    /// Restores a lease from a snapshot; returns false if its number or key is a duplicate.
    pub(crate) fn restore(&mut self, number: LeaseNumber, lease: Lease) -> bool {
        let is_new = match &lease.key {
            Some(key) => self.by_key.insert(key.clone(), number).is_none(),
            None => self.revoked.insert(number).is_none(),
        };
        is_new && self.by_number.insert(number, lease).is_none()
    }

    /// Whether there is such a lease.
    pub(crate) fn contains(&self, number: LeaseNumber) -> bool {
        self.by_number.contains_key(&number)
    }

    /// Mixes all leases into the hash. Attachments are hashed with the nodes.
    pub(crate) fn mix_into_hash(&self, mut hash: u64) -> u64 {
        for (number, lease) in &self.by_number {
            hash = mix(hash, number.get());
            hash = mix_bytes(hash, lease.key.as_ref().map_or(&[][..], Key::as_bytes));
            hash = mix_optional(hash, lease.deadline);
        }
        hash
    }
}

impl Store {
    /// Whether every lease has an attached key, and the key of every live lease exists.
    pub(crate) fn leases_are_consistent(&self) -> bool {
        self.leases.by_number.iter().all(|(number, lease)| {
            let exists = lease.key.as_ref().is_none_or(|key| self.tree.contains(key));
            exists && self.leases.first_attached_key(*number).is_some()
        })
    }

    /// Checks that the key can be attached to the requested lease.
    pub(crate) fn check_lease(&self, put: &Put) -> Result<(), StoreError> {
        let Some(lease) = &put.lease else { return Ok(()) };
        let invalid = |why: &str| self.reject(code::INVALID_FIELD, format_args!("lease {lease} {why}"));
        let Some(node) = self.tree.get(lease) else {
            return self.reject(code::KEY_NOT_FOUND, format_args!("lease {lease} is not there"));
        };
        if *lease == put.key {
            return invalid("is the key itself");
        }
        if node.is_dir() {
            return invalid("is a directory");
        }
        if node.lease.is_some() {
            return invalid("hangs on a lease itself");
        }
        if node.deadline.is_none() {
            return invalid("has no ttl");
        }
        if self.leases.is_lease_key(&put.key) {
            return invalid("cannot hold a key that is a lease itself");
        }
        Ok(())
    }

    /// Returns the ID of the lease that the put attaches its key to, registering the lease if needed.
    /// `check_lease` must have passed.
    pub(crate) fn get_or_register_lease(&mut self, put: &Put) -> Option<LeaseNumber> {
        let lease = put.lease.as_ref()?;
        let deadline = self.tree.get(lease)?.deadline;
        let fresh = NonZeroU64::MIN.saturating_add(self.index);
        Some(self.leases.get_or_register(lease, deadline, fresh))
    }
}
