//! What this engine knows of the keys in the store: its own, and those of others that stand in their way or beside them. Pure.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Bound;

use super::instances::first_of;

/// A key that was written here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ours {
    pub(super) value: String,
    /// The store's index of the write; 0 when it is not known.
    pub(super) index: u64,
    /// The short id of the container that it is about; empty when an older engine wrote it.
    pub(super) container: String,
    /// It goes with the lease of this engine.
    pub(super) leased: bool,
    /// The last write was not answered: what is there has to be looked at.
    pub(super) doubt: Option<Doubt>,
}

/// What may be there instead of the value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Doubt {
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
    pub(super) ours: BTreeMap<String, Ours>,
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
pub(super) struct Undo(String, Option<Ours>);

/// The directory of a key.
pub(super) fn directory_of(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// A key itself, or those below it where it is a directory.
fn below<'a, T>(keys: &'a BTreeMap<String, T>, key: &'a str) -> impl Iterator<Item = (&'a String, &'a T)> {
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
    pub(super) fn done(&mut self, write: &Write, index: u64) {
        self.others.remove(&write.key);
        match (&write.to, &write.container) {
            (Some(value), Some(container)) => {
                let ours = Ours {
                    value: value.clone(),
                    index,
                    container: container.clone(),
                    leased: self.leases,
                    doubt: None,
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
    pub(super) fn doubt(&mut self, write: &Write) -> Undo {
        let undo = Undo(write.key.clone(), self.ours.get(&write.key).cloned());
        let written = write.to.as_ref().zip(write.container.as_ref());
        let Some((value, container)) = written else {
            // Removed, or left to others: it is still ours if that did not happen.
            if let Some(ours) = self.ours.get_mut(&write.key) {
                ours.doubt = Some(Doubt::default());
            }
            return undo;
        };
        let ours = Ours {
            value: value.clone(),
            index: 0,
            container: container.clone(),
            // To hang it there once more does no harm.
            leased: false,
            doubt: Some(Doubt {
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
    pub(super) fn is_in(&self, directory: &str) -> bool {
        below(&self.ours, directory).next().is_some()
    }

    /// The directories of all keys.
    pub(super) fn directories(&self) -> BTreeSet<String> {
        let keys = self.ours.keys().chain(self.others.keys());
        keys.map(|key| directory_of(key).to_owned()).collect()
    }

    /// Directories of keys that have to be looked at.
    pub(super) fn doubtful(&self) -> BTreeSet<String> {
        let doubtful = self.ours.iter().filter(|(_, ours)| ours.doubt.is_some());
        doubtful.map(|(key, _)| directory_of(key).to_owned()).collect()
    }

    /// Keys that hung on a lease that has ended are gone, or somebody else's.
    pub(super) fn lease_ended(&mut self) {
        self.ours.retain(|_, ours| !ours.leased);
    }

    /// A directory was listed with all levels below it.
    /// Returns the keys that were written here and are gone.
    pub(super) fn listed(&mut self, directory: &str, found: &BTreeMap<String, StoredKey>) -> Vec<String> {
        self.note_moved_up(directory, found);
        let mut missing = Vec::new();
        let concerned: BTreeSet<String> = self
            .ours
            .keys()
            .map(|key| directory_of(key).to_owned())
            .chain([directory.to_owned()])
            .collect();
        self.ours.retain(|key, ours| {
            if listed_below(directory, key).is_none() {
                return true;
            }
            let before = ours.doubt.take().and_then(|doubt| doubt.before);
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
            if !self.ours.contains_key(key) && concerned.contains(directory_of(key)) {
                self.others.insert(key.clone(), found.clone());
            }
        }
        missing
    }

    /// Another host left the service's key to an instance of this one, which stood beside it.
    fn note_moved_up(&mut self, directory: &str, found: &BTreeMap<String, StoredKey>) {
        let moved_up = |(key, ours): (&String, &Ours)| {
            let first = first_of(key).filter(|_| listed_below(directory, key).is_some())?;
            let moved = !found.contains_key(key) && found.get(first)?.value == ours.value;
            moved.then(|| key.clone())
        };
        let moved: Vec<String> = self.ours.iter().filter_map(moved_up).collect();
        for beside in moved {
            self.move_up(&beside);
        }
    }

    /// What stood beside a service's key stands in it now.
    fn move_up(&mut self, beside: &str) {
        let Some(first) = first_of(beside).filter(|first| !self.ours.contains_key(*first)) else {
            return;
        };
        if let Some(mut ours) = self.ours.remove(beside) {
            // Whoever left it gave it a time of its own.
            ours.leased = false;
            ours.doubt = None;
            let found = self.others.remove(first);
            ours.index = found.map_or(ours.index, |found| found.index);
            self.ours.insert(first.to_owned(), ours);
        }
    }

    /// A watch told of a change: what a key is now, or that it has gone. It may be older than what is known. True when there is
    /// something to do.
    pub(super) fn told(&mut self, key: &str, index: u64, value: Option<&str>) -> bool {
        let Some(value) = value else {
            return self.told_gone(key, index);
        };
        let found = StoredKey {
            value: value.to_owned(),
            index,
        };
        if let Some(ours) = self.ours.get(key) {
            if ours.value == value || ours.doubt.is_some() || index <= ours.index {
                return false;
            }
            self.ours.remove(key);
            self.others.insert(key.to_owned(), found);
            return true;
        }
        let directory = directory_of(key);
        let concerns =
            below(&self.ours, directory).next().is_some() || below(&self.others, directory).next().is_some();
        if concerns && self.others.get(key).is_none_or(|known| known.index < index) {
            self.others.insert(key.to_owned(), found);
        }
        false
    }

    fn told_gone(&mut self, key: &str, index: u64) -> bool {
        let first = first_of(key).and_then(|first| self.others.get(first));
        let is_left =
            |ours: &Ours| index > ours.index && first.is_some_and(|first| first.value == ours.value);
        if self.ours.get(key).is_some_and(is_left) {
            self.move_up(key);
            return true;
        }
        let ours = below(&self.ours, key).filter(|(_, ours)| ours.index < index);
        let others = below(&self.others, key).filter(|(_, other)| other.index < index);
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
    pub(super) fn tidy(&mut self, wanted: &HashSet<&str>) {
        let ours = self.ours.keys().map(String::as_str);
        let directories: BTreeSet<String> = ours
            .chain(wanted.iter().copied())
            .map(|key| directory_of(key).to_owned())
            .collect();
        self.others
            .retain(|key, _| directories.contains(directory_of(key)));
    }
}
