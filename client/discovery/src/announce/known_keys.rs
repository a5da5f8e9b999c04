//! What this engine knows of the keys in the store: its own, and those of others that stand in their way or beside them. Pure.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Bound;

use super::instances::primary_key_of;

/// A key that was written here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WrittenKey {
    pub(super) value: String,
    /// The store's index of the write; 0 when it is not known.
    pub(super) index: u64,
    /// The short id of the container that it is about; empty when an older engine wrote it.
    pub(super) container: String,
    /// It goes with the lease of this engine.
    pub(super) leased: bool,
    /// The last write was not answered: what is there has to be looked at.
    pub(super) unconfirmed: Option<UnconfirmedWrite>,
}

/// What may be there instead of the value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct UnconfirmedWrite {
    /// The value before; none if there was no key.
    pub(super) before: Option<String>,
}

/// A key in the store, as it was listed or told.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct StoredKey {
    pub(super) value: String,
    /// The store's index of its last change.
    pub(super) index: u64,
}

/// All that is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KnownKeys {
    pub(super) ours: BTreeMap<String, WrittenKey>,
    /// Keys that others hold, in directories where this engine has or wants one.
    pub(super) others: BTreeMap<String, StoredKey>,
    /// Keys that the store refuses for another reason than their value. They are tried again in the next period.
    pub(super) refused: BTreeSet<String>,
    /// Whether keys hang on a lease; else each has a time to live of its own.
    pub(super) leases: bool,
}

/// The change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Write {
    pub(super) key: String,
    /// What has to be there; none: no key.
    pub(super) from: Option<String>,
    /// What is there then; none: no key. The same value again hangs the key on the lease.
    pub(super) to: Option<String>,
    /// The short id of the container that the key is about then; none when it is left to another host.
    pub(super) container: Option<String>,
}

/// A key as it was known before a write.
#[derive(Debug)]
#[must_use]
pub(super) struct Undo(String, Option<WrittenKey>);

/// The directory of a key.
pub(super) fn directory_of(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// A key itself, or those below it where it is a directory.
fn subtree<'a, T>(keys: &'a BTreeMap<String, T>, key: &'a str) -> impl Iterator<Item = (&'a String, &'a T)> {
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

/// The part of a key below a directory; none if it is elsewhere, or hidden from who lists the directory.
fn listed_below<'a>(directory: &str, key: &'a str) -> Option<&'a str> {
    let below = key.strip_prefix(directory)?.strip_prefix('/')?;
    (!below.starts_with('_') && !below.contains("/_")).then_some(below)
}

