//! All containers in memory. It notes which of them somebody may have changed: with a thousand others, a look at all of them after
//! each input would cost a start more than its own work.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use super::Entry;

/// Read as a map by ids.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    all: BTreeMap<String, Entry>,
    dirty: DirtyIds,
}

/// The ids of entries that were lent out for changes, for each who follows them.
#[derive(Debug, Default)]
struct DirtyIds {
    names: BTreeSet<String>,
    registrations: BTreeSet<String>,
}

impl DirtyIds {
    fn mark(&mut self, id: &str) {
        for ids in [&mut self.names, &mut self.registrations] {
            if !ids.contains(id) {
                ids.insert(id.to_owned());
            }
        }
    }
}

impl From<BTreeMap<String, Entry>> for Entries {
    fn from(all: BTreeMap<String, Entry>) -> Self {
        let ids = || all.keys().cloned().collect();
        let dirty = DirtyIds {
            names: ids(),
            registrations: ids(),
        };
        Self { all, dirty }
    }
}

impl Deref for Entries {
    type Target = BTreeMap<String, Entry>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Entries {
    /// An entry to change.
    pub(crate) fn get_mut(&mut self, id: &str) -> Option<&mut Entry> {
        let entry = self.all.get_mut(id)?;
        self.dirty.mark(id);
        Some(entry)
    }

    /// An entry for a change of what was published of it, which changes nothing about the container.
    pub(super) fn get_mut_untracked(&mut self, id: &str) -> Option<&mut Entry> {
        self.all.get_mut(id)
    }

    pub(crate) fn insert(&mut self, id: String, entry: Entry) {
        self.dirty.mark(&id);
        self.all.insert(id, entry);
    }

    pub(crate) fn remove(&mut self, id: &str) -> Option<Entry> {
        self.dirty.mark(id);
        self.all.remove(id)
    }

    /// Those that may have changed since the resolvers were told last.
    pub(super) fn take_for_names(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.names)
    }

    /// Those that may have changed since the announcer was told last.
    pub(super) fn take_for_registrations(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.registrations)
    }
}
