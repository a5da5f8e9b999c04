//! The in-memory container table, with dirty tracking: scanning a thousand containers after each input would
//! cost more than a start itself.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use super::ContainerEntry;

/// The in-memory container table. Dereferences to a map keyed by container ID.
#[derive(Debug, Default)]
pub(crate) struct ContainerTable {
    all: BTreeMap<String, ContainerEntry>,
    dirty: DirtyIds,
}

/// IDs of the containers that may have changed, tracked separately for DNS and for service discovery.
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

impl From<BTreeMap<String, ContainerEntry>> for ContainerTable {
    fn from(all: BTreeMap<String, ContainerEntry>) -> Self {
        let ids = || all.keys().cloned().collect();
        let dirty = DirtyIds {
            names: ids(),
            registrations: ids(),
        };
        Self { all, dirty }
    }
}

impl Deref for ContainerTable {
    type Target = BTreeMap<String, ContainerEntry>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl ContainerTable {
    /// Borrows an entry mutably and marks it dirty.
    pub(crate) fn get_mut(&mut self, id: &str) -> Option<&mut ContainerEntry> {
        let entry = self.all.get_mut(id)?;
        self.dirty.mark(id);
        Some(entry)
    }

    /// Borrows an entry without marking it dirty, to record what was published.
    pub(super) fn get_mut_untracked(&mut self, id: &str) -> Option<&mut ContainerEntry> {
        self.all.get_mut(id)
    }

    pub(crate) fn insert(&mut self, id: String, entry: ContainerEntry) {
        self.dirty.mark(&id);
        self.all.insert(id, entry);
    }

    pub(crate) fn remove(&mut self, id: &str) -> Option<ContainerEntry> {
        self.dirty.mark(id);
        self.all.remove(id)
    }

    /// Takes the IDs that are dirty since the last DNS update.
    pub(super) fn take_dirty_for_dns(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.names)
    }

    /// Takes the IDs that are dirty since the last registration update.
    pub(super) fn take_dirty_for_registrations(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.registrations)
    }
}