impl KnownKeys {
    /// The value of a key that was written here.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.ours.get(key).map(|ours| ours.value.as_str())
    }

    /// The write was carried out, at this index of the store.
    pub(super) fn confirm(&mut self, write: &Write, index: u64) {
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

    /// The write is sent, and whether it is carried out is unknown until an answer comes. Returns what was known before.
    pub(super) fn mark_unconfirmed(&mut self, write: &Write) -> Undo {
        let undo = Undo(write.key.clone(), self.ours.get(&write.key).cloned());
        let written = write.to.as_ref().zip(write.container.as_ref());
        let Some((value, container)) = written else {
            // Removed, or left to others: it is still ours if that did not happen.
            if let Some(ours) = self.ours.get_mut(&write.key) {
                ours.unconfirmed = Some(UnconfirmedWrite::default());
            }
            return undo;
        };
        let ours = WrittenKey {
            value: value.clone(),
            index: 0,
            container: container.clone(),
            // To hang it there once more does no harm.
            leased: false,
            unconfirmed: Some(UnconfirmedWrite {
                before: write.from.clone(),
            }),
        };
        self.ours.insert(write.key.clone(), ours);
        undo
    }

    /// The write was refused.
    pub(super) fn undo(&mut self, Undo(key, ours): Undo) {
        match ours {
            Some(ours) => drop(self.ours.insert(key, ours)),
            None => drop(self.ours.remove(&key)),
        }
    }

    /// Whether a key of this engine is in a directory.
    pub(super) fn has_own_key_in(&self, directory: &str) -> bool {
        subtree(&self.ours, directory).next().is_some()
    }

    /// The directories of all keys.
    pub(super) fn directories(&self) -> BTreeSet<String> {
        let keys = self.ours.keys().chain(self.others.keys());
        keys.map(|key| directory_of(key).to_owned()).collect()
    }

    /// Directories of keys that have to be looked at.
    pub(super) fn unconfirmed_directories(&self) -> BTreeSet<String> {
        let doubtful = self.ours.iter().filter(|(_, ours)| ours.unconfirmed.is_some());
        doubtful.map(|(key, _)| directory_of(key).to_owned()).collect()
    }

    /// Keys that hung on a lease that has ended are gone, or somebody else's.
    pub(super) fn on_lease_expired(&mut self) {
        self.ours.retain(|_, ours| !ours.leased);
    }

    /// A directory was listed with all levels below it.
    /// Returns the keys that were written here and are gone.
    pub(super) fn apply_listing(
        &mut self,
        directory: &str,
        found: &BTreeMap<String, StoredKey>,
    ) -> Vec<String> {
        self.detect_promotions(directory, found);
        let mut missing = Vec::new();
        let tracked_directories: BTreeSet<String> = self
            .ours
            .keys()
            .map(|key| directory_of(key).to_owned())
            .chain([directory.to_owned()])
            .collect();
        self.ours.retain(|key, ours| {
            if listed_below(directory, key).is_none() {
                return true;
            }
            let before = ours.unconfirmed.take().and_then(|doubt| doubt.before);
            match found.get(key) {
                Some(found) if found.value == ours.value || Some(&found.value) == before.as_ref() => {
                    ours.value.clone_from(&found.value);
                    ours.index = found.index;
                    true
                }
                Some(_) => false,
                None => {
                    missing.push(key.clone());
                    false
                }
            }
        });
        self.others
            .retain(|key, _| listed_below(directory, key).is_none());
        for (key, found) in found {
            if !self.ours.contains_key(key) && tracked_directories.contains(directory_of(key)) {
                self.others.insert(key.clone(), found.clone());
            }
        }
        missing
    }

    /// Another host left the service's key to an instance of this one, which stood beside it.
    fn detect_promotions(&mut self, directory: &str, found: &BTreeMap<String, StoredKey>) {
        let promoted = |(key, ours): (&String, &WrittenKey)| {
            let primary = primary_key_of(key).filter(|_| listed_below(directory, key).is_some())?;
            let moved = !found.contains_key(key) && found.get(primary)?.value == ours.value;
            moved.then(|| key.clone())
        };
        let moved: Vec<String> = self.ours.iter().filter_map(promoted).collect();
        for secondary_key in moved {
            self.promote(&secondary_key);
        }
    }

    /// What stood beside a service's key stands in it now.
    fn promote(&mut self, secondary_key: &str) {
        let Some(primary) = primary_key_of(secondary_key).filter(|primary| !self.ours.contains_key(*primary))
        else {
            return;
        };
        if let Some(mut ours) = self.ours.remove(secondary_key) {
            // Whoever left it gave it a time of its own.
            ours.leased = false;
            ours.unconfirmed = None;
            let found = self.others.remove(primary);
            ours.index = found.map_or(ours.index, |found| found.index);
            self.ours.insert(primary.to_owned(), ours);
        }
    }

    /// A watch told of a change: what a key is now, or that it has gone. It may be older than what is known. True when there is
    /// something to do.
    pub(super) fn apply_event(&mut self, key: &str, index: u64, value: Option<&str>) -> bool {
        let Some(value) = value else {
            return self.apply_delete_event(key, index);
        };
        let found = StoredKey {
            value: value.to_owned(),
            index,
        };
        if let Some(ours) = self.ours.get(key) {
            if ours.value == value || ours.unconfirmed.is_some() || index <= ours.index {
                return false;
            }
            self.ours.remove(key);
            self.others.insert(key.to_owned(), found);
            return true;
        }
        let directory = directory_of(key);
        let is_tracked = subtree(&self.ours, directory).next().is_some()
            || subtree(&self.others, directory).next().is_some();
        if is_tracked && self.others.get(key).is_none_or(|known| known.index < index) {
            self.others.insert(key.to_owned(), found);
        }
        false
    }

    fn apply_delete_event(&mut self, key: &str, index: u64) -> bool {
        let primary = primary_key_of(key).and_then(|primary| self.others.get(primary));
        let is_promoted = |ours: &WrittenKey| {
            index > ours.index && primary.is_some_and(|primary| primary.value == ours.value)
        };
        if self.ours.get(key).is_some_and(is_promoted) {
            self.promote(key);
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

    /// Forgets keys of others in directories where this engine has none and wants none.
    pub(super) fn prune(&mut self, desired: &HashSet<&str>) {
        let ours = self.ours.keys().map(String::as_str);
        let directories: BTreeSet<String> = ours
            .chain(desired.iter().copied())
            .map(|key| directory_of(key).to_owned())
            .collect();
        self.others
            .retain(|key, _| directories.contains(directory_of(key)));
    }
}
