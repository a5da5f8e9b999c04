//! Leases for the v2 API. A lease is an ordinary key to which other keys are attached so that they expire
//! with it. One write to the lease key renews them all, and removing it removes them all.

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

/// The ID of a v2 lease while keys are attached to it: the store index of the write that attached the first
/// key. If the key that represents the lease is deleted and recreated, the lease gets a new ID.
pub(crate) type LeaseNumber = NonZeroU64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The v2 key that represents this lease. `None` once that key is removed, which makes all attached keys
    /// due for expiry.
    pub(crate) key: Option<Key>,
    /// When the lease expires, or when it was revoked, in milliseconds of cluster time.
    pub(crate) deadline: Option<u64>,
}

/// All leases that have keys attached.
#[derive(Clone, Default)]
pub(crate) struct Leases {
    by_number: OrdMap<LeaseNumber, Lease>,
    /// Active v2 leases, indexed by the key that represents each lease.
    by_key: OrdMap<Key, LeaseNumber>,
    /// Revoked v2 leases: the key that represented each of them has been removed.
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

    /// The key that represents a node's lease; `None` if it has no lease, or a revoked one.
    pub(crate) fn key_of(&self, node: &Node) -> Option<&Key> {
        self.by_number.get(&node.lease?)?.key.as_ref()
    }

    /// Each key on an unrevoked lease, followed by the key that represents that lease.
    pub(crate) fn attachments(&self) -> impl Iterator<Item = (&Key, &Key)> {
        let attached = self.attached.iter();
        attached.filter_map(|(number, key)| Some((key, self.by_number.get(number)?.key.as_ref()?)))
    }

    /// Whether a key in one of `directories` is attached to the lease that `key`, or a key below it, represents.
    pub(crate) fn holds_keys_in(&self, key: &Key, directories: &[Key]) -> bool {
        let has_key_in = |number: LeaseNumber, directory: &Key| {
            // A key such as `/a-b` sorts between `/a` and `/a/b`.
            let following = self.attached.range((number, directory.clone())..);
            let mut namesakes =
                following.take_while(|(on, key)| *on == number && key.as_bytes().starts_with(directory.as_bytes()));
            namesakes.any(|(_, key)| directory.is_ancestor_of(key))
        };

        let leases = self.by_key.range(key.clone()..);
        leases
            .take_while(|(lease, _)| lease.as_bytes().starts_with(key.as_bytes()))
            .filter(|(lease, _)| *lease == key || key.is_ancestor_of(lease))
            .any(|(_, number)| directories.iter().any(|directory| has_key_in(*number, directory)))
    }

    /// The next key to delete because the lease it is attached to has expired or been revoked.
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

    /// Returns the ID of the lease that `key` represents. If it is not a lease yet, registers it with the ID
    /// `new_number`.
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

    /// Called when `key` is written: if it represents a lease, sets that lease's deadline, which applies to
    /// all attached keys.
    pub(crate) fn renew(&mut self, key: &Key, deadline: Option<u64>) {
        if let Some(number) = self.by_key.get(key) {
            let key = Some(key.clone());
            self.by_number.insert(*number, Lease { key, deadline });
        }
    }

    /// Called when `key` is removed: if it represented a lease, revokes that lease so that its attached keys expire.
    pub(crate) fn revoke(&mut self, key: &Key, now: u64) {
        if let Some(number) = self.by_key.remove(key) {
            let planned = self.by_number.get(&number).and_then(|lease| lease.deadline);
            let deadline = Some(planned.map_or(now, |planned| planned.min(now)));
            self.by_number.insert(number, Lease { key: None, deadline });
            self.revoked.insert(number);
        }
    }

    /// Revokes every lease that is represented by a key under `directory`.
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

    /// Whether a lease with this ID exists.
    pub(crate) fn contains(&self, number: LeaseNumber) -> bool {
        self.by_number.contains_key(&number)
    }

    /// Mixes all leases into `hash`. Which keys are attached to them is covered by those keys' own hashes.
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
    /// Whether every lease has at least one attached key, and the key that represents each unrevoked lease
    /// exists in the tree.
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
