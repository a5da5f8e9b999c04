//! Leases: keys that others live as long as. Whatever hangs on a lease is found from it, so that its renewal is one write
//! and its end leaves no key behind.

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

/// Names a lease for as long as anything hangs on it: the index of the first write that did. The same key may be a lease
/// again after it was gone, under another number.
pub(crate) type LeaseNumber = NonZeroU64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The key; none once that is gone, when all that hangs here is due.
    pub(crate) key: Option<Key>,
    /// When it ends, or when it ended; in milliseconds of cluster time.
    pub(crate) deadline: Option<u64>,
}

/// The leases on which something hangs.
#[derive(Clone, Default)]
pub(crate) struct Leases {
    by_number: OrdMap<LeaseNumber, Lease>,
    /// Those whose key is there.
    by_key: OrdMap<Key, LeaseNumber>,
    /// Those whose key is gone.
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

    /// When a node ends.
    pub(crate) fn deadline_of(&self, node: &Node) -> Option<u64> {
        match node.lease {
            Some(number) => self.by_number.get(&number)?.deadline,
            None => node.deadline,
        }
    }

    /// The first key whose lease is gone.
    pub(crate) fn due(&self) -> Option<&Key> {
        self.first_attached(*self.revoked.get_min()?)
    }

    /// The first key that hangs on a lease.
    fn first_attached(&self, number: LeaseNumber) -> Option<&Key> {
        let first = self.attached.range((number, Key::root())..).next();
        first.filter(|(on, _)| *on == number).map(|(_, key)| key)
    }

    pub(crate) fn is_lease_key(&self, key: &Key) -> bool {
        self.by_key.contains_key(key)
    }

    /// The number of a lease, which is made if nothing hangs on it yet.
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

    /// A node was replaced: the key hangs where the new one says.
    pub(crate) fn reattach(&mut self, key: &Key, old: Option<LeaseNumber>, new: Option<LeaseNumber>) {
        if old == new {
            return;
        }
        if let Some(number) = new {
            self.attached.insert((number, key.clone()));
        }
        if let Some(number) = old {
            self.attached.remove(&(number, key.clone()));
            if self.first_attached(number).is_none() {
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

    /// A key was written: if it is a lease, all that hangs on it ends when it does.
    pub(crate) fn renew(&mut self, key: &Key, deadline: Option<u64>) {
        if let Some(number) = self.by_key.get(key) {
            let key = Some(key.clone());
            self.by_number.insert(*number, Lease { key, deadline });
        }
    }

    /// A key is gone: if it was a lease, all that hangs on it is due.
    pub(crate) fn revoke(&mut self, key: &Key, now: u64) {
        if let Some(number) = self.by_key.remove(key) {
            let planned = self.by_number.get(&number).and_then(|lease| lease.deadline);
            let deadline = Some(planned.map_or(now, |planned| planned.min(now)));
            self.by_number.insert(number, Lease { key: None, deadline });
            self.revoked.insert(number);
        }
    }

    /// The same for all keys below a directory.
    pub(crate) fn revoke_below(&mut self, directory: &Key, now: u64) {
        let (from, to) = descendant_range(directory.as_bytes());
        let range = (Bound::Included(from.as_slice()), Bound::Excluded(to.as_slice()));
        let keys = self.by_key.range::<_, [u8]>(range).map(|(key, _)| key.clone());
        for key in keys.collect::<Vec<_>>() {
            self.revoke(&key, now);
        }
    }

    /// The leases after a number.
    pub(crate) fn after(&self, number: u64) -> impl Iterator<Item = (LeaseNumber, &Lease)> {
        let from = NonZeroU64::MIN.saturating_add(number);
        self.by_number
            .range(from..)
            .map(|(number, lease)| (*number, lease))
    }

    /// Adds a lease of a snapshot; says whether no other has its number or its key.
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

    /// The hash so far with all leases. What hangs on them is part of the nodes.
    pub(crate) fn mix_into(&self, mut hash: u64) -> u64 {
        for (number, lease) in &self.by_number {
            hash = mix(hash, number.get());
            hash = mix_bytes(hash, lease.key.as_ref().map_or(&[][..], Key::as_bytes));
            hash = mix_optional(hash, lease.deadline);
        }
        hash
    }
}

impl Store {
    /// Whether something hangs on every lease, and the keys of those that are not over are there.
    pub(crate) fn leases_are_consistent(&self) -> bool {
        self.leases.by_number.iter().all(|(number, lease)| {
            let exists = lease.key.as_ref().is_none_or(|key| self.tree.contains(key));
            exists && self.leases.first_attached(*number).is_some()
        })
    }

    /// Fails unless the key may hang on the lease that is asked for.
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

    /// The lease that a key is to hang on, which was checked.
    pub(crate) fn lease_of(&mut self, put: &Put) -> Option<LeaseNumber> {
        let lease = put.lease.as_ref()?;
        let deadline = self.tree.get(lease)?.deadline;
        let fresh = NonZeroU64::MIN.saturating_add(self.index);
        Some(self.leases.get_or_register(lease, deadline, fresh))
    }
}
