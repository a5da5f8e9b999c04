//! A cache of the service keys in the store: this engine's, and other writers' keys in the same directories. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Bound;

use super::instances::primary_key_of;

/// A key written by this engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WrittenKey {
    pub(super) value: String,
    /// The store index of the write; 0 if unknown.
    pub(super) index: u64,
    /// The short ID of the container that this key registers; empty if unknown.
    pub(super) container: String,
    /// Whether the key is attached to this engine's lease.
    pub(super) leased: bool,
    /// Set while the store has not acknowledged the last write to this key, whose value must then be re-read.
    pub(super) unconfirmed: Option<UnconfirmedWrite>,
}

/// A write with an unknown outcome: the store may still hold the previous value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct UnconfirmedWrite {
    /// The key's value before the unacknowledged write; `None` if the key did not exist.
    pub(super) before: Option<String>,
}

/// A key's state from a listing or watch event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StoredKey {
    pub(super) value: String,
    /// The key's `modifiedIndex`.
    pub(super) index: u64,
}

/// A cache of the service registration keys in the store: this engine's and other writers'.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KnownKeys {
    pub(super) ours: BTreeMap<String, WrittenKey>,
    /// Other writers' keys, in directories where this engine has or needs a key.
    pub(super) others: BTreeMap<String, StoredKey>,
    /// Keys that the store rejected for a reason other than a failed comparison. Retried at the next refresh.
    pub(super) refused: BTreeSet<String>,
    /// Whether keys are attached to a lease; otherwise each has its own TTL.
    pub(super) leases: bool,
}

/// A planned create, update or delete of one service key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyWrite {
    pub(super) key: String,
    /// The value that the key is expected to have before this write; `None` if it must not exist.
    pub(super) from: Option<String>,
    /// The value to write; `None` deletes the key. An unchanged value is rewritten to attach the key to this
    /// engine's lease.
    pub(super) to: Option<String>,
    /// The short ID of the container that this key points to after the write; `None` if the key is handed
    /// over to an instance on another host.
    pub(super) container: Option<String>,
}

/// A key's cache entry from before a write, kept so that the cache update can be undone.
#[derive(Debug)]
#[must_use]
pub(super) struct WriteRollback(String, Option<WrittenKey>);

/// The parent directory of a key.
pub(super) fn directory_of(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// The entry for `key` and all entries below it.
pub(super) fn subtree<'a, T>(keys: &'a BTreeMap<String, T>, key: &'a str) -> impl Iterator<Item = (&'a String, &'a T)> {
    let is_below = move |found: &str| {
        found
            .strip_prefix(key)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let range = keys.range::<str, _>((Bound::Included(key), Bound::Unbounded));
    range
        .take_while(move |(found, _)| found.starts_with(key))
        .filter(move |(found, _)| is_below(found))
}

/// A key's path relative to a directory; `None` if it is outside it or hidden from its listing.
fn visible_relative_path<'a>(directory: &str, key: &'a str) -> Option<&'a str> {
    let below = key.strip_prefix(directory)?.strip_prefix('/')?;
    (!below.starts_with('_') && !below.contains("/_")).then_some(below)
}

impl KnownKeys {
    /// The value of a key written by this engine.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.ours.get(key).map(|ours| ours.value.as_str())
    }

    /// Records a successful write at the given store index.
    pub(super) fn confirm(&mut self, write: &KeyWrite, index: u64) {
        self.others.remove(&write.key);
        match (&write.to, &write.container) {
            (Some(value), Some(container)) => {
                let ours = WrittenKey {
                    value: value.clone(),
                    index,
                    container: container.clone(),
                    leased: self.leases,
                    unconfirmed: None,
                };
                self.ours.insert(write.key.clone(), ours);
            }
            (Some(value), None) => {
                self.ours.remove(&write.key);
                let value = value.clone();
                self.others.insert(write.key.clone(), StoredKey { value, index });
            }
            (None, _) => {
                self.ours.remove(&write.key);
            }
        }
    }

    /// Marks a write as sent but unacknowledged. Returns the previous state, for rollback.
    pub(super) fn mark_unconfirmed(&mut self, write: &KeyWrite) -> WriteRollback {
        let undo = WriteRollback(write.key.clone(), self.ours.get(&write.key).cloned());
        let written = write.to.as_ref().zip(write.container.as_ref());
        let Some((value, container)) = written else {
            // The write deletes the key or hands it to another host. Keep tracking the key, since it is still
            // ours if the write was not applied.
            if let Some(ours) = self.ours.get_mut(&write.key) {
                ours.unconfirmed = Some(UnconfirmedWrite::default());
            }
            return undo;
        };
        let ours = WrittenKey {
            value: value.clone(),
            index: 0,
            container: container.clone(),
            // Until the write is acknowledged, assume that the key is not attached to this engine's lease;
            // attaching it twice is harmless.
            leased: false,
            unconfirmed: Some(UnconfirmedWrite {
                before: write.from.clone(),
            }),
        };
        self.ours.insert(write.key.clone(), ours);
        undo
    }

    /// Restores a key's cache entry after the store rejected a write to it.
    pub(super) fn undo(&mut self, WriteRollback(key, ours): WriteRollback) {
        match ours {
            Some(ours) => drop(self.ours.insert(key, ours)),
            None => drop(self.ours.remove(&key)),
        }
    }

    /// Whether this engine has a key in the directory.
    pub(super) fn has_own_key_in(&self, directory: &str) -> bool {
        subtree(&self.ours, directory).next().is_some()
    }

    /// The parent directories of all cached keys.
    pub(super) fn directories(&self) -> BTreeSet<String> {
        let keys = self.ours.keys().chain(self.others.keys());
        keys.map(|key| directory_of(key).to_owned()).collect()
    }

    /// The directories with unconfirmed writes, which must be re-read.
    pub(super) fn unconfirmed_directories(&self) -> BTreeSet<String> {
        let doubtful = self.ours.iter().filter(|(_, ours)| ours.unconfirmed.is_some());
        doubtful.map(|(key, _)| directory_of(key).to_owned()).collect()
    }

    /// Forgets the keys attached to an expired lease: they were deleted or now belong to another writer.
    pub(super) fn on_lease_expired(&mut self) {
        self.ours.retain(|_, ours| !ours.leased);
    }

    /// Has all keys read and attached again. They expire shortly after their lease, so they may still exist.
    pub(super) fn on_lease_revoked(&mut self) {
        for ours in self.ours.values_mut() {
            ours.leased = false;
            ours.unconfirmed.get_or_insert_default();
        }
    }

    /// Updates the cache from a recursive directory listing. Returns this engine's keys that no longer exist.
    pub(super) fn apply_listing(&mut self, directory: &str, listing: &BTreeMap<String, StoredKey>) -> Vec<String> {
        self.detect_promotions(directory, listing);
        let tracked_directories: BTreeSet<String> = self
            .ours
            .keys()
            .map(|key| directory_of(key).to_owned())
            .chain([directory.to_owned()])
            .collect();

        let mut missing = Vec::new();
        self.ours.retain(|key, ours| {
            if visible_relative_path(directory, key).is_none() {
                return true;
            }
            let previous_value = ours.unconfirmed.take().and_then(|write| write.before);
            let Some(stored) = listing.get(key) else {
                missing.push(key.clone());
                return false;
            };

            // The previous value means that an unconfirmed write was not applied. Any other is another writer's.
            let is_still_ours = stored.value == ours.value || Some(&stored.value) == previous_value.as_ref();
            if is_still_ours {
                ours.value.clone_from(&stored.value);
                ours.index = stored.index;
            }
            is_still_ours
        });

        self.others
            .retain(|key, _| visible_relative_path(directory, key).is_none());
        for (key, stored) in listing {
            if !self.ours.contains_key(key) && tracked_directories.contains(directory_of(key)) {
                self.others.insert(key.clone(), stored.clone());
            }
        }
        missing
    }

    /// Detects this engine's instances that another host has moved from their secondary key
    /// (`PORT-PROTOCOL.ID`) to the service's primary key (`PORT-PROTOCOL`).
    fn detect_promotions(&mut self, directory: &str, listing: &BTreeMap<String, StoredKey>) {
        let promoted = |(key, ours): (&String, &WrittenKey)| {
            let primary = primary_key_of(key).filter(|_| visible_relative_path(directory, key).is_some())?;
            let moved = !listing.contains_key(key) && listing.get(primary)?.value == ours.value;
            moved.then(|| key.clone())
        };
        let moved: Vec<String> = self.ours.iter().filter_map(promoted).collect();
        for secondary_key in moved {
            self.promote_to_primary_key(&secondary_key);
        }
    }

    /// Records that one of this engine's instances has moved from its secondary key (`PORT-PROTOCOL.ID`) to
    /// the service's primary key (`PORT-PROTOCOL`).
    fn promote_to_primary_key(&mut self, secondary_key: &str) {
        let Some(primary) = primary_key_of(secondary_key).filter(|primary| !self.ours.contains_key(*primary)) else {
            return;
        };
        if let Some(mut ours) = self.ours.remove(secondary_key) {
            // The host that handed over this key wrote it with a plain TTL, so it is not attached to this
            // engine's lease.
            ours.leased = false;
            ours.unconfirmed = None;
            let found = self.others.remove(primary);
            ours.index = found.map_or(ours.index, |found| found.index);
            self.ours.insert(primary.to_owned(), ours);
        }
    }

    /// Applies a watch event, which may be stale; `None` means deleted. Returns true if reconciliation is needed.
    pub(super) fn apply_event(&mut self, key: &str, index: u64, value: Option<&str>) -> bool {
        let Some(value) = value else {
            return self.apply_delete_event(key, index);
        };
        let stored = StoredKey {
            value: value.to_owned(),
            index,
        };

        if let Some(ours) = self.ours.get(key) {
            if ours.value == value || ours.unconfirmed.is_some() || index <= ours.index {
                return false;
            }
            self.ours.remove(key);
            self.others.insert(key.to_owned(), stored);
            return true;
        }

        let directory = directory_of(key);
        let is_tracked =
            subtree(&self.ours, directory).next().is_some() || subtree(&self.others, directory).next().is_some();
        if is_tracked && self.others.get(key).is_none_or(|known| known.index < index) {
            self.others.insert(key.to_owned(), stored);
        }
        false
    }

    fn apply_delete_event(&mut self, key: &str, index: u64) -> bool {
        let primary = primary_key_of(key).and_then(|primary| self.others.get(primary));
        let is_promoted =
            |ours: &WrittenKey| index > ours.index && primary.is_some_and(|primary| primary.value == ours.value);
        if self.ours.get(key).is_some_and(is_promoted) {
            self.promote_to_primary_key(key);
            return true;
        }

        let ours = subtree(&self.ours, key).filter(|(_, ours)| ours.index < index);
        let others = subtree(&self.others, key).filter(|(_, other)| other.index < index);
        let gone: Vec<String> = ours
            .map(|(key, _)| key)
            .chain(others.map(|(key, _)| key))
            .cloned()
            .collect();
        for key in &gone {
            self.ours.remove(key);
            self.others.remove(key);
        }
        !gone.is_empty()
    }

    /// Evicts other writers' keys from directories where this engine neither has nor needs a key.
    pub(super) fn prune(&mut self, desired: &HashSet<&str>) {
        let ours = self.ours.keys().map(String::as_str);
        let directories: BTreeSet<String> = ours
            .chain(desired.iter().copied())
            .map(|key| directory_of(key).to_owned())
            .collect();
        self.others.retain(|key, _| directories.contains(directory_of(key)));
    }
}
